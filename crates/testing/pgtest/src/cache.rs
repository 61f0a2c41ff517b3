//! Fixtures that are made once and kept in the build directory. A `static` cannot do that, because nextest gives each test a process.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

/// The path of a fixture, which callers must not change. If it is missing, `make` creates it at the path that it is given.
///
/// `inputs` must cover all that the fixture depends on, including the source of `make`.
pub fn cached(name: &str, inputs: impl Hash, make: impl FnOnce(&Path)) -> PathBuf {
    let cache = std::env::current_exe()
        .expect("this test's path")
        .with_file_name("fixtures");
    fs::create_dir_all(&cache).expect("a cache directory");
    let mut key = DefaultHasher::new();
    inputs.hash(&mut key);
    let path = cache.join(format!("{name}-{:016x}", key.finish()));
    let lock = File::create(path.with_extension("lock")).expect("a lock file");
    lock.lock().expect("the fixture's lock");
    if !path.exists() {
        let partial = tempfile::tempdir_in(&cache).expect("a directory in the cache");
        make(&partial.path().join(name));
        fs::rename(partial.path().join(name), &path).expect("the fixture");
    }
    path
}
