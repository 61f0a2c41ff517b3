//! A base backup through the replication protocol, as the first images of a timeline.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lakebed_control_client::bootstrap::{BootstrapError, CONTROL_FILE, ImportSource, ImportTarget};
use lakebed_pgtls::connection::{Connection, ConnectionError, MAX_ROWS, Rows};
use lakebed_pgwire::backup::{BackupLabel, BackupMessage};
use lakebed_pgwire::tar::TarReader;
use lakebed_pgwire::{Backend, backup};
use lakebed_proto::v1::{ClusterIdentity, ImportResponse, ImportRunning};
use lakebed_types::Lsn;
use lakebed_wal::control::ControlFile;
use lakebed_wal::page::boundary_before;

use crate::checkpoint;
use crate::files::{Files, LABEL};
use crate::progress::{Phase, Progress};
use crate::server::{WrongServer, is_lakebed};
use crate::slot;
use crate::source::{Source, Standby};

/// Options of every base backup.
const OPTIONS: &str = "LABEL 'lakebed', PROGRESS true, CHECKPOINT 'fast', WAIT false, MANIFEST 'no', TARGET 'client', TABLESPACE_MAP true";

/// SQLSTATE of a setting that the role may not read.
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// How often the log says how far a base backup is.
const TELL: Duration = Duration::from_secs(10);

/// The running server whose files a new tenant gets.
#[derive(Debug)]
pub struct RunningServer {
    /// Where it is.
    pub source: Source,
    /// What this client calls itself.
    pub name: String,
    /// The slot that keeps WAL from the backup's start on.
    pub slot: String,
    /// A follower's.
    pub guard: Option<slot::Guard>,
    /// Most KiB that it sends in a second.
    pub rate_kib: Option<u32>,
    /// Its configuration on this host, if the user named it.
    pub config: Option<PathBuf>,
    /// Whether this client created the slot.
    pub created_slot: Arc<AtomicBool>,
    /// Where it is told how far it is.
    pub progress: Arc<Progress>,
}

impl ImportSource for RunningServer {
    async fn import(&self, target: &ImportTarget) -> Result<ImportResponse, BootstrapError> {
        self.back_up(target)
            .await
            .map_err(|error| BootstrapError::Source {
                reason: format!("the base backup failed: {error:#}"),
                hopeless: error.chain().any(|cause| cause.is::<WrongServer>()),
            })
    }
}

impl RunningServer {
    /// Drops the slot of an abandoned import, which would retain WAL on the server indefinitely.
    pub async fn drop_slot(&self) {
        if !self.created_slot.load(Ordering::Relaxed) {
            return tracing::warn!(
                slot = self.slot,
                "if this replication slot exists, it retains WAL on the server until you drop it"
            );
        }
        let dropped = async {
            let (mut connection, ..) = self.source.primary(&self.name).await?;
            slot::remove(&mut connection, &self.slot).await
        };
        if let Err(error) = dropped.await {
            tracing::warn!(slot = self.slot, %error, "the replication slot could not be dropped: drop it with pg_drop_replication_slot()");
        }
    }

