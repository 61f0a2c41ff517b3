//! The programs of Postgres: which major version they are of.
//!
//! A branch can be served by the major version alone that made it: catalogues, WAL and the control file differ. This is
//! looked at before anything else, so that a wrong directory does not fence the compute that the branch has.

use std::path::{Path, PathBuf};
use std::process::Command;

use lakebed_types::{PgVersion, UnsupportedVersion};

/// Why the programs in a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ProgramsError {
    /// There is no such program, or it cannot be executed.
    #[error(
        "there is no {path}: install Postgres 15 to 19 (postgresql-15 on Debian 12, postgresql-17 on Debian 13; \
         existing data needs the major version that created it), or specify the directory of its binaries (--pg-bin)"
    )]
    Missing {
        /// The program.
        path: PathBuf,
    },
    /// It does not tell its version as Postgres does.
    #[error(
        "{path} --version printed `{told}`, which is not a Postgres version; specify another directory (--pg-bin)"
    )]
    Odd {
        /// The program.
        path: PathBuf,
        /// What it printed.
        told: String,
    },
    /// A version that the tier does not know.
    #[error("{path}: {version}; specify the binaries of a supported version (--pg-bin)")]
    Unsupported {
        /// The program.
        path: PathBuf,
        /// Which.
        version: UnsupportedVersion,
    },
    /// Another version than the branch's.
    #[error(
        "branch {branch} was made by Postgres {branch_version} and runs on no other version, but {path} is Postgres \
         {program_version}: specify the directory of the Postgres {branch_version} binaries (--pg-bin)"
    )]
    OtherVersion {
        /// Tenant and branch.
        branch: String,
        /// What made it.
        branch_version: PgVersion,
        /// The program.
        path: PathBuf,
        /// Its version.
        program_version: PgVersion,
    },
}

/// Major version of the server in a directory of programs, as it tells itself.
///
/// # Errors
/// See [`ProgramsError`].
pub fn version_of(pg_bin: &Path) -> Result<PgVersion, ProgramsError> {
    let path = pg_bin.join("postgres");
    let output = Command::new(&path).arg("--version").output();
    let Ok(output) = output else {
        return Err(ProgramsError::Missing { path });
    };
    let told = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let Some(major) = major_of(&told) else {
        return Err(ProgramsError::Odd { path, told });
    };
    PgVersion::try_from(major).map_err(|version| ProgramsError::Unsupported { path, version })
}

/// The number after `postgres (PostgreSQL) `, up to what is not a digit: `15.18 (Debian …)`, `18beta1`.
pub(crate) fn major_of(told: &str) -> Option<u32> {
    let version = told.strip_prefix("postgres (PostgreSQL) ")?;
    let end = version.find(|c: char| !c.is_ascii_digit());
    version[..end.unwrap_or(version.len())].parse().ok()
}

/// The minor release in what a program prints for `--version`, as in `pg_dump (PostgreSQL) 18.1 (Debian 18.1-1)`.
pub fn minor_of(told: &str) -> Option<u32> {
    let (_, rest) = told.split_whitespace().nth(2)?.split_once('.')?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Whether a program that prints this for `--version` is of November 2026 or later, and so gives each column a version.
pub fn has_column_versions(told: &str) -> bool {
    let release = told.split_whitespace().nth(2).unwrap_or_default();
    let major = release.split(|c: char| !c.is_ascii_digit()).next();
    let first = match major.and_then(|major| major.parse::<u32>().ok()) {
        Some(15) => 20,
        Some(16) => 16,
        Some(17) => 12,
        Some(18) => 7,
        Some(19) => 0,
        other => return other > Some(19),
    };
    minor_of(told) >= Some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn column_versions_begin_in_november_2026() {
        let has =
            |release: &str| has_column_versions(&format!("pg_dump (PostgreSQL) {release} (Debian 15.20-1)"));
        assert!(
            "15.20 16.16 17.12-acme 18.7 18.10 19.0 20beta1"
                .split(' ')
                .all(has)
        );
        assert!(!"14.30 15.19 16.15 17.11 18.6 19rc1 unknown".split(' ').any(has));
    }

    #[test]
    fn the_major_version_is_read_from_what_a_server_tells() {
        let table = [
            ("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)", Some(15)),
            ("postgres (PostgreSQL) 17.11", Some(17)),
            ("postgres (PostgreSQL) 18beta1", Some(18)),
            ("postgres (PostgreSQL) 19devel", Some(19)),
            ("postgres (PostgreSQL) 9.6.24", Some(9)),
            ("postgres (PostgreSQL) ", None),
            ("postgres (EnterpriseDB) 15.1", None),
            ("psql (PostgreSQL) 15.18", None),
            ("", None),
        ];
        for (told, major) in table {
            assert_eq!(major_of(told), major, "{told}");
        }
    }

    #[test]
    fn what_is_no_postgres_is_refused() {
        let none = version_of(Path::new("/nonexistent")).unwrap_err();
        assert!(matches!(none, ProgramsError::Missing { .. }), "{none}");
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("postgres");
        let says = |text: &str| {
            std::fs::write(&path, format!("#!/bin/sh\necho '{text}'\n")).unwrap();
            std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
            version_of(dir.path())
        };
        assert_eq!(says("postgres (PostgreSQL) 16.14").unwrap(), PgVersion::V16);
        assert!(matches!(says("hello"), Err(ProgramsError::Odd { .. })));
        let new = says("postgres (PostgreSQL) 20.1").unwrap_err();
        assert!(matches!(new, ProgramsError::Unsupported { .. }), "{new}");
    }
}
