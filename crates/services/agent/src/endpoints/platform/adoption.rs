//! Restarts a primary so that its branch adopts this host's platform. The durable progress is the branch's own record.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_proto::v1;
use lakebed_proto::v1::compute_platforms_server::ComputePlatforms;
use lakebed_survey::{Finding, Mode, Object};
use tonic::{Code, Request, Response, Status};

use super::survey;
use crate::computes::Key;
use crate::endpoints::service::Service;
use crate::endpoints::{Agent, Slot};
use crate::lock;

/// How long the compute on the previous agent may take to stop.
const CLAIM_TIME: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_secs(1);

fn describe(agent: &Agent, slot: &Slot, finding: Finding) -> v1::PlatformAdoption {
    let object = |found: Object| {
        let mut object = v1::PlatformObject::default();
        (object.database, object.kind, object.name, object.bytes) =
            (found.database, found.kind, found.name, found.bytes);
        object
    };
    let mut adoption = v1::PlatformAdoption::default();
    (adoption.agent, adoption.differences) = (agent.info.name.clone(), finding.differences);
    adoption.objects = finding.objects.into_iter().map(object).collect();
    (adoption.object_count, adoption.bytes) = (finding.object_count, finding.bytes);
    adoption.needs.clone_from(&lock(&slot.state).platform.needs);
    adoption
}

async fn check(agent: &Agent, slot: &Slot, step: &v1::PlatformStep) -> Result<v1::PlatformAdoption, Status> {
    let finding = match slot.run() {
        Some(run) => survey::check(agent, slot, &run, &step.targets)
            .await
            .map_err(|error| Status::failed_precondition(format!("{error:#}")))?,
        // Its start was refused, and has listed what differs here.
        None => lock(&slot.state)
            .platform
            .finding
            .clone()
            .filter(|_| step.targets.is_empty())
            .ok_or_else(|| {
                Status::failed_precondition(format!(
                    "endpoint {} is not running; see `lakebed endpoint show`, or check without --to-agent",
                    step.endpoint
                ))
            })?,
    };
    Ok(describe(agent, slot, finding))
}

/// Ends the start once it is cancelled, the agent stops, or the endpoint is no longer this agent's or on this timeline.
async fn supervise(agent: &Agent, slot: &Slot, endpoint: &v1::EndpointInfo) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(POLL).await;
        let is_gone = match agent.controllers.resolve(&endpoint.name).await {
            Ok(now) => (now.id, now.generation) != (endpoint.id, endpoint.generation),
            Err(status) => status.code() == Code::NotFound,
        };
        if is_gone || lock(&slot.state).platform.is_cancelled || agent.stopping.is_cancelled() {
            agent.computes.cancel_start(&Key::of(endpoint));
        }
    }
}

/// The caller holds `slot.changing`.
async fn restart(
    agent: &Arc<Agent>,
    slot: &Arc<Slot>,
    step: &v1::PlatformStep,
    mode: Mode,
) -> Result<(), Status> {
    let by_hand = slot
        .run()
        .filter(|run| run.process.is_pinned())
        .map(|run| run.process.wanted());
    agent.stop_run(slot).await;
    let began = Instant::now();
    let endpoint = loop {
        match agent.claim(&step.endpoint).await {
            Err(status)
                if matches!(status.code(), Code::Aborted | Code::Unavailable)
                    && began.elapsed() < CLAIM_TIME
                    && !agent.stopping.is_cancelled() =>
            {
                tokio::time::sleep(POLL).await;
            }
            claimed => break claimed?,
        }
    };
    if lock(&slot.state).platform.is_cancelled {
        return Err(Status::aborted("the endpoint was stopped meanwhile"));
    }
    lock(&slot.state).platform.order = step.timeline.clone().map(|timeline| (timeline, mode));
    let started = tokio::select! {
        started = agent.ensure_running(&step.endpoint, slot, by_hand) => started,
        never = supervise(agent, slot, &endpoint) => match never {},
    };
    let is_same = started?.endpoint().timeline == step.timeline;
    match is_same && lock(&slot.state).platform.finding.is_some() {
        true => Ok(()),
        false => Err(Status::aborted(
            "the endpoint runs, but its branch was replaced or could not be checked; see `lakebed endpoint show`",
        )),
    }
}

