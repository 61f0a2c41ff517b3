//! Follows a source through restarts and failovers, until the branch needs a rewind or a new copy.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::bail;
use lakebed_control_client::branch::Placement;
use lakebed_control_client::{Branch, Named};
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_pghost::platform::RECORD_FILE;
use lakebed_proposer::config::{ProposerConfig, WireWal};
use lakebed_transport::Backoff;
use lakebed_types::{Lsn, Term};

use super::{Worker, steps, survey};
use crate::divergence::{Comparison, Probe, Verdict, find_fork};
use crate::follow::FollowError;
use crate::server::{WrongServer, is_lakebed};
use crate::session::{Final, Session, check_identity};
use crate::slot;
use crate::source::Address;
use crate::writer::{Candidacy, Writer};

/// The first and the longest pause between connections.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// A session that lasts this long resets the pause.
const STEADY: Duration = Duration::from_secs(5);
/// How long the hosts may take to show that a shutdown was part of a switchover.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(250);
/// A search for a fork makes the server read WAL in dozens of places.
const SEARCH_PAUSE: Duration = Duration::from_secs(10);
const PAGESERVER_TIMEOUT: Duration = Duration::from_secs(60);
const LEASE_MS: u64 = 10_000;
const REFRESH: &str = "The branch is intact; `lakebed follow refresh` takes a new copy";

/// How a connection ended, other than by a passing failure.
enum Ending {
    Stopped(Lsn),
    Forked(Lsn),
    /// The server has another history, but the right one may return.
    Unexplained(String),
    Broken(String),
}

