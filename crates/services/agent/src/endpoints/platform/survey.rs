//! Reads from a running compute what its branch needs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lakebed_pghost::platform::{COLUMN_VERSIONS, Components, Host};
use lakebed_proto::v1::{self, EndpointMode};
use lakebed_survey::{Connections, Decision, Finding, Mode, Platform, Transition, Uses};
use lakebed_types::PgVersion;

use crate::computes::Common;
use crate::endpoints::run::Run;
use crate::endpoints::{Agent, Slot};
use crate::lock;

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(60);
/// While all agents are alike, a survey is not urgent and must not compete with a wake.
const FIRST_DELAY: Duration = Duration::from_secs(240);
const INTERVAL: Duration = Duration::from_secs(3600);
const INTERVAL_WHILE_AGENTS_DIFFER: Duration = Duration::from_secs(300);
const TOO_LONG: &str = "reading the catalogs took too long";

/// When a compute was last surveyed, and how much WAL it had flushed.
pub(super) type Mark = (Instant, Option<u64>);

async fn platform_of(run: &Run) -> anyhow::Result<Platform> {
    let (_, body) = run.process.admin_get("/v1/status", STATUS_TIMEOUT).await?;
    let mut status: serde_json::Value = serde_json::from_slice(&body)?;
    serde_json::from_value(status["platform"].take()).context("the compute does not report its platform")
}

/// What the next compute would have on this host.
async fn successor(common: &Common, run: &Run, major: u32) -> anyhow::Result<Components> {
    let (common, process, version) = (common.clone(), run.process.clone(), PgVersion::try_from(major)?);
    let probe = move || {
        let pg_bin = process.next_binaries(&common, version);
        Host::probe(&pg_bin.with_context(|| format!("Postgres {major} is not installed"))?)
    };
    Ok(tokio::task::spawn_blocking(probe).await??.components)
}

async fn uses_of(run: &Run) -> anyhow::Result<Uses> {
    let role = run.options().admin_role;
    let mut server = Connections::new(|database| run.monitor.open(&role, database));
    let uses = tokio::time::timeout(TIMEOUT, Box::pin(Uses::read(&mut server)));
    uses.await.context(TOO_LONG)
}

async fn compare(run: &Run, platform: &Platform, target: &Components) -> anyhow::Result<Finding> {
    let (record, role) = (platform.record(), run.options().admin_role);
    let transition = Transition::new(Some(&record), target);
    let survey = async {
        let mut server = Connections::new(|database| run.monitor.open(&role, database));
        let mut uses = Uses::read(&mut server).await;
        if let Some(gap) = &uses.gap {
            bail!("{gap}");
        }
        // The compute's start has judged those.
        uses.stale.clear();
        let affected = uses.affected(&mut server, &transition.to_rebuild(&uses)).await?;
        Ok(Finding::new(platform.major, transition, &uses, &affected))
    };
    tokio::time::timeout(TIMEOUT, Box::pin(survey))
        .await
        .context(TOO_LONG)?
}

/// Compares the branch with another agent's `targets`, or without any, with this host as it is now.
pub(super) async fn check(
    agent: &Agent,
    slot: &Slot,
    run: &Run,
    targets: &[v1::PlatformOfHost],
) -> anyhow::Result<Finding> {
    let platform = platform_of(run).await?;
    let target = match targets
        .iter()
        .find(|target| target.postgres_major == platform.major)
    {
        Some(target) => target.components.clone(),
        None if targets.is_empty() => successor(&agent.computes.common, run, platform.major).await?,
        None => bail!("that agent does not have Postgres {}", platform.major),
    };
    let finding = compare(run, &platform, &target).await?;
    lock(&slot.state).platform.learn(&run.endpoint(), &finding);
    Ok(finding)
}