    async fn back_up(&self, target: &ImportTarget) -> anyhow::Result<ImportResponse> {
        let (mut connection, server, address) = self.source.primary(&self.name).await?;
        let locations = file_locations(&mut connection).await?;
        let reported = match &self.guard {
            _ if is_lakebed(&mut connection).await? => None,
            Some(_) => Some(crate::checks::configuration(&address).await?),
            // A wal-client needs no SQL connection, and has `--source-config` instead.
            None => Some(Default::default()),
        };
        let created = match &self.guard {
            Some(guard) => guard.create(&address, &self.slot).await?,
            None => slot::create(&mut connection, &self.slot).await?,
        };
        self.created_slot.fetch_or(created, Ordering::Relaxed);
        let cluster = ClusterIdentity {
            system_identifier: server.format.system_identifier,
            postgres_major: server.format.version.major(),
            wal_segment_bytes: server.format.segment_bytes,
            data_checksums: connection.show("data_checksums").await? == "on",
        };
        // An unreachable pageserver must not cost the source a checkpoint at every attempt.
        for node in target.shards.iter().filter_map(|shard| shard.node.as_ref()) {
            let connected = lakebed_proto::connect(&node.address).await;
            connected.with_context(|| format!("cannot connect to the pageserver at {}", node.address))?;
        }
        self.progress.enter(Phase::BaseBackup);
        self.progress.backup_done.store(0, Ordering::Relaxed);
        let rate = self.rate_kib.map(|kib| format!(", MAX_RATE {kib}"));
        let command = format!("BASE_BACKUP ({OPTIONS}{})", rate.unwrap_or_default());
        connection.send_command(&command).await?;
        let redo = self.announced(&mut connection).await?;
        // Only a follower has a new timeline for every attempt.
        let expected = self.guard.is_some().then(|| ImportResponse {
            start_lsn: boundary_before(redo, cluster.wal_segment_bytes).0,
            cluster: Some(cluster),
            ..Default::default()
        });
        let mut files = Files::start(target, expected.as_ref()).await?;
        self.archive(&mut connection, &mut files).await?;
        let end = backup_end(&mut connection).await?;
        let label = BackupLabel::parse(&String::from_utf8_lossy(files.held(LABEL)?))?;
        if label.from_standby || label.timeline != server.format.timeline {
            bail!(Standby);
        }
        let begin = checkpoint::find(&address, &self.name, server.format, &label).await?;
        let mut control = ControlFile::decode(files.held(CONTROL_FILE)?)?;
        if control.system_identifier() != server.format.system_identifier {
            bail!("the control file in the base backup is of another cluster");
        }
        control.set_checkpoint(&begin.checkpoint);
        control.shut_down_at(label.checkpoint, &begin.checkpoint.common);
        let running = ImportRunning {
            start_lsn: begin.start.0,
            last_record_start: begin.last_record_start.0,
            consistent_lsn: end.0,
        };
        tracing::info!(start = %begin.start, consistent = %end, "base backup received");
        self.progress.enter(Phase::Storing);
        self.progress.consistent.store(end.0, Ordering::Relaxed);
        files
            .finish(locations, self.config.as_deref(), reported, &control, running)
            .await
    }

    /// The answers in front of the archives: where the backup begins, and a row for each tablespace, the main one too.
    async fn announced(&self, connection: &mut Connection) -> anyhow::Result<Lsn> {
        let mut results: Vec<Rows> = Vec::new();
        loop {
            match connection.receive_backup().await? {
                Backend::RowDescription(columns) if results.len() < 2 => results.push(Rows::new(columns)),
                Backend::DataRow(row) => {
                    let rows = &mut results.last_mut().context("a row without its description")?.rows;
                    if rows.len() >= MAX_ROWS {
                        bail!(WrongServer(format!(
                            "the server has more than {MAX_ROWS} tablespaces"
                        )));
                    }
                    rows.push(row);
                }
                Backend::CommandComplete => {}
                Backend::CopyOut => break,
                _ => return Err(ConnectionError::Unexpected("at the start of a base backup").into()),
            }
        }
        let spaces = results.get(1).context("the server listed no tablespaces")?;
        let kib = spaces.texts("size").filter_map(|text| text.parse::<u64>().ok());
        self.progress
            .backup_total
            .store(kib.sum::<u64>().saturating_mul(1024), Ordering::Relaxed);
        let redo = results[0].text("recptr").and_then(|text| text.parse().ok());
        redo.context("the server did not report the start LSN of the base backup")
    }

