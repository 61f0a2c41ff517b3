//! The steps of a follower's operations that need the source or the branch's WAL.

use anyhow::{Context, bail};
use futures::future::join_all;
use lakebed_proto::v1::follower_finding::Severity;
use lakebed_proto::v1::{self, FeedStep};
use lakebed_types::Lsn;
use lakebed_wal::clean_stop::{CleanStop, NOOP};
use lakebed_wal::stream::WalDecoder;

use super::Worker;
use crate::branch_wal::Reader;
use crate::checkpoint::{CHECKPOINT_SHUTDOWN, xlog_type};
use crate::checks;
use crate::session::check_identity;
use crate::slot;
use crate::source::Address;

/// How much WAL is searched at a time.
const SCAN_BYTES: u64 = 4 << 20;

pub(super) async fn run(
    worker: &Worker,
    request: &v1::FeedStepRequest,
) -> anyhow::Result<v1::FeedStepResponse> {
    let mut response = v1::FeedStepResponse::default();
    match request.step() {
        FeedStep::Check if worker.feed.branch.is_none() => response = check(worker).await,
        FeedStep::Check => check_new_source(worker).await?,
        FeedStep::CheckPromotion => {
            response.findings = promotion_findings(worker).await?;
            // A primary has responded, so no LSN can be its last.
            response
                .findings
                .extend((request.lsn != 0).then(|| {
                    v1::FollowerFinding {
                        severity: Severity::Error.into(),
                        check: "end".to_owned(),
                        message: "the source still accepts writes, and --lsn is only for a demoted branch"
                            .to_owned(),
                        fix: "run `lakebed follow demote` in its region; for any other server, omit --lsn"
                            .to_owned(),
                    }
                }));
        }
        // The agent only needs to know whether the source is a primary already.
        FeedStep::HandOver => response.lsn = worker.source.primary(&worker.name).await?.1.flush.0,
        FeedStep::FindEnd => response.lsn = last_sent(worker, Lsn(request.lsn)).await?.0,
        FeedStep::CleanUp => response.findings = drop_slots(worker).await,
        step => bail!("{step:?} is not a step of a worker"),
    }
    Ok(response)
}

async fn check(worker: &Worker) -> v1::FeedStepResponse {
    let host = checks::Host {
        pg_bin: worker.job.installations.iter().map(Into::into).collect(),
        owner: worker.job.uid.zip(worker.job.gid),
    };
    checks::source(&worker.source, &worker.feed, &host).await
}

/// Fails if the source has no primary.
pub(super) async fn promotion_findings(worker: &Worker) -> anyhow::Result<Vec<v1::FollowerFinding>> {
    worker.source.primary(&worker.name).await?;
    Ok(checks::promotion(&worker.source, &worker.feed, &worker.job.controllers).await)
}

/// One host must be of the branch's cluster. It may be a standby.
async fn check_new_source(worker: &Worker) -> anyhow::Result<()> {
    let branch = worker.branch()?;
    let check = async |address: &Address| {
        let refusal = match address.connect(&worker.name).await {
            Ok((_, server)) => return check_identity(&server, &branch),
            Err(refusal) => refusal,
        };
        // Another region's replica sends no WAL until its promotion.
        let database = address.target.options.database.as_deref().unwrap_or("postgres");
        let Ok(mut session) = address.open_sql(&worker.name, database).await else {
            return Err(refusal);
        };
        let query = "select system_identifier from pg_catalog.pg_control_system() where pg_catalog.pg_is_in_recovery()";
        match session.query(query).await?.text("system_identifier") {
            Some(found) if found.parse() == Ok(branch.system_id.cast_signed()) => Ok(()),
            Some(_) => bail!(
                "{} is another cluster than the branch was copied from",
                address.target
            ),
            None => Err(refusal),
        }
    };
    let results = join_all(worker.source.addresses().iter().map(check)).await;
    results
        .into_iter()
        .reduce(Result::or)
        .context("the source has no host")?
}

/// Drops the slot on every host. A failure is an error, unless the slot is gone from a primary.
pub(super) async fn drop_slots(worker: &Worker) -> Vec<v1::FollowerFinding> {
    let name = &worker.options.slot;
    let remove = async |address: &Address| {
        let (mut connection, server) = address.connect(&worker.name).await?;
        // Every way back has the same slot name, so that of another cluster is not ours.
        if worker.feed.demoted_lsn != 0
            && worker
                .branch()
                .is_ok_and(|branch| branch.system_id != server.format.system_identifier)
        {
            return Ok(server);
        }
        slot::remove_finally(&mut connection, name)
            .await
            .with_context(|| address.target.to_string())?;
        anyhow::Ok(server)
    };
    let results = join_all(worker.source.addresses().iter().map(remove)).await;
    let severity = match results.iter().flatten().any(|server| !server.is_standby) {
        true => Severity::Warning,
        false => Severity::Error,
    };
    let finding = |error: anyhow::Error| v1::FollowerFinding {
        severity: severity.into(),
        check: "slot".to_owned(),
        message: format!("the slot {name} may still retain WAL on {error:#}"),
        fix: format!("SELECT pg_drop_replication_slot('{name}');"),
    };
    results.into_iter().filter_map(Result::err).map(finding).collect()
}

/// The end of the shutdown checkpoint if the branch ends with a clean stop, whose records no walsender lives to send.
/// Otherwise it is `head`.
async fn last_sent(worker: &Worker, head: Lsn) -> anyhow::Result<Lsn> {
    let lineage = [worker.branch()?];
    let Some(mut reader) = Reader::open(&lineage, head).await? else {
        return Ok(head);
    };
    let (mut to, start) = (head, reader.branch.start);
    while to > start {
        let (_, from) = reader
            .record(Lsn(to.0.saturating_sub(SCAN_BYTES)).max(start))
            .await?;
        let mut decoder = WalDecoder::new(reader.branch.format(), from, Lsn::INVALID);
        decoder.feed(&reader.read(from, to).await?);
        let (mut checkpoint, mut is_clean) = (None, to < head);
        while let Some(record) = decoder.next_raw()? {
            match xlog_type(&record) {
                Some(CHECKPOINT_SHUTDOWN) => checkpoint = Some(record.end),
                Some(NOOP) if record.end == head => {
                    is_clean = CleanStop::decode(&record.decode()?.main_data).is_ok()
                }
                _ => {}
            }
        }
        match checkpoint {
            _ if !is_clean => break,
            Some(end) => return Ok(end),
            None => to = from,
        }
    }
    Ok(head)
}
