//! Reads the locale archive and the locale directories. A locale that cannot be read is left out, so the shim refuses it.

use std::collections::BTreeMap;
use std::env;
use std::ffi::CStr;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex, PoisonError};

use crate::{Locales, checksum};

/// In the environment of a compute: its agent's [`cache`]. A host with every locale has about 200 MB of them.
pub const CACHE_VARIABLE: &str = "LAKEBED_LOCALE_CACHE";
const SYSTEM: &str = "/usr/lib/locale";
const ARCHIVE_MAGIC: usize = 0xde02_0109;
const MAX_READ_BYTES: usize = 64 << 20;

/// Checksums by a hash of the file's identity and the offset.
type Cache = BTreeMap<u64, u32>;

static CACHE: LazyLock<Mutex<Cache>> = LazyLock::new(|| {
    let parse = |entry: &str| {
        let (key, checksum) = entry.split_once(':')?;
        Some((key.parse().ok()?, checksum.parse().ok()?))
    };
    Mutex::new(
        env::var(CACHE_VARIABLE)
            .unwrap_or_default()
            .split(' ')
            .filter_map(parse)
            .collect(),
    )
});

/// What the last call of [`installed`] has read. A stale entry is safe, because the shim checks what Postgres loads.
pub fn cache() -> String {
    let cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    cache
        .iter()
        .map(|(key, checksum)| format!("{key}:{checksum} "))
        .collect()
}

/// The locales of a process with this one's environment. Blocks.
pub fn installed() -> Locales {
    let cache = || CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    let mut reader = Reader {
        earlier: cache().clone(),
        ..Reader::default()
    };
    // `LOCPATH` replaces the archive, but not the system's directories.
    match env::var_os("LOCPATH").filter(|path| !path.is_empty()) {
        Some(path) => env::split_paths(&path).for_each(|path| reader.add_directories(&path)),
        None => {
            let default = || Path::new(SYSTEM).join("locale-archive");
            reader.add_archive(&env::var_os("LOCALE_ARCHIVE").map_or_else(default, PathBuf::from));
        }
    }
    reader.add_directories(Path::new(SYSTEM));
    *cache() = reader.current;
    reader.locales
}

#[derive(Default)]
struct Reader {
    locales: Locales,
    earlier: Cache,
    current: Cache,
}

fn read(file: &File, offset: usize, length: usize) -> Option<Vec<u8>> {
    let mut bytes = (length <= MAX_READ_BYTES).then(|| vec![0; length])?;
    file.read_exact_at(&mut bytes, offset as u64).ok()?;
    Some(bytes)
}

fn words(file: &File, offset: usize, count: usize) -> Option<Vec<usize>> {
    let word = |bytes: &[u8]| Some(u32::from_ne_bytes(bytes.try_into().ok()?) as usize);
    read(file, offset, 4 * count)?.chunks(4).map(word).collect()
}

impl Reader {
    /// Without a length, of the whole file.
    fn checksum(&mut self, file: &File, offset: usize, length: Option<usize>) -> Option<u32> {
        let (status, mut hasher) = (file.metadata().ok()?, DefaultHasher::new());
        let length = length.unwrap_or(status.len() as usize);
        (
            status.dev(),
            status.ino(),
            status.ctime(),
            status.ctime_nsec(),
            offset,
            length,
        )
            .hash(&mut hasher);
        let key = hasher.finish();
        let found = match self.current.get(&key).or(self.earlier.get(&key)) {
            Some(known) => *known,
            None => checksum(&read(file, offset, length)?),
        };
        self.current.insert(key, found);
        Some(found)
    }

    fn add(&mut self, name: Option<&str>, checksums: [Option<u32>; 2]) {
        if let (Some(name), [Some(collate), Some(ctype)]) = (name, checksums)
            && !name.contains(char::is_control)
        {
            self.locales.entry(name.to_owned()).or_insert([collate, ctype]);
        }
    }

    fn add_directories(&mut self, parent: &Path) {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            let checksums = ["LC_COLLATE", "LC_CTYPE"]
                .map(|category| self.checksum(&File::open(entry.path().join(category)).ok()?, 0, None));
            self.add(entry.file_name().to_str(), checksums);
        }
    }

    /// The format is that of glibc's `locarchive.h`.
    fn add_archive(&mut self, path: &Path) -> Option<()> {
        let file = File::open(path).ok()?;
        let [ARCHIVE_MAGIC, _, table, _, slots, names_at, names_length] = words(&file, 0, 7)?[..] else {
            return None;
        };
        let names = read(&file, names_at, names_length)?;
        for slot in words(&file, table, 3 * slots)?.chunks(3) {
            let [_, name, record @ (1..)] = *slot else {
                continue;
            };
            let name = CStr::from_bytes_until_nul(names.get(name.checked_sub(names_at)?..)?).ok()?;
            // A reference count, then the offset and length of each category.
            let record = words(&file, record, 9)?;
            let checksums = [7, 1].map(|at| self.checksum(&file, record[at], Some(record[at + 1])));
            self.add(name.to_str().ok(), checksums);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_locale_has_the_same_checksums_in_an_archive_and_in_a_directory() {
        let home = tempfile::tempdir().unwrap();
        let root = home.path().join("usr/lib/locale");
        fs::create_dir_all(&root).unwrap();
        let mut plain = Reader::default();
        plain.add_directories(Path::new(SYSTEM));
        let name = crate::resolve("C.UTF-8", |name| plain.locales.contains_key(name)).unwrap();
        let mut add = Command::new("localedef");
        add.arg("--prefix")
            .arg(home.path())
            .arg("--add-to-archive")
            .arg(Path::new(SYSTEM).join(&name));
        assert!(add.status().unwrap().success());
        let mut archived = Reader::default();
        archived.add_archive(&root.join("locale-archive")).unwrap();
        assert_eq!(archived.locales["C.utf8"], plain.locales[&name]);

        let earlier = archived.current.into_keys().map(|key| (key, 7)).collect();
        let mut cached = Reader {
            earlier,
            ..Reader::default()
        };
        cached.add_archive(&root.join("locale-archive")).unwrap();
        assert_eq!(
            cached.locales["C.utf8"],
            [7, 7],
            "an unchanged file is not read again"
        );
    }
}
