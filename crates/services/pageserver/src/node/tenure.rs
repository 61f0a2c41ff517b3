//! The unbroken run of generations at which this data directory has owned a shard.
//!
//! The writer of a manifest has fenced all earlier generations. If all later ones belong to this directory, which one process
//! locks at a time, no other owner can store a manifest. The file is not synced: an old or missing one only shortens the run.

use std::fs;
use std::path::Path;

use lakebed_types::Generation;

const FILE: &str = "tenure";

/// Records `generation` in the shard's `directory`, and returns the first generation of its run. Unless `continues`, a new
/// run begins.
pub(super) fn extend(directory: &Path, generation: Generation, continues: bool) -> Generation {
    let path = directory.join(FILE);
    let before = fs::read(&path)
        .ok()
        .and_then(|json| serde_json::from_slice::<(u64, u64)>(&json).ok());
    let first = match before {
        Some((first, last)) if continues && matches!(generation.0.checked_sub(last), Some(0 | 1)) => first,
        _ => generation.0,
    };
    let written =
        fs::create_dir_all(directory).and_then(|()| fs::write(&path, format!("[{first},{}]", generation.0)));
    if let Err(error) = written {
        tracing::debug!(path = %path.display(), %error, "could not record the shard's generation");
    }
    Generation(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generation_that_another_node_may_have_had_ends_the_run() {
        let directory = tempfile::tempdir().unwrap();
        let steps = [
            (3, true, 3),
            (4, true, 3),
            (4, true, 3),
            (6, true, 6),
            (7, false, 7),
            (5, true, 5),
        ];
        for (generation, continues, first) in steps {
            assert_eq!(
                extend(directory.path(), Generation(generation), continues),
                Generation(first)
            );
        }
        fs::write(directory.path().join(FILE), "[1,5").unwrap();
        assert_eq!(extend(directory.path(), Generation(6), true), Generation(6));
    }
}