    async fn archive(&self, connection: &mut Connection, files: &mut Files) -> anyhow::Result<()> {
        let mut tar = TarReader::default();
        let mut has_base = false;
        let mut told = Instant::now();
        loop {
            let data = match connection.receive_backup().await? {
                Backend::CopyData(data) => data,
                Backend::CopyDone if tar.is_between() && has_base => return Ok(()),
                Backend::CopyDone => bail!("the base backup ended in the middle of a file"),
                _ => return Err(ConnectionError::Unexpected("in a base backup").into()),
            };
            if told.elapsed() > TELL {
                told = Instant::now();
                self.progress.tell_backup();
            }
            match backup::parse(data)? {
                BackupMessage::Archive { name, location } => {
                    if !tar.is_between() || has_base {
                        bail!("unexpected start of an archive in the base backup");
                    }
                    tar = TarReader::default();
                    // Comes last: the control file in it is to be newer than everything else.
                    has_base = location.is_empty();
                    files.archive(&name, &location).await?;
                }
                BackupMessage::Data(mut data) => {
                    self.progress
                        .backup_done
                        .fetch_add(data.len() as u64, Ordering::Relaxed);
                    while let Some(item) = tar.next(&mut data)? {
                        files.take(item).await?;
                    }
                }
                BackupMessage::Progress(_) => {}
                BackupMessage::Manifest => {
                    return Err(ConnectionError::Unexpected("a backup manifest").into());
                }
            }
        }
    }
}

/// Where the server keeps its files. Empty unless the role has the privileges of `pg_read_all_settings`.
async fn file_locations(connection: &mut Connection) -> anyhow::Result<Vec<(String, String)>> {
    let mut locations = Vec::new();
    for name in ["data_directory", "config_file", "hba_file", "ident_file"] {
        match connection.show(name).await {
            Err(error) if error.code() == Some(INSUFFICIENT_PRIVILEGE) => break,
            value => locations.push((name.to_owned(), value?)),
        }
    }
    // A compute starts with a generated file, which includes the branch's own.
    if let [(_, data), (_, config), ..] = &mut locations[..]
        && config.ends_with("/lakebed.conf")
        && is_lakebed(connection).await?
    {
        *config = format!("{data}/postgresql.conf");
    }
    Ok(locations)
}

/// The last answer: where the backup ends.
async fn backup_end(connection: &mut Connection) -> anyhow::Result<Lsn> {
    let mut end = Rows::default();
    loop {
        match connection.receive_backup().await? {
            Backend::RowDescription(columns) => end.columns = columns,
            Backend::DataRow(row) if end.rows.is_empty() => end.rows.push(row),
            Backend::CommandComplete => {}
            Backend::Ready => break,
            _ => return Err(ConnectionError::Unexpected("at the end of a base backup").into()),
        }
    }
    let lsn = end.text("recptr").and_then(|text| text.parse().ok());
    lsn.context("the server did not report the end LSN of the base backup")
}

#[cfg(test)]
mod tests {
    use lakebed_pgtest::{Cluster, free_port};
    use rustix::process::{Pid, Signal, kill_process};
    use tokio::time;

    use super::*;
    use lakebed_pgtls::connection::SILENCE;

    #[tokio::test]
    async fn a_base_backup_waits_for_its_checkpoint_longer_than_other_commands_do() {
        let (mut cluster, port) = (Cluster::init(), free_port());
        cluster.start_on(port, &["fsync=off"]);
        let checkpointer =
            cluster.sql("select pid from pg_stat_activity where backend_type = 'checkpointer'");
        let checkpointer = Pid::from_raw(checkpointer.parse().unwrap()).unwrap();
        let server = RunningServer {
            guard: None,
            source: format!("postgresql://postgres@127.0.0.1:{port}/postgres")
                .parse::<lakebed_pgwire::Target>()
                .unwrap()
                .into(),
            name: "test".to_owned(),
            slot: "test".to_owned(),
            rate_kib: None,
            config: None,
            created_slot: Arc::default(),
            progress: Arc::default(),
        };
        let mut connection = server.source.addresses()[0].open(&server.name).await.unwrap();
        kill_process(checkpointer, Signal::STOP).unwrap();
        connection
            .send_command(&format!("BASE_BACKUP ({OPTIONS})"))
            .await
            .unwrap();

        time::pause();
        let other = connection.receive_soon("a command").await;
        let mut announced = std::pin::pin!(server.announced(&mut connection));
        let early = time::timeout(30 * SILENCE, &mut announced).await;
        time::resume();
        kill_process(checkpointer, Signal::CONT).unwrap();
        assert!(matches!(other, Err(ConnectionError::Late(_))), "{other:?}");
        assert!(early.is_err(), "{early:?}");
        announced.await.unwrap();
    }
}
