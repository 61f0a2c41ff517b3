//! What stored data can depend on in a host: the architecture, the collation libraries and the libraries of extensions.

mod icu;
mod record;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use lakebed_locales::Locales;
pub use record::{RECORD_FILE, Record};

use crate::programs::{has_column_versions, major_of, minor_of};
use crate::requirements::library_directory;

/// The version of each component.
pub type Components = BTreeMap<String, String>;

/// Some indexes depend on the sign of `char`.
pub const ARCHITECTURE: &str = "architecture";
/// Provides the collations of libc.
pub const GLIBC: &str = "glibc";
/// Since glibc 2.35 this locale sorts by code point, whatever the version.
pub const C_UTF8: &str = "C.UTF-8";
/// Provides the collations of ICU.
pub const ICU: &str = "ICU";
/// With the locales, these components decide the order of an index. Every host has a version of each.
pub const ORDERING: [&str; 4] = [ARCHITECTURE, GLIBC, C_UTF8, ICU];
/// Postgres stamps composite values with a version of their type, and refuses those that an earlier release has written since.
/// Every host says [`INSTALLED`] or [`ABSENT`]. Without either, the record or report is of Lakebed 0.4.0 or earlier.
pub const COLUMN_VERSIONS: &str = "column versions";
/// The version of an extension's library, and of [`COLUMN_VERSIONS`].
pub const INSTALLED: &str = "installed";
/// The version of a component that a host lacks.
pub const ABSENT: &str = "none";

const LOADED: &str = "calling init: ";

/// The component for a library in `$libdir`.
pub fn library(file: &str) -> String {
    format!("library {}", file.strip_suffix(".so").unwrap_or(file))
}

/// Starts the component for the rules of an installed libc locale.
pub const LOCALE: &str = "locale ";

/// Whether a component decides the order of indexes.
pub fn is_ordering(component: &str) -> bool {
    ORDERING.contains(&component) || component.starts_with(LOCALE)
}

/// The platform of one installation of Postgres.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Host {
    /// Of Postgres.
    pub major: u32,
    /// Its minor release; 0 for a beta.
    pub minor: u32,
    /// What it has.
    pub components: Components,
    /// Also among the components.
    pub locales: Locales,
    /// The files that the versions were taken from.
    sources: Vec<(PathBuf, Option<Identity>)>,
    library_directory: Option<(PathBuf, Option<Identity>)>,
}

type Identity = (u64, u64, i64, i64);

fn identity(path: &Path) -> Option<Identity> {
    let file = path.metadata().ok()?;
    Some((file.dev(), file.ino(), file.mtime(), file.mtime_nsec()))
}

impl Host {
    /// Asks the dynamic linker which libraries this Postgres loads. Blocks for a few milliseconds.
    ///
    /// # Errors
    /// It is not a Postgres that is dynamically linked with glibc.
    pub fn probe(pg_bin: &Path) -> anyhow::Result<Host> {
        let program = pg_bin.join("postgres");
        let failed = || format!("cannot find out which libraries {} loads", program.display());
        let output = Command::new(&program)
            .arg("--version")
            .env("LD_DEBUG", "libs")
            .env_remove("LD_DEBUG_OUTPUT")
            .stdin(Stdio::null())
            .output()
            .with_context(failed)?;
        let trace = String::from_utf8_lossy(&output.stderr);
        // The last one first, because a wrapper script precedes Postgres.
        let traced = |event: &'static str| {
            trace
                .lines()
                .rev()
                .filter_map(move |line| Some(Path::new(line.split_once(event)?.1)))
        };
        let named = |event, name| traced(event).find(|path| file_name(path).starts_with(name));
        let [linker, libc, icu] = ["ld-", "libc.so", "libicui18n"].map(|name| named(LOADED, name));
        let server = named("initialize program: ", "postgres").unwrap_or(&program);
        let icu = match icu {
            Some(_) => icu,
            None => icu::search(server, traced(LOADED)).with_context(failed)?,
        };
        let watched = |path: &Path| (path.to_owned(), identity(path));
        let sources = [Some(server), libc, icu]
            .into_iter()
            .flatten()
            .map(watched)
            .collect();
        let glibc = libc
            .and_then(|libc| glibc_version(linker, libc))
            .with_context(failed)?;
        let locales = lakebed_locales::installed();
        let mut components = ordering(glibc, &icu::version(icu).with_context(failed)?, &locales);
        let library_directory = server
            .parent()
            .and_then(library_directory)
            .map(|path| watched(&path));
        if let Some((directory, _)) = &library_directory {
            for entry in fs::read_dir(directory).with_context(failed)? {
                let name = file_name(&entry?.path());
                if name.ends_with(".so") && !name.contains(char::is_control) {
                    components.insert(library(&name), INSTALLED.to_owned());
                }
            }
        }
        let told = String::from_utf8_lossy(&output.stdout);
        let versions = if has_column_versions(&told) {
            INSTALLED
        } else {
            ABSENT
        };
        components.insert(COLUMN_VERSIONS.to_owned(), versions.to_owned());
        Ok(Host {
            major: major_of(told.trim()).with_context(failed)?,
            minor: minor_of(&told).unwrap_or(0),
            components,
            locales,
            sources,
            library_directory,
        })
    }

    /// Whether Postgres or a collation library was replaced since the probe.
    pub fn was_replaced(&self) -> bool {
        self.sources.iter().any(|(path, known)| identity(path) != *known)
    }

    /// Whether another probe may give another result.
    pub fn is_outdated(&self) -> bool {
        self.was_replaced()
            || self
                .library_directory
                .iter()
                .any(|(path, known)| identity(path) != *known)
    }
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Runs the library, because this process may have loaded an earlier one. Not every system makes it executable.
fn glibc_version(linker: Option<&Path>, libc: &Path) -> Option<(u32, u32)> {
    let banner = Command::new(linker.unwrap_or(libc))
        .arg(libc)
        .output()
        .ok()?
        .stdout;
    let banner = String::from_utf8_lossy(&banner);
    let mut numbers = banner
        .split_once("release version ")?
        .1
        .split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn ordering(glibc: (u32, u32), icu: &str, locales: &Locales) -> Components {
    let version = format!("{}.{}", glibc.0, glibc.1);
    // Earlier, each distribution had its own.
    let c_utf8 = match lakebed_locales::resolve(C_UTF8, |name| locales.contains_key(name)) {
        _ if glibc >= (2, 35) => "2.35 or later".to_owned(),
        Some(name) => format!("{version} with rules {:08x}", locales[&name][0]),
        None => version.clone(),
    };
    let versions = [
        (ARCHITECTURE, std::env::consts::ARCH),
        (GLIBC, &version),
        (C_UTF8, &format!("glibc {c_utf8}")),
        (ICU, icu),
    ];
    let locales = locales.iter().map(|(name, [collate, ctype])| {
        (
            format!("{LOCALE}{name}"),
            format!("rules {collate:08x}{ctype:08x}"),
        )
    });
    locales
        .chain(versions.map(|(name, version)| (name.to_owned(), version.to_owned())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_utf8_is_the_same_from_glibc_2_35_on() {
        let [old, first, new] = [31, 35, 41].map(|minor| ordering((2, minor), ABSENT, &Locales::new()));
        assert_ne!(old[C_UTF8], first[C_UTF8]);
        assert_eq!(first[C_UTF8], new[C_UTF8]);
        assert_ne!(first[GLIBC], new[GLIBC]);
    }
}
