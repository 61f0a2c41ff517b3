//! The stages of a replica's start.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::Context;
use futures::future::BoxFuture;
use lakebed_fs::log_files;
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_page_client::history_lease::HistoryLease;
use lakebed_page_client::key_watch::KeyWatch;
use lakebed_page_client::pages::PageClient;
use lakebed_proposer::follower::Follower;
use lakebed_shim_abi::region::Life;
use lakebed_types::{Lsn, Term};
use lakebed_wal::clean_stop::MARKER_FILE;
use lakebed_wal::control::ControlFile;
use lakebed_wal::page::WalFormat;
use lakebed_wal::prologue::{InProgress, prologue};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::in_progress::Search;
use super::members::Members;
use super::progress::Progress;
use super::source::Source;
use super::walsender::WalSender;
use super::{Position, Replica, ReplicaStatus, configuration};
use crate::config::ComputeConfig;
use crate::configuration::isolation::Isolation;
use crate::configuration::settings::Settings;
use crate::feedback::Relay;
use crate::feedback::reporter::{Received, Reporter};
use crate::files::{Files, server};
use crate::lifecycle::data_dir::{self, Owner, give, write_file};
use crate::lifecycle::directory::Directory;
use crate::lifecycle::postgres::Postgres;
use crate::local_cache::{Evictor, LocalCache, PageWriter};
use crate::old_wal::OldWal;
use crate::prewarm::Prewarm;
use crate::sidecar::{FENCED_PATIENCE, ready};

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
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    let mut directory = Directory::take(&config, &branch).await?;
    let (data, owner) = (config.data_dir(), directory.owner);
    let memory = directory.begin()?;
    let region = memory.region();
    region.control().replica.store(true, Ordering::SeqCst);

    let (follower, placement, safekeepers) = Follower::new(named, &branch);
    let follower = tokio::spawn(follower.read_only().run(stop.clone()));
    let members = Members::new(&branch, safekeepers.told());
    let key = KeyWatch::new(&branch, &placement);
    let history = HistoryLease::take(&branch, (Term(0), lsn), &config, &placement, &stop).await?;
    let catalogue = CatalogueClient::new(&branch, lsn, &placement);
    let pages = PageClient::start(&branch, lsn, &placement, &stop).context("the branch has no shards")?;
    let on_demand = catalogue.receive_basebackup(Term(0), previous, |chunks| directory.receive(chunks));
    let on_demand = on_demand.await?;
    let after_clean_stop = fs::remove_file(data.join(MARKER_FILE)).is_ok();
    let control = fs::read(data.join(CONTROL_FILE)).context("reading pg_control")?;
    let mut control = ControlFile::decode(&control)?;
    let search = Search {
        members: &members,
        commits: &commits,
        pages: &pages,
        data: &data,
        lsn,
        next_xid: control.checkpoint().next_xid as u32,
    };
    // At a fixed LSN open transactions never commit, so they may look aborted.
    let in_progress = if follows {
        search.run(after_clean_stop).await?
    } else {
        InProgress::default()
    };
    prepare_recovery(
        &data,
        owner,
        branch.format(),
        (previous, lsn),
        &mut control,
        &in_progress,
    )
    .context("preparing the data directory for recovery")?;
    let mut settings = Settings::new(&config, branch.version, Isolation::default())?;
    configuration::pin_recovery(&mut settings, &config, branch.version, follows);
    let limits = configuration::pin_limits(&mut settings, control.standby_limits(), in_progress.xids.len());

    let files = Arc::new(Files::new(
        (data.clone(), on_demand, config.has_cache_limit()),
        owner,
        Term(0),
        region,
        pages,
        catalogue.clone(),
        OldWal::new(branch.clone(), safekeepers.told(), owner),
    ));
    let listen = |socket: &Path| {
        server::bind(socket, owner).with_context(|| format!("listening on {}", socket.display()))
    };
    let connected = Arc::new(Notify::new());
    tokio::spawn(server::serve(
        listen(&config.shim_socket())?,
        files.clone(),
        connected.clone(),
        stop.clone(),
    ));
    let (report, progress) = watch::channel(Progress::new(lsn, Instant::now()));
    let feedback = Arc::new(Received::default());
    if follows && settings.is_on("hot_standby_feedback") {
        // The walreceiver's first feedback may take `wal_receiver_status_interval`.
        let xmin = first_xmin(control.checkpoint().next_xid, &in_progress);
        feedback.xmin.store(xmin, Ordering::Relaxed);
    }
    let mut reporter = Reporter::new(Relay::new(&branch, &placement), feedback.clone());
    let walsender = WalSender {
        source: Source {
            members: Members::new(&branch, safekeepers.told()),
            progress: report,
            commits: watch::Sender::new(commits),
        },
        limits,
        window_bytes: config.local_wal_bytes as u64,
        feedback,
    };
    let walsender = if follows {
        let listener = listen(&configuration::wal_socket(&config))?;
        Some(
            walsender
                .start(listener, stop.clone())
                .context("starting the WAL sender")?,
        )
    } else {
        None
    };

    let postgres = Postgres::spawn(&config, &settings, memory.path(), owner).await?;
    let started = ready(&postgres, &config, &connected).await;
    if let Err(error) = started.and(guard_directory(&data, owner).context("marking the data directory")) {
        region.set_life(Life::Stopped);
        postgres.stop_now(FENCED_PATIENCE).await;
        return Err(error);
    }
    // Every process of this Postgres has inherited the mapping by now.
    memory.unlink();
    reporter.establish(progress.clone()).await;
    let feedback_problem = reporter.problem.clone();
    let reporter = tokio::spawn(reporter.run(stop.clone()));
    let boot = began.elapsed();
    let (open_xids, locks) = (in_progress.xids.len(), in_progress.locks.len());
    tracing::info!(branch = branch.name, start = %lsn, follows, open_xids, locks, ?boot, "the replica accepts connections");

    tokio::spawn(log_files::bound(config.dir.clone(), stop.clone()));
    if follows {
        let follow = configuration::follow(catalogue, data, owner, postgres.clone());
        tokio::spawn(stop.clone().run_until_cancelled_owned(follow));
    }
    let local_cache = Arc::new(LocalCache::new(&config));
    let prewarm = Prewarm::start(&config, branch.version, (region, &files, &local_cache), &stop);
    if config.has_cache_limit() {
        let evictor = Evictor {
            cache: local_cache.clone(),
            files: files.clone(),
            region,
            history: history.clone(),
            writer: PageWriter::Replay(progress.clone()),
        };
        tokio::spawn(evictor.run(stop));
    }
    let pid = postgres.pid();
    Ok(Replica {
        postgres,
        memory,
        walsender,
        follower,
        reporter,
        key,
        status: ReplicaStatus {
            branch,
            config,
            follows,
            start: lsn,
            progress,
            history,
            region,
            files,
            local_cache,
            prewarm,
            settings,
            feedback_problem,
            pid,
            boot,
        },
        stop: guard,
        _directory: directory,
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

/// Turns the base backup of a primary into that of a standby whose last record is `(previous, lsn)`.
fn prepare_recovery(
    data: &Path,
    owner: Owner,
    format: WalFormat,
    (previous, lsn): (Lsn, Lsn),
    control: &mut ControlFile,
    in_progress: &InProgress,
) -> anyhow::Result<()> {
    let prologue = prologue(format, (previous, lsn), control.checkpoint(), in_progress);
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
