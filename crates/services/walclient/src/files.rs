//! Feeds the archives of a base backup to the import.
//!
//! Database files are passed on as they arrive. Auxiliary files stay in memory until the backup ends, because the
//! configuration can be adapted only as a whole. A tablespace is an archive of its own, whose files go below `pg_tblspc/OID`.

use std::path::Path;

use anyhow::{Context, bail};
use lakebed_control_client::bootstrap::{
    CONTROL_FILE, ClusterUpload, Configuration, FileContents, FileUpload, ImportNote, ImportTarget, Layout,
    Reported, Selection, select,
};
use lakebed_pgconf::access::{HBA_FILE, NOT_FOUND, REPORTED_RULES};
use lakebed_pgwire::tar::{MemberKind, TarItem};
use lakebed_proto::v1::{ImportResponse, ImportRunning};
use lakebed_types::data_directory::{check_size, classify, tablespace_of};
use lakebed_wal::control::ControlFile;

use crate::server::WrongServer;

/// Limit on the total size of the files that stay in memory.
const MAX_HELD_BYTES: u64 = 1 << 30;
/// The file that says where replay of the backup begins.
pub const LABEL: &str = "backup_label";

/// What happens to the file that is being received.
enum Current {
    Dropped,
    Held(String, Vec<u8>),
    Sent(FileUpload),
}

/// See the module header.
pub struct Files {
    upload: ClusterUpload,
    /// Prefix of the current archive's members: empty, or a tablespace's link and a slash.
    below: String,
    current: Current,
    held: FileContents,
    held_bytes: u64,
}

impl Files {
    /// Begins an import on every shard.
    ///
    /// # Errors
    /// A pageserver is unreachable.
    pub async fn start(target: &ImportTarget, expected: Option<&ImportResponse>) -> anyhow::Result<Files> {
        Ok(Files {
            upload: ClusterUpload::start_expecting(target, expected).await?,
            below: String::new(),
            current: Current::Dropped,
            held: FileContents::new(),
            held_bytes: 0,
        })
    }

    /// The content of [`LABEL`] or [`CONTROL_FILE`].
    ///
    /// # Errors
    /// The backup did not contain it.
    pub fn held(&self, path: &str) -> anyhow::Result<&[u8]> {
        self.held
            .get(path)
            .map(Vec::as_slice)
            .with_context(|| format!("the base backup has no {path}"))
    }

    /// Begins an archive: of the data directory, or of the tablespace at `location` on the server.
    ///
    /// # Errors
    /// The name is invalid, or a shard failed.
    pub async fn archive(&mut self, name: &str, location: &str) -> anyhow::Result<()> {
        self.below.clear();
        let Some(stem) = name.strip_suffix(".tar").filter(|stem| *stem != "base") else {
            return Ok(());
        };
        let path = format!("pg_tblspc/{stem}");
        let Some(oid) = tablespace_of(&path).filter(|_| !location.is_empty()) else {
            bail!("the archive `{name}` of `{location}` in the base backup is not a tablespace");
        };
        tracing::info!(oid, location, "receiving a tablespace");
        self.below = format!("{path}/");
        Ok(self.upload.tablespace(oid, location.as_bytes()).await?)
    }

    /// Takes the next item of the archive.
    ///
    /// # Errors
    /// A member cannot be imported, or a shard failed.
    pub async fn take(&mut self, item: TarItem) -> anyhow::Result<()> {
        match item {
            TarItem::Member { path, kind, bytes } => {
                self.current = self.begin(format!("{}{path}", self.below), kind, bytes)?
            }
            TarItem::Data(data) => match &mut self.current {
                Current::Dropped => {}
                Current::Held(_, content) => content.extend_from_slice(&data),
                Current::Sent(file) => self.upload.write(file, &data).await?,
            },
            TarItem::End => match std::mem::replace(&mut self.current, Current::Dropped) {
                Current::Dropped => {}
                Current::Held(path, content) => {
                    self.held.insert(path, content);
                }
                Current::Sent(file) => self.upload.close(file).await?,
            },
        }
        Ok(())
    }

    fn begin(&mut self, path: String, kind: MemberKind, bytes: u64) -> Result<Current, WrongServer> {
        let selection = select(&path);
        let needed = selection != Selection::Ignored || path == LABEL || path == CONTROL_FILE;
        if kind == MemberKind::Directory || !needed {
            return Ok(Current::Dropped);
        }
        // With the option TABLESPACE_MAP, Postgres sends no links.
        if kind == MemberKind::Link {
            return Err(WrongServer(format!(
                "the base backup has an unexpected symbolic link, {path}"
            )));
        }
        // Shard 0 would refuse it too, but only after the whole backup.
        check_size(&path, classify(&path), bytes).map_err(|error| WrongServer(error.to_string()))?;
        if selection == Selection::Data {
            return Ok(Current::Sent(FileUpload::with_size(&path, bytes)));
        }
        self.held_bytes = self.held_bytes.saturating_add(bytes);
        if self.held_bytes > MAX_HELD_BYTES {
            return Err(WrongServer(format!(
                "the data directory has more than {} MiB of files that are not database files, such as {path}; move them \
                 elsewhere and retry",
                MAX_HELD_BYTES >> 20
            )));
        }
        Ok(Current::Held(path, Vec::new()))
    }

    /// Adapts the configuration, logs the changes and waits until every shard has stored its part. `locations` and `config`
    /// are as in [`Layout::of_backup`]. `reported` is `None` for a Lakebed source.
    ///
    /// # Errors
    /// The configuration is unreadable or invalid, or a shard failed.
    pub async fn finish(
        self,
        locations: Vec<(String, String)>,
        config: Option<&Path>,
        reported: Option<Reported>,
        control: &ControlFile,
        running: ImportRunning,
    ) -> anyhow::Result<ImportResponse> {
        let (is_stock, rules) = (
            reported.is_some(),
            reported.as_ref().and_then(|it| it.rules.clone()),
        );
        let mut configuration = Layout::of_backup(&self.held, locations, config)
            .and_then(|mut layout| {
                layout.reported = reported.unwrap_or_default();
                Configuration::adapt(&layout, control)
            })
            .map_err(|error| WrongServer(error.to_string()))?;
        // The server has read the includes and lists of names that the backup lacks.
        let has_gap = |text: &Vec<u8>| String::from_utf8_lossy(text).contains(NOT_FOUND);
        if let Some(rules) = rules.filter(|_| configuration.files.get(HBA_FILE).is_some_and(has_gap)) {
            configuration
                .files
                .insert(HBA_FILE.to_owned(), format!("{REPORTED_RULES}{rules}\n").into());
        }
        configuration.judge_clients(is_stock);
        for (path, content) in self.held {
            match configuration.select(&path) {
                Selection::Ignored => {}
                Selection::Skipped(reason) => configuration.notes.push(ImportNote::Skipped { path, reason }),
                Selection::Data | Selection::Auxiliary => {
                    configuration.files.insert(path, content);
                }
            }
        }
        for note in &configuration.notes {
            match note {
                ImportNote::Warning { message } => tracing::warn!("{message}"),
                note => tracing::info!("{note}"),
            }
        }
        Ok(self
            .upload
            .finish(&configuration.files, control, Some(running))
            .await?)
    }
}
