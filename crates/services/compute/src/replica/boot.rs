//! The stages of a replica's start. Those that a primary shares are methods of [`Instance`].

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::Context;
use futures::future::BoxFuture;
use lakebed_pghost::platform::Record;
use lakebed_proposer::follower::Follower;
use lakebed_types::Term;
use lakebed_wal::clean_stop::MARKER_FILE;
use lakebed_wal::control::ControlFile;
use lakebed_wal::prologue::{InProgress, prologue};
use tokio::sync::watch;

use super::in_progress::Search;
use super::members::Members;
use super::progress::Progress;
use super::source::Source;
use super::walsender::WalSender;
use super::{Position, Replica, ReplicaStatus, configuration};
use crate::config::ComputeConfig;
use crate::configuration::isolation::Isolation;
use crate::configuration::rollback::Started;
use crate::configuration::settings::Settings;
use crate::extension_files::ExtensionFiles;
use crate::feedback::Relay;
use crate::feedback::reporter::{Received, Reporter};
use crate::lifecycle::clean_stop::StartKind;
use crate::lifecycle::data_dir::{self, Owner, give, write_file};
use crate::lifecycle::directory::Directory;
use crate::lifecycle::instance::{BootPoint, Instance};
use crate::lifecycle::running::Running;
use crate::lifecycle::server_log::ServerLog;
use crate::local_cache::PageWriter;
use crate::old_wal::OldWal;
use crate::platform::replica::Guard;

const CONTROL_FILE: &str = "global/pg_control";

impl Replica {
    /// Starts a replica at a position.
    ///
    /// # Errors
    /// The directory is in use, the position is no longer retained, the tier does not respond, or Postgres does not start.
    pub fn start(config: ComputeConfig, position: Position) -> BoxFuture<'static, anyhow::Result<Replica>> {
        // Boxed here, so that it is compiled with this crate's optimisation level and not with the caller's.
        Box::pin(boot(config, position))
    }
}

async fn boot(config: ComputeConfig, position: Position) -> anyhow::Result<Replica> {
    let Position {
        branch,
        named,
        follows,
        lsn,
        previous,
        commits,
        began,
    } = position;
    let directory = Directory::take(&config, &branch).await?;
    let (follower, placement, safekeepers) = Follower::new(named, &branch);
    let instance = Instance::new(config.clone(), branch.clone(), placement, directory)?;
    instance.region().control().replica.store(true, Ordering::SeqCst);
    let follower = tokio::spawn(follower.read_only().run(instance.stop.clone()));
    let (data, owner, term) = (config.data_dir(), instance.owner(), Term(0));
    let at = BootPoint { term, lsn, previous };
    let history = instance.lease_history(at).await?;

    let backup = instance.base_backup(at, history).await?;
    crate::extension_files::inherited::screen(&instance, None).await?;
    let record = Record::take(&data)?;
    anyhow::ensure!(
        crate::platform::upgraded::take(&data)?.is_none(),
        "at this point, the branch has yet to rebuild its indexes after a major upgrade; start its primary, or use a later point"
    );
    let guard = Guard::new(&instance, record.as_ref(), follows);
    let after_clean_stop = fs::remove_file(data.join(MARKER_FILE)).is_ok();
    let control = fs::read(data.join(CONTROL_FILE)).context("reading pg_control")?;
    let mut control = ControlFile::decode(&control)?;
    let search = Search {
        members: &Members::new(&branch, safekeepers.told()),
        commits: &commits,
        pages: &backup.pages,
        data: &data,
        lsn,
        next_xid: control.checkpoint().next_xid as u32,
    };
    // At a fixed LSN open transactions never commit, so they may look aborted.
    let in_progress = match follows {
        true => search.run(after_clean_stop).await?,
        false => InProgress::default(),
    };
    prepare_recovery(&instance, at, &mut control, &in_progress)
        .context("preparing the data directory for recovery")?;
    let started = Started::prepare(&data, owner, None)?;
    let mut settings = Settings::new(&config, branch.version, Isolation::default())?;
    let stored = backup.catalogue.configuration(false).await;
    let stored = stored.context("cannot determine whether the branch is isolated")?;
    // An earlier state of an active branch is as far behind other systems as a restored one.
    if !follows || Isolation::of(&branch, &stored).isolated {
        settings.isolate_workers();
    }
    configuration::pin_recovery(&mut settings, &config, branch.version, follows);
    let limits = configuration::pin_limits(&mut settings, &control, in_progress.xids.len());
    let log = ServerLog::prepare(&instance, &mut settings)?;
    let extension_files = ExtensionFiles::restore(&instance, log, None, false)?;
    let catalogue = backup.catalogue.clone();
    let old_wal = OldWal::new(branch.clone(), safekeepers.told(), owner);
    let storage = instance.serve_files(backup, old_wal, StartKind::default(), None)?;

    let (report, progress) = watch::channel(Progress::new(lsn, Instant::now()));
    let feedback = Arc::new(Received::default());
    if follows && settings.is_on("hot_standby_feedback") {
        // The walreceiver's first feedback may take `wal_receiver_status_interval`.
        let xmin = first_xmin(control.checkpoint().next_xid, &in_progress);
        feedback.xmin.store(xmin, Ordering::Relaxed);
    }
    let mut reporter = Reporter::new(Relay::new(&branch, &instance.placement), feedback.clone());
    let sender = WalSender {
        source: Source {
            members: Members::new(&branch, safekeepers.told()),
            progress: report,
            commits: watch::Sender::new(commits),
        },
        limits,
        guard,
        window_bytes: config.local_wal_bytes as u64,
        feedback,
    };
    let walsender = match follows {
        true => Some(sender.start(&instance)?),
        false => None,
    };

    let postgres = instance.spawn_postgres(&settings).await?;
    let checked = async {
        instance.wait_ready(&postgres, guard_directory).await?;
        guard
            .check(&instance, record.as_ref(), !in_progress.locks.is_empty())
            .await
    };
    let (platform, platform_notices) = match checked.await {
        Ok(checked) => checked,
        Err(error) => {
            instance.abort(&postgres).await;
            return Err(error);
        }
    };
    reporter.establish(progress.clone()).await;
    let boot = began.elapsed();
    let (open_xids, locks) = (in_progress.xids.len(), in_progress.locks.len());
    tracing::info!(branch = branch.name, start = %lsn, follows, open_xids, locks, ?boot, "the replica accepts connections");

    if follows {
        instance.spawn(configuration::follow(catalogue, data, owner, postgres.clone()));
    }
    instance.spawn(extension_files.clone().follow());
    let running = Running {
        prewarm: instance.start_maintenance(&storage, PageWriter::Replay(progress.clone())),
        feedback_problem: reporter.problem.clone(),
        branch,
        config,
        postgres,
        storage,
        settings,
        extension_files,
        platform,
        platform_notices,
        boot,
    };
    Ok(Replica {
        walsender,
        follower,
        reporter: tokio::spawn(reporter.run(instance.stop.clone())),
        status: ReplicaStatus {
            running,
            follows,
            start_notice: started.notice.clone(),
            start: lsn,
            progress,
        },
        started,
        instance,
    })
}

