//! Finds the Postgres binaries of this host.

use std::env;
use std::path::{Path, PathBuf};

use lakebed_types::PgVersion;

use crate::programs::{ProgramsError, version_of};

/// Version 15 is first, because it was the only default in earlier releases.
const PREFERENCE: [u32; 5] = [15, 19, 18, 17, 16];

/// Directories of binaries, as in `PATH`, that an agent gives a compute. Unless it is empty, the compute uses its `--pg-bin`
/// only if that has the branch's version.
pub const SEARCH_VARIABLE: &str = "LAKEBED_PG_SEARCH";

/// The binaries for a new tenant. Without a supported version, a path for the error message: that of an unsupported
/// version, or of Debian's package.
pub fn default() -> PathBuf {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = PREFERENCE
        .into_iter()
        .find_map(|major| of_version(major.try_into().ok()?))
        .or_else(|| unsupported(Path::new("/"), env::split_paths(&path)));
    found.unwrap_or_else(|| PathBuf::from("/usr/lib/postgresql/15/bin"))
}

/// The binaries of a major version: where Debian and RPM packages put them, on `PATH`, or where a source build does.
pub fn of_version(version: PgVersion) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    find(Path::new("/"), env::split_paths(&path), version)
}

/// The first of these directories that has the version, or else the installed binaries.
pub fn preferring(mut directories: impl Iterator<Item = PathBuf>, version: PgVersion) -> Option<PathBuf> {
    let preferred = directories.find(|directory| version_of(directory).is_ok_and(|found| found == version));
    preferred
        .and_then(|directory| std::path::absolute(directory).ok())
        .or_else(|| of_version(version))
}

/// The binaries for a compute that was `given` these; see [`SEARCH_VARIABLE`].
pub fn for_compute(given: Option<PathBuf>, version: PgVersion) -> Option<PathBuf> {
    let search = env::var_os(SEARCH_VARIABLE).unwrap_or_default();
    // Other binaries must not silently stand in for broken ones.
    let is_other =
        |given: &PathBuf| !search.is_empty() && version_of(given).is_ok_and(|found| found != version);
    let listed = env::split_paths(&search).filter(|directory| !directory.as_os_str().is_empty());
    given
        .filter(|given| !is_other(given))
        .or_else(|| preferring(listed, version))
}

fn find(root: &Path, search_path: impl Iterator<Item = PathBuf>, version: PgVersion) -> Option<PathBuf> {
    candidates(root, search_path, [version.major()])
        .find(|directory| version_of(directory).is_ok_and(|found| found == version))
}

fn unsupported(root: &Path, search_path: impl Iterator<Item = PathBuf>) -> Option<PathBuf> {
    candidates(root, search_path, (10..100).rev())
        .filter(|directory| directory.exists())
        .find(|directory| matches!(version_of(directory), Err(ProgramsError::Unsupported { .. })))
}

/// `deploy/prepare.sh` searches the same directories.
fn candidates(
    root: &Path,
    search_path: impl Iterator<Item = PathBuf>,
    majors: impl IntoIterator<Item = u32>,
) -> impl Iterator<Item = PathBuf> {
    let packaged = majors.into_iter().flat_map(|major| {
        [
            format!("usr/lib/postgresql/{major}/bin"),
            format!("usr/pgsql-{major}/bin"),
        ]
    });
    // A link on PATH may be the only one: `initdb` is next to its target. Relative entries would run whatever is in
    // the working directory.
    let linked = search_path
        .filter(|directory| directory.is_absolute())
        .filter_map(|directory| {
            Some(
                directory
                    .join("postgres")
                    .canonicalize()
                    .ok()?
                    .parent()?
                    .to_owned(),
            )
        });
    packaged
        .map(move |directory| root.join(directory))
        .chain(linked)
        .chain([root.join("usr/local/pgsql/bin")])
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn each_version_is_found_where_its_package_or_path_has_it() {
        let home = tempfile::tempdir().unwrap();
        let root = home.path().canonicalize().unwrap();
        let layouts = [
            (PgVersion::V16, "usr/lib/postgresql/16/bin"),
            (PgVersion::V17, "usr/pgsql-17/bin"),
            (PgVersion::V18, "opt/pg/bin"),
        ];
        for (version, directory) in layouts {
            let program = root.join(directory).join("postgres");
            fs::create_dir_all(root.join(directory)).unwrap();
            fs::write(
                &program,
                format!("#!/bin/sh\necho 'postgres (PostgreSQL) {version}.1'\n"),
            )
            .unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        }
        symlink(root.join("opt/pg/bin/postgres"), root.join("postgres")).unwrap();
        let found = |version| find(&root, [root.clone()].into_iter(), version);
        for (version, directory) in layouts {
            assert_eq!(found(version), Some(root.join(directory)));
        }
        assert_eq!(found(PgVersion::V15), None);
    }
}