/// The finding of an adoption, if that would change nothing. `None` also if the compute cannot be examined.
pub(super) async fn if_adopted(common: &Common, run: &Run) -> Option<Finding> {
    let platform = platform_of(run).await.ok()?;
    let host = successor(common, run, platform.major).await.ok()?;
    // The catalogs can only add reasons for a restart.
    if !platform.has_adopted(&host, &Uses::default()) {
        return None;
    }
    let (record, uses) = (platform.record(), uses_of(run).await.ok()?);
    let transition = Transition::new(Some(&record), &host);
    platform
        .has_adopted(&host, &uses)
        .then(|| Finding::new(platform.major, transition, &uses, &[]))
}

/// Keeps a compute running if a library or Postgres was replaced under it, so that its successor would refuse to start.
pub(in crate::endpoints) async fn check_successor(common: &Common, run: &Run) -> anyhow::Result<()> {
    match refusal(common, run).await? {
        Some((_, message)) => bail!("{message}"),
        None => Ok(()),
    }
}

/// Why not even an adoption could start the successor, if that is known.
pub(super) async fn unadoptable(common: &Common, run: &Run) -> Option<String> {
    let (conflicts, message) = refusal(common, run).await.ok()??;
    conflicts.contains(COLUMN_VERSIONS).then_some(message)
}

/// The components for which the successor would refuse an ordinary start, and a message about them.
async fn refusal(common: &Common, run: &Run) -> anyhow::Result<Option<(BTreeSet<String>, String)>> {
    let Ok(platform) = platform_of(run).await else {
        return Ok(None);
    };
    let mut target = successor(common, run, platform.major).await?;
    if run.endpoint().mode() != EndpointMode::Primary {
        // Only a writer needs them.
        target.remove(COLUMN_VERSIONS);
    }
    let record = platform.record();
    let transition = Transition::new(Some(&record), &target);
    if !transition.reorders() && !transition.may_lose_column_versions() {
        return Ok(None);
    }
    let mut uses = uses_of(run).await?;
    // The compute's start has judged those.
    uses.stale.clear();
    let Decision::Refuse(conflicts) = transition.decide(&uses, Mode::Refuse) else {
        return Ok(None);
    };
    // The successor reads the catalogs in single-user mode, so it may find that it has no conflict.
    if let Some(gap) = uses.gap.as_ref().filter(|_| !uses.may_use(COLUMN_VERSIONS)) {
        bail!("{gap}");
    }
    let remedy = match conflicts.contains(COLUMN_VERSIONS) {
        true => "install such a release",
        false => "run `lakebed platform adopt`",
    };
    let reasons = transition.differences(&uses, &conflicts).join("; ");
    let message = format!("{reasons}; use another agent, or {remedy}");
    Ok(Some((conflicts, message)))
}

/// Surveys the primaries that are due, one at a time.
pub(super) async fn run_due(agent: Arc<Agent>, agents_differ: bool) {
    let (delay, interval) = match agents_differ {
        true => (Duration::ZERO, INTERVAL_WHILE_AGENTS_DIFFER),
        false => (FIRST_DELAY, INTERVAL),
    };
    for (endpoint, slot) in agent.slots() {
        let Some(run) = slot
            .run()
            .filter(|run| run.endpoint().mode() == EndpointMode::Primary)
        else {
            continue;
        };
        let (flushes, last) = (run.wal_progress().0, lock(&slot.state).platform.surveyed);
        let is_recent = |(at, seen): Mark| at.elapsed() < interval || at > run.started && seen == flushes;
        if run.started.elapsed() < delay || last.is_some_and(is_recent) {
            continue;
        }
        lock(&slot.state).platform.surveyed = Some((Instant::now(), flushes));
        if let Some(Err(error)) = run
            .over
            .run_until_cancelled(check(&agent, &slot, &run, &[]))
            .await
        {
            tracing::info!(
                endpoint,
                error = format!("{error:#}"),
                "cannot find out what the branch needs of its host"
            );
        }
    }
}
