//! Keeps the server's log outside the data directory, which is deleted when the compute ends.
//!
//! `log_directory` becomes a link, so the setting and paths such as `pg_current_logfile()` are as on stock Postgres, and
//! nothing has to be saved at a stop or after a crash.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, fchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lakebed_fs::beneath::Beneath;
use lakebed_fs::owner::{Owner, make_directories};
use lakebed_pghost::extension_files::{Origin, origin};
use lakebed_pghost::server_log::{COLLECTED, collected};
use rustix::fs::{Mode, OFlags};

use super::instance::Instance;
use crate::configuration::settings::Settings;

/// Limits on the collector's files, apart from those that it is writing.
const MAX_BYTES: u64 = 128 << 20;
const MAX_FILES: usize = 500;
const DEFAULT_PATTERN: &str = "postgresql-%Y-%m-%d_%H%M%S.log";
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

/// See the module header.
#[derive(Debug)]
pub(crate) struct ServerLog {
    standard_error: PathBuf,
    owner: Owner,
    pub(crate) link: Option<LogLink>,
}

/// The link to the files of the logging collector.
#[derive(Clone, Debug)]
pub(crate) struct LogLink {
    /// Relative to the data directory.
    pub(crate) path: String,
    /// The value of `log_filename`.
    pattern: String,
}

impl LogLink {
    /// Whether the collector may have written a file of this name, now or under an earlier setting.
    pub(crate) fn is_log(&self, name: &str) -> bool {
        let pattern = self.pattern.trim_end_matches(".log");
        let stem = name.trim_end_matches(".csv").trim_end_matches(".json");
        let prefix = pattern.split('%').next().unwrap_or_default();
        let suffix = pattern.rsplit_once('%').and_then(|(_, last)| last.get(1..));
        name.ends_with(".log") || (stem.starts_with(prefix) && stem.ends_with(suffix.unwrap_or_default()))
    }
}

impl ServerLog {
    /// To be called before Postgres starts.
    pub(crate) fn prepare(instance: &Instance, settings: &mut Settings) -> anyhow::Result<ServerLog> {
        let (config, owner) = (&instance.config, instance.owner());
        let (data, kept) = (config.data_dir(), config.dir.join(COLLECTED));
        let wanted = normalize(&data.join(settings.applied("log_directory").as_deref().unwrap_or("log")));
        let mut link = None;
        if settings.is_on("logging_collector") && wanted.starts_with(normalize(&config.dir)) {
            make_directories(&kept, owner).with_context(|| format!("creating {}", kept.display()))?;
            let inside = wanted.strip_prefix(normalize(&data)).ok().and_then(Path::to_str);
            let make_link = |path: &Path| {
                make_directories(path.parent().unwrap_or(path), owner).and_then(|()| symlink(&kept, path))
            };
            link = inside
                .filter(|path| origin(path) == Origin::Extension && make_link(&data.join(path)).is_ok())
                .map(|path| LogLink {
                    path: path.to_owned(),
                    pattern: settings
                        .applied("log_filename")
                        .unwrap_or_else(|| DEFAULT_PATTERN.to_owned()),
                });
            if link.is_none() && wanted != kept {
                let reason =
                    "log files there would be deleted when the compute stops; name a directory of their own";
                settings.pin("log_directory", &kept.to_string_lossy(), reason);
            }
            instance.spawn(prune(Arc::new(instance.open_home()?)));
        }
        Ok(ServerLog {
            standard_error: config.log_path(),
            owner,
            link,
        })
    }

    /// Writes to the sidecar's log and to the server's, which tenants can read.
    pub(crate) fn warn(&self, text: &str) {
        tracing::warn!("{text}");
        let line = format!("lakebed: {text}\n");
        // If this fails, the sidecar's log has the line.
        let _ = open(&self.standard_error, self.owner).and_then(|mut log| log.write_all(line.as_bytes()));
    }
}

/// Opens the standard error of Postgres for appending. A superuser may have replaced it by a link or a pipe.
pub(crate) fn open(path: &Path, owner: Owner) -> io::Result<File> {
    match path.symlink_metadata() {
        Ok(status) if !status.is_file() => std::fs::remove_file(path)?,
        // Earlier releases created it as root. It is not given away, because a superuser can rename any file here.
        Ok(status) if owner.is_some_and(|(uid, _)| uid != status.uid()) => {
            std::fs::rename(path, path.with_added_extension("1"))?;
        }
        _ => {}
    }
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match rustix::fs::open(
        path,
        flags | OFlags::CREATE | OFlags::EXCL,
        Mode::from_raw_mode(0o666),
    ) {
        Err(rustix::io::Errno::EXIST) => Ok(rustix::fs::open(path, flags, Mode::empty())?.into()),
        created => {
            let file = File::from(created?);
            // The agent reads only what the user of Postgres could.
            fchown(&file, owner.map(|(uid, _)| uid), None)?;
            Ok(file)
        }
    }
}

fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(normal.pop()),
            part => normal.push(part),
        }
    }
    normal
}

/// Runs for ever. Stock Postgres leaves the deletion of old files to its operator.
async fn prune(home: Arc<Beneath>) {
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        let home = home.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || remove_oldest(&home)).await {
            tracing::warn!(%error, "cannot delete old files of the logging collector");
        }
    }
}

fn remove_oldest(home: &Beneath) -> io::Result<()> {
    // In this order, a file that the collector opens meanwhile is not listed.
    let (files, mut current) = (collected(home)?, String::new());
    if let Ok(file) = home.file("data/current_logfiles") {
        file.take(1 << 16).read_to_string(&mut current)?;
    }
    let is_current = |name: &OsString| current.lines().any(|line| Path::new(line).ends_with(name));
    let mut bytes = 0_u64;
    for (newer, (name, status)) in files
        .iter()
        .rev()
        .filter(|(name, _)| !is_current(name))
        .enumerate()
    {
        // The file that crosses the limit stays: the agent may not have read its end.
        if bytes >= MAX_BYTES || newer >= MAX_FILES {
            home.directory(COLLECTED)?.remove(name)?;
        }
        bytes = bytes.saturating_add(status.len());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_oldest_files_are_deleted_unless_they_are_in_use() {
        let home = tempfile::tempdir().unwrap();
        for directory in ["data", COLLECTED] {
            fs::create_dir(home.path().join(directory)).unwrap();
        }
        fs::write(home.path().join("data/current_logfiles"), "stderr log/a\n").unwrap();
        for name in ["a", "b", "c", "d"] {
            File::create(home.path().join(COLLECTED).join(name))
                .unwrap()
                .set_len(MAX_BYTES / 2)
                .unwrap();
        }
        let home = Beneath::open(home.path()).unwrap();
        remove_oldest(&home).unwrap();
        let left: Vec<_> = collected(&home)
            .unwrap()
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        assert_eq!(left, ["a", "c", "d"]);
    }
}
