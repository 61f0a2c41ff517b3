//! Makes an ordinary server of a follower's branch, or of a promoted follower, before it admits clients.

use std::time::Duration;

use anyhow::Context as _;
use lakebed_pgcopy::sequences::IS_ATTACHED;

use crate::destination::Destination;
use crate::finding::{Finding, Severity, list};
use crate::sequences::{self, Values};
use crate::source::Source;
use crate::state::{Kind, SERVER, State};
use crate::way_back;

/// Limit on reading one database's sequences, while a client waits for the start.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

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
        way_back::drop_unused_publication(&writer).await?;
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
        let [estimated, unknown] = sequences::advance(&writer, &later, has_restarted).await?;
        for (names, severity, result) in [
            (
                estimated,
                Severity::Note,
                "continue after the values in their columns",
            ),
            (
                unknown,
                Severity::Warning,
                "belong to no column and may repeat recent values; check them with setval()",
            ),
        ] {
            if !names.is_empty() {
                let message = format!(
                    "in database {database}, the source gave no reliable value for sequences that {result}: {}",
                    list(names)
                );
                findings.push(severity.finding("sequences", message, ""));
            }
        }
    }
    state.remove().await?;
    Ok(findings)
}
