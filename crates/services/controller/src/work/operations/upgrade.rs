//! The actions of a major-version upgrade and of a switch.

use std::time::Duration;

use lakebed_controller_core::inheritance::primary_of;
use lakebed_controller_core::operations::Report;
use lakebed_placement::Name;
use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::operation::{Kind, Operation, Primary, Upgrade};
use lakebed_placement::records::BranchRef;
use lakebed_proto::metadata::NO_REINDEX;
use lakebed_proto::reason::Reason;
use lakebed_proto::v1;
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::upgrade_event::Event;
use lakebed_proto::v1::upgrade_steps_client::UpgradeStepsClient;
use lakebed_types::TimelineId;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::journal::Journal;
use super::{backup_name, computes, isolation};
use crate::base::branch_point::{At, BranchPoint};
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::{AgentCalls, Result, wire};
use crate::work::endpoints::assign_to;
use crate::work::tokens::reader_token;
use crate::work::{BranchPoints, Log, Views};

/// An import that its switch has neither used nor deleted expires after this long.
const PENDING_TTL_SECONDS: u64 = 600;

async fn connect(address: &str) -> Result<UpgradeStepsClient<Channel>> {
    lakebed_transport::connect(address)
        .await
        .map(UpgradeStepsClient::new)
        .map_err(|error| {
            Status::unavailable(format!(
                "cannot connect to {address}: {}",
                lakebed_transport::with_causes(&error)
            ))
        })
}

async fn within<T>(limit: Duration, step: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| {
        Status::aborted(format!(
            "the upgrade took longer than its timeout of {limit:?}; set a longer one"
        ))
    };
    tokio::time::timeout(limit, step).await.map_err(late)?
}

pub(crate) async fn head(controller: &Controller, branch: &BranchRef) -> Result<BranchPoint> {
    let lineage = Log::of(controller)
        .look(|state| Ok(state.lineage(branch.tenant, branch.timeline)))
        .await?;
    BranchPoints::of(controller)
        .find(&lineage, branch.tenant, branch.timeline, At::Head)
        .await
}

/// A job for the branch as it is now, without an LSN.
pub(crate) async fn job(
    controller: &Controller,
    branch: &BranchRef,
    upgrade: &Upgrade,
) -> Result<v1::UpgradeJob> {
    let endpoints = Log::of(controller).look(|state| {
        let own = state
            .endpoints()
            .filter(|found| found.timeline.0 == branch.timeline);
        Ok(own.map(|found| controller.describe(found)).collect())
    });
    Ok(v1::UpgradeJob {
        endpoints: endpoints.await?,
        source: Some(
            Views::of(controller)
                .timeline_info(branch.tenant, branch.timeline)
                .await?,
        ),
        version: upgrade.version,
        pg_bin: upgrade.pg_bin.clone(),
        ..Default::default()
    })
}

/// Has the agent upgrade the branch's head. It stops when the call is dropped.
pub(super) async fn run(
    journal: Journal<'_>,
    operation: &Operation,
    import_as: Option<Name>,
    limit: Duration,
) -> Result<Report> {
    let (controller, branch) = (journal.controller, &operation.branch);
    let upgrade = operation
        .kind
        .upgrade()
        .ok_or_else(|| Status::internal("it is no upgrade"))?;
    let (head, is_switch) = (head(controller, branch).await?, upgrade.name.is_none());
    let reader = (branch.timeline, branch.name.to_string());
    let job = v1::UpgradeJob {
        lsn: head.lsn.0,
        last_record_start: head.last_record.0,
        token: reader_token(
            Log::of(controller),
            &controller.signing,
            branch.tenant,
            reader,
            limit.as_secs() + 600,
        )
        .await?,
        ttl_seconds: if is_switch { PENDING_TTL_SECONDS } else { 0 },
        stops_later: is_switch && import_as.is_none(),
        import_as: import_as.as_ref().map(Name::to_string).unwrap_or_default(),
        ..job(controller, branch, upgrade).await?
    };
    let mut job = Request::new(job);
    if upgrade.no_reindex {
        job.metadata_mut().insert(NO_REINDEX, 1.into());
    }
    let (report, needs_rebuild) = within(limit, follow(journal, operation, &upgrade.agent, job)).await?;
    if let Some(name) = import_as.filter(|_| needs_rebuild) {
        let step = |text| note(journal, operation, Event::Step(text));
        step("rebuilding the affected indexes".to_owned()).await?;
        let began = Instant::now();
        let limit = match upgrade.timeout_seconds {
            0 => Duration::from_secs(MAX_TIMEOUT_SECONDS.into()),
            _ => limit,
        };
        within(limit, rebuild(controller, branch, &name, &upgrade.agent, limit)).await?;
        step(format!("the rebuild took {:.1} s", began.elapsed().as_secs_f64())).await?;
    }
    Ok(report)
}

