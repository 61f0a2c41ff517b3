//! Makes an ordinary server of a follower's branch, or of a promoted follower, before it admits clients.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use lakebed_pgcopy::sequences::IS_ATTACHED;

use crate::destination::Destination;
use crate::finding::{Finding, Severity, list};
use crate::sequences::{self, Doubt, Trust, Values};
use crate::source::Source;
use crate::state::{Kind, SERVER, State};
use crate::way_back;

/// Limit on reading one database's sequences, while a client waits for the start.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);
/// No precautionary search of a sequence's columns starts later than this.
const SEARCH_TIME: Duration = Duration::from_secs(10);

/// The ID of the follower to which a server is still attached.
///
/// # Errors
/// The server cannot be queried.
pub async fn followed(destination: &Destination) -> anyhow::Result<Option<u64>> {
    let state = State::open(destination).await?;
    if !state.0.is_true(IS_ATTACHED).await? {
        return Ok(None);
    }
    let [_, id] = state
        .get(Kind::Follower, SERVER)
        .await?
        .pop()
        .context("lakebed.follow_state names no follower")?;
    Ok(Some(id.parse()?))
}

/// Removes the subscriptions without touching the source, and makes the sequences usable.
///
/// # Errors
/// The server remains attached, and the call can be repeated.
pub async fn detach(destination: &Destination, mut source: Option<&Source>) -> anyhow::Result<Vec<Finding>> {
    let (state, mut findings) = (State::open(destination).await?, Vec::new());
    let existing = state
        .0
        .texts("select datname from pg_database where datallowconn")
        .await?;
    let mut trust = Trust::CheckUntil(Instant::now() + SEARCH_TIME);
    if let Some([_, marker]) = state.get(Kind::Proof, SERVER).await?.pop() {
        match state.has_commits_after(&marker).await? {
            // The evidence goes with the subscriptions, and this call may be repeated.
            true => state.set(Kind::Proof, SERVER, &[]).await?,
            false => trust = Trust::Full,
        }
    }
    for [database, _] in state.get(Kind::Slot, SERVER).await? {
        if !existing.contains(&database) {
            continue;
        }
        let writer = destination.open(&database).await?;
        let subscriptions = "select format(statement, subname) from pg_subscription join pg_database d on d.oid = subdbid,
                unnest(array['alter subscription %I disable', 'alter subscription %I set (slot_name = none)', 'drop subscription %I'])
                    with ordinality s(statement, step)
            where datname = current_database() and starts_with(subname, 'lakebed_follow_') order by step";
        writer.execute_each(subscriptions).await?;
        crate::stand_ins::remove(&writer, &state.get(Kind::StandIn, &database).await?).await?;
        way_back::open(&writer).await?;
        let (mut later, mut restarts) = (Values::new(), String::new());
        if let Some(reachable) = source {
            let read = async {
                let reader = reachable.open(&database).await?;
                anyhow::Ok((
                    sequences::read(&reader).await?,
                    sequences::restarts(&reader).await?.0,
                ))
            };
            match tokio::time::timeout(SOURCE_TIMEOUT, read).await {
                Ok(read) => (later, restarts) = read.unwrap_or_default(),
                Err(_) => source = None,
            }
        }
        let applied = state.get(Kind::Restarts, &database).await?;
        let has_restarted = !applied.iter().any(|[_, digest]| *digest == restarts);
        let trust = if has_restarted && trust != Trust::Full {
            Trust::None
        } else {
            trust
        };
        for (doubt, names) in sequences::advance(&writer, &later, trust).await? {
            let (severity, text) = describe(doubt);
            let message = format!("in database {database}, {text}: {}", list(names));
            findings.push(severity.finding("sequences", message, ""));
        }
    }
    state.remove().await?;
    Ok(findings)
}

fn describe(doubt: Doubt) -> (Severity, &'static str) {
    match doubt {
        Doubt::Estimated => (
            Severity::Note,
            "the source gave no reliable value for sequences that continue after the values in their columns",
        ),
        Doubt::Unknown => (
            Severity::Warning,
            "the source gave no reliable value for sequences that belong to no column and may repeat recent values; check them with setval()",
        ),
        Doubt::Behind => (
            Severity::Warning,
            "these sequences stay behind values in their columns that are near the end of their range; check them with setval()",
        ),
        Doubt::Unchecked => (
            Severity::Note,
            "these sequences may repeat values if the source has moved them back, and searching their columns would delay the start",
        ),
    }
}
