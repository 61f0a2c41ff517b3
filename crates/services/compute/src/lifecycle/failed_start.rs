//! When Postgres refuses to start: its own explanation, and the operator's repairs.
//!
//! Postgres names a file in a data directory that the next start discards. So a failed start records the configuration
//! that it ran with, and the next start in the same directory adopts the edits made since.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::Context;
use lakebed_fs::log_files::tail;
pub use lakebed_pghost::REPAIR_HINT;
use lakebed_proto::reason::Reason;
use lakebed_scratch::FAILED_START as RECORD;
use lakebed_types::TimelineId;
use lakebed_types::data_directory::is_inside;
use serde::{Deserialize, Serialize};

use crate::config::ComputeConfig;
use crate::configuration::config_files::{self, ConfigFiles, Snapshot};
use crate::configuration::settings;
use crate::lifecycle::data_dir::{Owner, configure, write_file};
use crate::lifecycle::start_log;

pub(super) const MAX_LOG_BYTES: u64 = 64 << 10;
const MAX_LOG_LINES: usize = 12;

/// See the module header.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FailedStart {
    timeline: TimelineId,
    before: Snapshot,
    /// Recorded before the data directory is discarded, in case this start fails early too.
    edited: Option<Snapshot>,
}

impl FailedStart {
    pub(crate) fn record(config: &ComputeConfig, timeline: TimelineId, files: &ConfigFiles) {
        let failed = FailedStart {
            timeline,
            before: files.stored().clone(),
            edited: None,
        };
        if let Err(error) = failed
            .flush_files(&config.data_dir())
            .and_then(|()| failed.write(config))
        {
            tracing::warn!(%error, "cannot write {RECORD}; the next start will discard edits in the data directory");
        }
    }

    /// Otherwise a power cut could empty or remove a file, which the next start would store as an edit.
    fn flush_files(&self, data: &Path) -> io::Result<()> {
        let paths: BTreeSet<_> = self
            .before
            .keys()
            .flat_map(|path| Path::new(path).ancestors())
            .collect();
        let present = paths.into_iter().map(|path| data.join(path));
        present
            .filter(|path| path.is_file() || path.is_dir())
            .try_for_each(|path| File::open(path)?.sync_all())
    }

    fn write(&self, config: &ComputeConfig) -> io::Result<()> {
        write_file(&config.dir.join(RECORD), &serde_json::to_vec(self)?, 0o600, None)
    }

    /// Collects the edits, if the last start in this directory was a failed one of this timeline.
    pub(crate) fn find(config: &ComputeConfig, timeline: TimelineId) -> io::Result<Option<FailedStart>> {
        let (record, data) = (config.dir.join(RECORD), config.data_dir());
        let found = match fs::read(&record) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            bytes => serde_json::from_slice::<FailedStart>(&bytes?).ok(),
        };
        // An emptied data directory is no request to delete the configuration.
        let has_files = |failed: &FailedStart| failed.edited.is_some() || data.join("PG_VERSION").exists();
        let Some(mut failed) = found.filter(|failed| failed.timeline == timeline && has_files(failed)) else {
            return fs::remove_file(record).map(|()| None);
        };
        if failed.edited.is_none() {
            let mut edited = failed.before.clone();
            edited.retain(|path, _| data.join(path).exists());
            edited.extend(config_files::read(&data)?);
            failed.edited = Some(edited);
            failed.write(config)?;
        }
        Ok(Some(failed))
    }

    /// Applies the edits to the new data directory and stores them. Returns a notice for each edited file.
    pub(crate) async fn adopt(
        self,
        config: &ComputeConfig,
        owner: Owner,
        files: &mut ConfigFiles,
    ) -> anyhow::Result<Vec<String>> {
        let edited = self.edited.as_ref().unwrap_or(&self.before);
        let paths: BTreeSet<_> = self
            .before
            .keys()
            .chain(edited.keys())
            .filter(|path| is_inside(path))
            .collect();
        let mut notices = Vec::new();
        for path in paths {
            let (before, after, stored) = (self.before.get(path), edited.get(path), files.stored().get(path));
            if after == before || after == stored {
                continue;
            }
            if stored != before {
                notices.push(format!(
                    "discarded the local edit of {path}: the stored file has changed since the failed start"
                ));
                continue;
            }
            let local = config.data_dir().join(path);
            let applied = match after {
                Some(content) => write_file(&local, content, 0o600, owner),
                None => fs::remove_file(&local),
            };
            applied.with_context(|| format!("updating {}", local.display()))?;
            notices.push(format!(
                "kept the edit of {path} that was made after the failed start"
            ));
        }
        configure(&config.data_dir(), owner).context("preparing the configuration")?;
        files.store().await?;
        fs::remove_file(config.dir.join(RECORD)).with_context(|| format!("removing {RECORD}"))?;
        Ok(notices)
    }
}

/// The reason of a failed start, and a text with what Postgres logged from `log_start` on and what to do about it.
pub(crate) fn explain(config: &ComputeConfig, log_start: u64, shim_refused: bool) -> (Reason, String) {
    let data = config.data_dir();
    let mut log = tail(&config.log_path(), log_start, MAX_LOG_BYTES);
    // With `logging_collector`, later errors are in the file named here.
    let collected = fs::read_to_string(data.join("current_logfiles")).unwrap_or_default();
    if let Some((_, file)) = collected.lines().next().and_then(|line| line.split_once(' ')) {
        log += &tail(&data.join(file), 0, MAX_LOG_BYTES);
    }
    let lines: Vec<&str> = log.lines().collect();
    let log = lines[lines.len().saturating_sub(MAX_LOG_LINES)..].join("\n  ");
    let options = settings::options(&config.settings).unwrap_or_default();
    let blames_options = start_log::blames_options(&log, &options);
    let reason = match (shim_refused || start_log::blames_host(&log), blames_options) {
        (true, true) => Reason::HostFailure,
        (true, false) => Reason::HostOrBranch,
        (false, true) => Reason::Unspecified,
        (false, false) => Reason::BranchNeedsRepair,
    };
    let advice = match blames_options {
        true => "Check the compute's options.".to_owned(),
        false => format!(
            "{REPAIR_HINT} or edit the file in {}, then start the compute again.",
            data.display()
        ),
    };
    (reason, format!("  {log}\n{advice}"))
}