/// The xmin of a snapshot at the boot LSN, with its epoch.
fn first_xmin(next_xid: u64, in_progress: &InProgress) -> u64 {
    let age = in_progress
        .xids
        .first()
        .map_or(0, |oldest| (next_xid as u32).wrapping_sub(*oldest));
    next_xid.saturating_sub(age.into())
}

/// Turns the base backup of a primary into that of a standby that has replayed up to the boot point.
fn prepare_recovery(
    instance: &Instance,
    BootPoint { previous, lsn, .. }: BootPoint,
    control: &mut ControlFile,
    in_progress: &InProgress,
) -> anyhow::Result<()> {
    let (data, owner) = (instance.config.data_dir(), instance.owner());
    let format = instance.branch.format();
    let prologue = prologue(format, (previous, lsn), control.whole_checkpoint(), in_progress);
    let prologue = prologue
        .with_context(|| format!("the boot records do not fit before the record from {previous} to {lsn}"))?;
    // The primary's boot checkpoint occupies the place of real WAL, and its slots belong to its own consumers.
    for directory in ["pg_wal", "pg_replslot"] {
        fs::remove_dir_all(data.join(directory))?;
    }
    for directory in ["pg_wal/archive_status", "pg_replslot"] {
        data_dir::make_directories(&data.join(directory), owner)?;
    }
    let size = u64::from(format.segment_bytes);
    for (begin, bytes) in &prologue.pieces {
        let (mut at, mut rest) = (begin.0, &bytes[..]);
        while !rest.is_empty() {
            let (piece, later) = rest.split_at(rest.len().min((size - at % size) as usize));
            let path = data.join("pg_wal").join(format.segment_file_name(at / size));
            let file = File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(&path)?;
            file.set_len(size)?;
            // The rest of a segment after a switch stays a hole.
            let used = piece
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            file.write_all_at(&piece[..used], at % size)?;
            give(&path, owner)?;
            (at, rest) = (at + piece.len() as u64, later);
        }
    }
    control.recover_from(&prologue.checkpoint, lsn);
    write_file(&data.join(CONTROL_FILE), &control.encode(), 0o600, owner)?;
    write_file(&data.join("standby.signal"), b"", 0o600, owner)?;
    Ok(())
}

/// To be called once Postgres runs, because it reads or deletes these files during its start.
fn guard_directory(data: &Path, owner: Owner) -> std::io::Result<()> {
    data_dir::mark_as_cache(data, owner)?;
    // The shim hides this file in any case. A dangling link also makes `pg_ctl promote` fail instead of waiting.
    match std::os::unix::fs::symlink(
        "a Lakebed replica cannot be promoted/promote",
        data.join("promote"),
    ) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    }
}
