//! Finds out whether a disk could bear a load again, in about a second at most.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use lakebed_types::PAGE_SIZE;
use rustix::fs::{FallocateFlags, Mode, OFlags};

/// The trial's file has twice as many pages, 32 MiB.
const MOST_PAGES: u64 = 2048;
/// Flushed together. A session's read can queue behind that many.
const BATCH_PAGES: u64 = 256;
/// With less free space, that file could take what Postgres needs.
pub(super) const ROOM: u64 = 256 << 20;

/// Whether the disk of `directory` takes that many scattered writes in a second. Blocks.
pub(super) fn keeps_up(directory: &Path, per_second: u64) -> io::Result<bool> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?);
    // With a gap after each page, no two writes are merged.
    let (pages, stride) = (per_second.clamp(1, MOST_PAGES), 2 * PAGE_SIZE as u64);
    rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, pages * stride)?;
    let deadline = Instant::now() + Duration::from_secs_f64(pages as f64 / per_second.max(1) as f64);
    for page in 1..=pages {
        file.write_all_at(&[1; PAGE_SIZE], (page - 1) * stride)?;
        if page % BATCH_PAGES == 0 || page == pages {
            file.sync_data()?;
            if Instant::now() > deadline {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_disk_bears_every_load_and_a_trial_leaves_no_file() {
        let home = tempfile::tempdir().unwrap();
        assert!(!keeps_up(home.path(), u64::MAX).unwrap());
        assert_eq!(home.path().read_dir().unwrap().count(), 0);
    }
}
