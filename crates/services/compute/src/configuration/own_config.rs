//! The configuration file that the sidecar owns ([`OWN_CONFIG`]): its defaults, then an include of `postgresql.conf`.
//!
//! Postgres gets it as `config_file`. It is outside the data directory, so a base backup never contains its settings.
//! It holds those that may change while Postgres runs; the others are on the command line (`crate::configuration::settings`).

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fmt, io};

use crate::lifecycle::data_dir::{OWN_CONFIG, Owner, write_file};
use crate::lifecycle::postgres::Postgres;

/// Pages that a bitmap scan, `ANALYZE` or `VACUUM` requests ahead.
const IO_CONCURRENCY: u32 = 128;

/// What it says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwnSettings {
    /// `full_page_writes`; see [`crate::configuration::full_page_writes`].
    pub full_page_writes: bool,
    /// `commit_delay`, in microseconds; see [`crate::commit::group_commit`].
    pub commit_delay_us: u32,
}

impl fmt::Display for OwnSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# Do not edit: Lakebed rewrites this file. Your settings belong in the file included below."
        )?;
        let on = if self.full_page_writes { "on" } else { "off" };
        writeln!(f, "full_page_writes = {on}")?;
        // A cold page is a network round trip away, and hints for cached pages cost no system call.
        writeln!(f, "effective_io_concurrency = {IO_CONCURRENCY}")?;
        writeln!(f, "maintenance_io_concurrency = {IO_CONCURRENCY}")?;
        writeln!(f, "commit_delay = {}", self.commit_delay_us)?;
        if self.commit_delay_us > 0 {
            // Also without another open transaction: the first of those whom a flush released would else leave the others behind.
            writeln!(f, "commit_siblings = 0")?;
        }
        Ok(())
    }
}

/// The file of a running Postgres.
#[derive(Debug)]
pub struct OwnConfig {
    directory: PathBuf,
    base_lines: String,
    owner: Owner,
    postgres: Postgres,
    /// What the file says. Held while it is written.
    settings: Mutex<OwnSettings>,
}

impl OwnConfig {
    /// The file says what a start writes.
    pub(crate) fn new(directory: PathBuf, base_lines: String, owner: Owner, postgres: Postgres) -> OwnConfig {
        OwnConfig {
            directory,
            base_lines,
            owner,
            postgres,
            settings: Mutex::default(),
        }
    }

    /// The directory that it is in.
    pub fn data(&self) -> &Path {
        &self.directory
    }

    /// Changes it, and has Postgres read it.
    ///
    /// # Errors
    /// The disk is full, or the directory is gone; the settings are as before then.
    pub fn change(&self, change: impl FnOnce(&mut OwnSettings)) -> io::Result<()> {
        let mut settings = self.settings.lock().unwrap_or_else(PoisonError::into_inner);
        let mut changed = *settings;
        change(&mut changed);
        write(&self.directory, &self.base_lines, self.owner, &changed)?;
        *settings = changed;
        self.postgres.reload();
        Ok(())
    }
}

/// Writes the file, at once or not at all: Postgres may be reading it.
///
/// # Errors
/// The disk is full, or the directory is gone.
pub(crate) fn write(
    directory: &Path,
    base_lines: &str,
    owner: Owner,
    settings: &OwnSettings,
) -> io::Result<()> {
    let mut text = format!("{settings}{base_lines}");
    if settings.full_page_writes {
        // An explicit request, unlike the default, overrides the included file.
        text += "full_page_writes = on\n";
    }
    write_file(&directory.join(OWN_CONFIG), text.as_bytes(), 0o400, owner)
}