/// Fails once its term is lost. The agent then starts another worker, unless the epoch has ended.
pub(super) async fn run(worker: &Worker, writer: &mut Option<Writer>) -> anyhow::Result<()> {
    let (branch, progress) = (worker.branch()?, &worker.progress);
    progress
        .consistent
        .store(worker.branch_info()?.consistent_lsn, Ordering::Relaxed);
    // By ID, because a refresh moves the name.
    let named = Named {
        controllers: worker.job.controllers.clone(),
        tenant: branch.tenant.to_string(),
        name: branch.timeline.to_string(),
    };
    let config = ProposerConfig {
        lease_ms: LEASE_MS,
        heartbeat_ms: 250,
        wire_wal: WireWal::default(),
        spare_safekeeper: true,
    };
    // This comes first, so that the previous feed is fenced and releases the slot.
    let writer =
        writer.insert(Writer::elect(&named, &branch, config, Candidacy::Epoch(worker.feed.epoch)).await?);
    let is_just_rewound = !worker.feed.ancestors.is_empty() && writer.end() == branch.start;
    let had_primary =
        (worker.feed.demoted_lsn != 0 || is_just_rewound) && forget_platform(&branch, writer).await?;
    let ancestors = worker
        .feed
        .ancestors
        .iter()
        .map_while(|info| Branch::from_wire(info).ok());
    let mut lineage: Vec<_> = [branch].into_iter().chain(ancestors).collect();
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    loop {
        progress.positions(Lsn::INVALID, writer.flush().await?);
        writer.check()?;
        lineage[0].safekeepers = writer.safekeepers();
        let began = Instant::now();
        match connection(worker, &lineage, writer, had_primary).await {
            Ok(Ending::Stopped(end)) => {
                progress.trouble("the source has shut down".to_owned());
                if !has_successor(worker).await {
                    worker.status.send_modify(|status| status.stopped_lsn = end.0);
                }
            }
            Ok(Ending::Forked(fork)) => {
                tracing::warn!(%fork, end = %writer.end(), "rewinding to the last WAL that the source has too");
                worker.report(|report| report.fork_lsn = fork.0);
                return Ok(());
            }
            Ok(Ending::Unexplained(reason)) => {
                progress.trouble(format!("{reason}. {REFRESH}"));
                tokio::time::sleep(SEARCH_PAUSE).await;
            }
            Ok(Ending::Broken(reason)) => {
                let left = steps::drop_slots(worker).await.into_iter();
                let left: String = left
                    .map(|finding| format!(". Also, {}", finding.message))
                    .collect();
                worker.report(|report| report.broken = format!("{reason}. {REFRESH}{left}"));
                return Ok(());
            }
            Err(error) => {
                let error = format!("{error:#}");
                if progress.condition().1.as_ref() != Some(&error) {
                    tracing::warn!(error, "replication interrupted; retrying");
                }
                progress.trouble(error);
            }
        }
        if began.elapsed() > STEADY {
            backoff.reset();
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// A former primary's record says nothing about the source's WAL. Without it, each start checks the versions in the catalogs.
/// Returns whether a primary has run on this very timeline.
async fn forget_platform(branch: &Branch, writer: &Writer) -> anyhow::Result<bool> {
    let (_fixed, shards) = tokio::sync::watch::channel(branch.shards.clone());
    let placement = Placement {
        shards,
        stale: Default::default(),
    };
    let catalogue = CatalogueClient::new(branch, writer.end(), &placement);
    let remove = async {
        // A first term would make the feed count as a compute, which prevents changes of the configuration.
        let has_term = catalogue.configuration(false).await?.term != 0;
        let term = if has_term { writer.term } else { Term(0) };
        catalogue
            .put_file(term, RECORD_FILE, None)
            .await
            .map(|()| has_term)
    };
    match tokio::time::timeout(PAGESERVER_TIMEOUT, remove).await {
        Ok(Ok(has_term)) => Ok(has_term),
        Ok(Err(status)) => bail!("cannot remove {RECORD_FILE}: {}", status.message()),
        Err(_) => bail!("cannot remove {RECORD_FILE}: the pageserver or object storage did not respond"),
    }
}

/// Whether another host is a primary already.
async fn has_successor(worker: &Worker) -> bool {
    let addresses = worker.source.addresses();
    let is_primary = async |address: &Address| {
        let connected = tokio::time::timeout(SUCCESSOR_TIMEOUT, address.connect(&worker.name)).await;
        matches!(connected, Ok(Ok((_, server))) if !server.is_standby)
    };
    addresses.len() > 1
        && futures::future::join_all(addresses.iter().map(is_primary))
            .await
            .contains(&true)
}

async fn connection(
    worker: &Worker,
    lineage: &[Branch],
    writer: &mut Writer,
    had_primary: bool,
) -> anyhow::Result<Ending> {
    let (mut connection, server, address) = worker.source.primary(&worker.name).await?;
    worker.status.send_modify(|status| status.stopped_lsn = 0);
    if let Err(error) = check_identity(&server, &lineage[0]) {
        return Ok(Ending::Broken(error.to_string()));
    }
    let source_is_lakebed = is_lakebed(&mut connection).await?;
    worker
        .status
        .send_modify(|status| status.source_is_lakebed = source_is_lakebed);
    let slot = &worker.options.slot;
    if survey::retention(worker, &mut connection, &server, &address)
        .await?
        .is_none()
    {
        // The source may still have the WAL of an invalidated slot.
        slot::remove(&mut connection, slot).await?;
    }
    let mut session = Session {
        connection,
        name: &worker.name,
        slot,
        guard: Some((&worker.guard, &address)),
        lineage,
        progress: &worker.progress,
    };
    let follow = async {
        if !had_primary {
            return session.run(writer).await.map(Ending::Stopped);
        }
        // Even without a fork, only a new timeline leaves the former primary's slots behind.
        let end = writer.flush().await?;
        session.verify(end).await?;
        session.create_slot().await?;
        Ok(Ending::Forked(end))
    };
    let error = tokio::select! {
        result = follow => match result {
            Ok(ending) => return Ok(ending),
            Err(error) => error,
        },
        newer = survey::until_replaced(worker, &server) => bail!("{} was promoted", newer.target),
        never = survey::note_promotion(worker) => match never {},
    };
    drop(session);
    Ok(Ending::Broken(match error.downcast_ref() {
        Some(Final::SetBack { .. } | Final::Follow(FollowError::Diverged(_))) => {
            return locate_fork(worker, &address, lineage, writer.flush().await?).await;
        }
        Some(Final::Removed(from)) => format!(
            "the source has removed the WAL after {from}: the slot was missing, or exceeded max_slot_wal_keep_size"
        ),
        Some(Final::PromotedInBackup(at)) => {
            format!("the source was promoted at {at}, before the end of the copy")
        }
        Some(Final::UnusableSlot { reason, .. }) => {
            slot::remove(&mut address.open(&worker.name).await?, slot).await?;
            bail!("the replication slot {slot} was invalidated: {reason}");
        }
        Some(Final::Follow(invalid)) => invalid.to_string(),
        _ if error.is::<WrongServer>() => error.to_string(),
        _ => return Err(error),
    }))
}

async fn locate_fork(
    worker: &Worker,
    address: &Address,
    lineage: &[Branch],
    end: Lsn,
) -> anyhow::Result<Ending> {
    let (mut connection, server) = address.connect(&worker.name).await?;
    check_identity(&server, &lineage[0])?;
    let history = server.history(&mut connection).await?;
    let mut wal = Comparison {
        lineage,
        connection: &mut connection,
        server,
        history: &history,
    };
    // Another server may have taken the address.
    if server.is_standby || wal.probe(end).await?.1 == Verdict::Same {
        bail!("the source changed while its WAL was compared");
    }
    let oldest = lineage.iter().map(|branch| branch.start).fold(end, Lsn::min);
    let promotions = history.promotions();
    let is_explained = |fork: Lsn| worker.feed.demoted_lsn != 0 || promotions.iter().any(|at| *at >= fork);
    let fork = match is_explained(oldest) {
        true => find_fork(&mut wal, oldest, end, &promotions).await?,
        false => None,
    };
    let copies = worker.feed.branch.iter().chain(&worker.feed.ancestors);
    let consistent = Lsn(copies.map(|info| info.consistent_lsn).max().unwrap_or_default());
    match fork {
        // Following a former primary would abandon its successor's commits.
        _ if !is_explained(fork.unwrap_or(oldest)) => {
            slot::remove(&mut connection, &worker.options.slot).await?;
            Ok(Ending::Unexplained(format!(
                "{} lacks WAL that the branch has, and was not promoted: it is a former primary, or was restored",
                address.target
            )))
        }
        Some(fork) if fork >= consistent => {
            worker.guard.create(address, &worker.options.slot).await?;
            Ok(Ending::Forked(fork))
        }
        _ => Ok(Ending::Broken(format!(
            "the source's history leaves the branch's before {end}, at a point that one of them no longer has"
        ))),
    }
}
