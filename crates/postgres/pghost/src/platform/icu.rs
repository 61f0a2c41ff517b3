//! Identifies a server's ICU by its release, which may change the order and keep the versions of its collations.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use super::{ABSENT, file_name};

/// An error message that Postgres has only if it was built with ICU.
const MESSAGE: &[u8] = b"could not open collator for locale";
const SYMBOL: &[u8] = b"ucol_strcollIter";
const CHUNK_BYTES: usize = 128 << 10;

/// The file with ICU's collations, if no library has the usual name: another library, or the server itself.
pub(super) fn search<'a>(
    server: &'a Path,
    libraries: impl Iterator<Item = &'a Path>,
) -> io::Result<Option<&'a Path>> {
    if !contains(server, MESSAGE)? {
        return Ok(None);
    }
    for library in libraries.filter(|library| library.is_file()) {
        if contains(library, SYMBOL)? {
            return Ok(Some(library));
        }
    }
    Ok(Some(server))
}

/// If no file name tells the release, as with static linking, only an identical file counts as the same ICU.
pub(super) fn version(file: Option<&Path>) -> io::Result<String> {
    let Some(file) = file.map(fs::canonicalize).transpose()? else {
        return Ok(ABSENT.to_owned());
    };
    Ok(match file_name(&file).split_once(".so.") {
        Some((name, release)) if name.contains("icui18n") => release.to_owned(),
        _ => format!("build {:08x}", crc32c::crc32c(&fs::read(file)?)),
    })
}

fn contains(path: &Path, text: &[u8]) -> io::Result<bool> {
    let (file, mut window) = (File::open(path)?, Vec::with_capacity(2 * CHUNK_BYTES));
    while (&file).take(CHUNK_BYTES as u64).read_to_end(&mut window)? > 0 {
        if memchr::memmem::find(&window, text).is_some() {
            return Ok(true);
        }
        window.drain(..window.len().saturating_sub(text.len()));
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_icu_without_a_visible_release_matches_only_the_same_file() {
        let home = tempfile::tempdir().unwrap();
        let file = |name: &str, fill: u8, text: &[u8]| {
            let path = home.path().join(name);
            fs::write(&path, [&vec![fill; CHUNK_BYTES - 5], text].concat()).unwrap();
            path
        };
        let built_in =
            |fill, text| version(search(&file("postgres", fill, text), [].into_iter()).unwrap()).unwrap();
        assert_eq!(built_in(1, &b"ICU is not supported"[..]), ABSENT);
        assert_eq!(built_in(1, MESSAGE), built_in(1, MESSAGE));
        assert_ne!(built_in(1, MESSAGE), built_in(2, MESSAGE));
        let shared = |name, fill| version(Some(&file(name, fill, b""))).unwrap();
        assert_eq!(shared("libicui18n-vendor.so.72.1", 1), "72.1");
        assert_ne!(shared("libicui18n.so", 1), shared("libicui18n.so", 2));
        let (server, other) = (file("postgres", 1, MESSAGE), file("libz.so.1", 1, b""));
        let renamed = |fill| {
            version(
                search(
                    &server,
                    [&*other, &file("libtext.so.1", fill, SYMBOL)].into_iter(),
                )
                .unwrap(),
            )
            .unwrap()
        };
        assert_ne!(renamed(1), renamed(2));
    }
}