/// The first start of the import rebuilds its indexes. It precedes a switch, so that a failure leaves the old version in place.
async fn rebuild(
    controller: &Controller,
    source: &BranchRef,
    import: &Name,
    agent: &str,
    limit: Duration,
) -> Result<()> {
    let (log, views, tenant) = (Log::of(controller), Views::of(controller), source.tenant);
    let found = log.look(|state| {
        let timeline = state
            .tenants
            .get(&tenant)
            .and_then(|found| found.branches.get(import));
        let found = timeline.and_then(|&id| Some((id, primary_of(state, tenant, id)?.0)));
        found.ok_or_else(|| {
            Status::aborted("the upgraded branch was deleted, or has no endpoint to rebuild its indexes")
        })
    });
    let (timeline, endpoint) = found.await?;
    views.active_branch(tenant, timeline).await?;
    // The plan is for this agent's libraries, and an agent of an earlier release would ignore it.
    assign_to(log, views, endpoint.as_str(), &wire::name(agent)?).await?;
    let info = views.endpoint_info(endpoint.as_str()).await?;
    let start = Action::Run(v1::EndpointAction::Start.into());
    AgentCalls::of(controller)
        .tell(&info, start, limit)
        .await
        .map(drop)
}

/// Also returns whether the import needs a rebuild.
async fn follow(
    journal: Journal<'_>,
    operation: &Operation,
    agent: &str,
    job: Request<v1::UpgradeJob>,
) -> Result<(Report, bool)> {
    let lost = |cause: &str| Status::unavailable(format!("lost the connection to agent {agent}: {cause}"));
    let address = journal
        .controller
        .core()
        .agents
        .address(&wire::name(agent)?)
        .map(str::to_owned);
    let mut client = connect(&address.ok_or_else(|| lost("it sends no heartbeats"))?).await?;
    let (metadata, mut events, _) = client.run_upgrade(job).await?.into_parts();
    let (mut stays_stopped, mut needs_rebuild) = (None, false);
    loop {
        let received = events.message().await.map_err(|status| match status.code() {
            Code::FailedPrecondition => status,
            _ => lost(status.message()),
        })?;
        match received.ok_or_else(|| lost("the stream ended"))?.event {
            Some(Event::Done(new_bytes)) => {
                let report = Report::Upgraded {
                    new_bytes,
                    stays_stopped,
                };
                return Ok((report, needs_rebuild));
            }
            Some(Event::Notice(text)) if Reason::of_text(&metadata, &text) == Reason::UnsafeToStart => {
                stays_stopped = Some(text)
            }
            Some(event) => note(journal, operation, event).await?,
            None => needs_rebuild = true,
        }
    }
}

async fn note(journal: Journal<'_>, operation: &Operation, event: Event) -> Result<()> {
    journal
        .revise(operation.id, |_, now| Ok(Some(noted(now.clone(), &event))))
        .await
}

fn noted(mut operation: Operation, event: &Event) -> Operation {
    match (event, &mut operation.kind) {
        (Event::Step(text), Kind::Upgrade(upgrade)) => upgrade.step(text),
        (Event::Notice(text), _) => operation.notice(text),
        _ => {}
    }
    operation
}

pub(super) async fn prepare_switch(
    journal: Journal<'_>,
    operation: &Operation,
    target: TimelineId,
) -> Result<Report> {
    let (controller, branch) = (journal.controller, &operation.branch);
    let name = Views::of(controller)
        .active_branch(branch.tenant, target)
        .await?
        .name;
    // A rebuild of its indexes has just run there.
    let primary = operation
        .kind
        .upgrade()
        .map_or(Primary::Suspended, |_| Primary::Running);
    computes::stop(
        controller,
        &BranchRef {
            tenant: branch.tenant,
            name: wire::name(&name)?,
            timeline: target,
        },
        primary,
    )
    .await?;
    Ok(Report::Head {
        is_active: operation.kind.upgrade().is_some() && isolation::copy(journal, branch, target).await?,
        lsn: head(controller, branch).await?.lsn,
        keep_as: backup_name(&branch.name, unix_micros())?,
    })
}

pub(super) async fn analyze(controller: &Controller, endpoint: &EndpointName, limit: Duration) -> Result<()> {
    let info = controller.place_endpoint(endpoint.as_str()).await?;
    let mut agent = connect(&info.agent_address).await?;
    within(limit, agent.analyze_missing(v1::EndpointRef { name: info.name }))
        .await
        .map(drop)
}

pub const MAX_TIMEOUT_SECONDS: u32 = 86_400;