/// The result of an adoption for which the running compute need not stop, or would stop in vain.
async fn without_restart(
    agent: &Agent,
    slot: &Slot,
    step: &v1::PlatformStep,
) -> Option<v1::PlatformAdoption> {
    let run = slot
        .run()
        .filter(|run| run.endpoint().timeline == step.timeline)?;
    let refusal = survey::unadoptable(&agent.computes.common, &run);
    if let Some(error) = run.over.run_until_cancelled(refusal).await? {
        let mut adoption = describe(agent, slot, Finding::default());
        adoption.error = error;
        return Some(adoption);
    }
    let survey = survey::if_adopted(&agent.computes.common, &run);
    let finding = run.over.run_until_cancelled(survey).await??;
    lock(&slot.state).platform.learn(&run.endpoint(), &finding);
    Some(describe(agent, slot, finding))
}

async fn adopt(agent: Arc<Agent>, slot: Arc<Slot>, step: v1::PlatformStep, mode: Mode) {
    // Without `slot.changing`, so that the survey delays no connection.
    if let Some(adoption) = without_restart(&agent, &slot, &step).await {
        lock(&slot.state).platform.adoption = Some(adoption);
        return;
    }
    let _changing = slot.changing.lock().await;
    lock(&slot.state).platform.finding = None;
    let result = restart(&agent, &slot, &step, mode).await;
    let finding = lock(&slot.state).platform.finding.clone();
    let mut adoption = describe(&agent, &slot, finding.unwrap_or_default());
    adoption.error = result
        .err()
        .map(|status| status.message().to_owned())
        .unwrap_or_default();
    let mut state = lock(&slot.state);
    if state.platform.is_cancelled && !adoption.error.is_empty() {
        adoption.error =
            "a restore, reset or forced stop has interrupted the rebuild; run `lakebed platform adopt` again"
                .to_owned();
    }
    (state.platform.order, state.platform.adoption, state.changed) =
        (None, Some(adoption), Some(Instant::now()));
}

#[tonic::async_trait]
impl ComputePlatforms for Service {
    async fn run_platform_step(
        &self,
        request: Request<v1::PlatformStep>,
    ) -> Result<Response<v1::PlatformAdoption>, Status> {
        let (agent, step) = (&self.0, request.into_inner());
        let (name, slot) = (step.endpoint.clone(), agent.slot(&step.endpoint));
        let mode = match &step.request {
            Some(request) if request.check => return check(agent, &slot, &step).await.map(Response::new),
            Some(request) if request.no_rebuild => Some(Mode::NoRebuild),
            request => request.as_ref().map(|_| Mode::Rebuild),
        };
        let known = &mut lock(&slot.state).platform;
        // The rebuild that this stop has ended is ordered again after the next start.
        if agent.stopping.is_cancelled() {
            return Err(Status::unavailable("the agent is stopping"));
        }
        if let Some(mode) = mode {
            if known.is_adopting() {
                return Err(Status::failed_precondition(format!(
                    "endpoint {name} is already adopting a platform; wait until it has started"
                )));
            }
            known.is_cancelled = false;
            let adoption = known.adoption.insert(Default::default());
            (adoption.agent, adoption.running) = (agent.info.name.clone(), true);
            tokio::spawn(adopt(agent.clone(), slot.clone(), step, mode));
        }
        known.adoption.clone().map(Response::new).ok_or_else(|| {
            Status::not_found(format!(
                "agent {} knows of no adoption by endpoint {name}; if one was interrupted, run it again",
                agent.info.name
            ))
        })
    }
}
