//! What takes the space in the directory of `lakebed up`.

use std::collections::HashSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The start of each part's paths, its name and what frees it. The first match counts.
const PARTS: [(&str, &str, &str); 7] = [
    ("objects", "bucket", "see above"),
    (
        "safekeeper-",
        "safekeepers' recent WAL",
        "shrinks to two segments a branch and safekeeper when idle",
    ),
    (
        "pageserver-",
        "pageservers' copies of layers",
        "shrinks with the bucket",
    ),
    ("computes/+kept+files", "kept files", "--kept-files"),
    ("computes", "running computes", "--local-cache, or suspend them"),
    ("log", "logs", "rotated automatically"),
    ("", "controllers and other files", ""),
];

/// Each part's name, bytes and remedy.
pub fn measure(directory: &Path) -> io::Result<Vec<(&'static str, u64, &'static str)>> {
    let mut parts = PARTS.map(|(_, name, remedy)| (name, 0, remedy));
    let (mut pending, mut linked) = (vec![directory.to_owned()], HashSet::new());
    while let Some(parent) = pending.pop() {
        // Files come and go meanwhile.
        let entries = match parent.read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?.flatten(),
        };
        for (path, status) in entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?))) {
            let name = path.strip_prefix(directory).unwrap_or(&path).to_string_lossy();
            if let Some(at) = PARTS.iter().position(|(prefix, ..)| name.starts_with(prefix))
                && (status.nlink() == 1 || linked.insert((status.dev(), status.ino())))
            {
                parts[at].1 += status.blocks() * 512;
            }
            pending.extend(status.is_dir().then_some(path));
        }
    }
    Ok(parts.into())
}
