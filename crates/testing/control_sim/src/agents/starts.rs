//! A compute from its claim until it serves. Any time may pass before and after its election.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{FutureExt, TryFutureExt};
use lakebed_control_client::endpoint::BRANCH_NOT_READY;
use lakebed_placement::takeovers::Assignment;
use lakebed_proto::metadata::ASSIGNMENT;
use lakebed_proto::settings::PASSWORDS_FROM;
use lakebed_proto::v1;
use lakebed_types::{NodeId, TimelineId};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Status};

use crate::agents::{self, Compute};
use crate::grpc::services::*;
use crate::grpc::{self, Pending};
use crate::network::{self, Link};
use crate::rules::{Checked, Rule};
use crate::site::{Site, site, wait};
use crate::timelines::{self, ANY_TERM, Writer};
use crate::{Mutant, checks, oracle, token_passwords};

/// Postgres fails to start while this setting has the request ID of a running operation.
pub const BAD_SETTING: &str = "test.bad";
const REJECTED: &str = "Postgres rejects a setting";

pub async fn lock(agent: NodeId, name: &str) -> tokio::sync::OwnedMutexGuard<()> {
    site(|s| s.agents.slot(agent, name).changing.clone())
        .lock_owned()
        .await
}

/// What a gateway does for a client. Returns the agent.
pub async fn connect(name: String) -> Result<NodeId, Status> {
    site(|s| s.check(checks::index(s, &name)));
    let endpoint = rpc!(resolve_endpoint, EndpointRef { name: &name }).await?;
    let agent =
        network::node(&endpoint.agent_address).ok_or_else(|| Status::unavailable("it has no agent"))?;
    let woken = agents::run(agent, wake(agent, &name).boxed()).await;
    woken
        .ok_or_else(|| Status::unavailable("its agent has stopped"))?
        .map(|()| agent)
}

pub async fn wake(agent: NodeId, name: &str) -> Result<(), Status> {
    let _changing = lock(agent, name).await;
    ensure_running(agent, name).await
}

/// The caller holds the [`lock`].
pub(super) async fn ensure_running(agent: NodeId, name: &str) -> Result<(), Status> {
    if site(|s| s.agents.slot(agent, name).compute.is_some()) {
        return Ok(());
    }
    let started = start(agent, name).await;
    site(|s| {
        let slot = s.agents.slot(agent, name);
        slot.is_starting = false;
        slot.failure = started
            .as_ref()
            .err()
            .filter(|it| it.code() == Code::Aborted)
            .map(|it| (it.message().to_owned(), s.log.now));
        if started
            .as_ref()
            .is_err_and(|it| it.message() != REJECTED && !it.message().ends_with(BRANCH_NOT_READY))
        {
            s.oracle.excuse_endpoint(name);
        }
        let mut compute = started?;
        s.log
            .record(&format_args!("Compute"), &(name, agent, compute.timeline));
        oracle::started(s, &compute);
        let slot = s.agents.slot(agent, name);
        compute.is_pinned = std::mem::take(&mut slot.is_paused);
        slot.compute = Some(compute);
        s.check(checks::computes(s));
        Ok(())
    })
}

async fn start(agent: NodeId, name: &str) -> Result<Compute, Status> {
    let (endpoint, policy) = claim(agent, name).await?;
    let mut settings = BTreeMap::from_iter(endpoint.options.clone().unwrap_or_default().settings);
    let bad = settings.remove(BAD_SETTING);
    let time = site(|s| {
        let (generation, until) = s.agents.slot(agent, name).leaving;
        if generation == endpoint.generation && s.log.now < until {
            return Err(Status::failed_precondition("the endpoint is moving"));
        }
        let rejected =
            s.running(|it| bad.is_some() && it.request.as_ref().map(|tag| &tag.id) == bad.as_ref());
        if let Some(problem) = s.agents.get(agent).defect.or(rejected.map(|_| REJECTED)) {
            let is_hidden = s.is(Mutant::HostBlamesTheBranch);
            return Err(Status::aborted(if is_hidden { REJECTED } else { problem }));
        }
        s.agents.slot(agent, name).is_starting = true;
        Ok(s.delay() + s.slowness(agent))
    });
    sleep(time?).await;
    // Its host may freeze.
    let pause = || {
        site(|s| {
            let Some(time) = s.is_ambushed().then(|| s.up_to(12_000)) else {
                return s.delay();
            };
            s.cut([Link::To(agent), Link::From(agent)], time);
            time
        })
    };
    let (timeline, mut writer) = (grpc::named(&endpoint.timeline), None);
    if endpoint.mode() == v1::EndpointMode::Primary {
        let resolve = || {
            let request = message!(ResolveBranchRequest {
                tenant: &endpoint.tenant_name,
                branch: &endpoint.branch
            });
            let request = match site(|s| s.is(Mutant::StartIgnoresAssignment)) {
                true => Request::new(request),
                false => grpc::with(
                    ASSIGNMENT,
                    Assignment::new(endpoint.id, endpoint.generation, &endpoint.agent),
                    request,
                ),
            };
            network::from(agent, rpc!(resolve_branch, request)).boxed()
        };
        writer = Some(boot(timeline, &resolve, pause).await?);
    }
    site(|s| {
        if !s.is(Mutant::StartSkipsPasswords) {
            copy_password(s, &endpoint)?;
        }
        token_passwords::revoke(s, &endpoint, policy)?;
        Ok(Compute {
            endpoint,
            policy,
            timeline,
            settings,
            writer,
            is_pinned: false,
            since: s.log.now,
        })
    })
}

/// A primary resolves its branch before and after its election, and only then starts Postgres.
pub async fn boot(
    timeline: TimelineId,
    resolve: &(dyn Fn() -> Pending<v1::BranchInfo> + Sync),
    pause: impl Fn() -> Duration,
) -> Result<Writer, Status> {
    let require = |holds: bool| {
        holds
            .then_some(())
            .ok_or_else(|| Status::aborted("the branch was replaced, or has another writer"))
    };
    require(grpc::named(&resolve().await?.timeline) == timeline)?;
    sleep(pause()).await;
    let writer = timelines::elect(timeline, ANY_TERM).await?;
    require(grpc::named(&resolve().await?.timeline) == timeline)?;
    require(!site(|s| s.timelines.has_fenced(&writer)))?;
    site(|s| s.timelines[timeline].configuration.term = writer.term);
    Ok(writer)
}

/// Waits a few seconds for another writer to go.
pub(super) async fn claim(
    agent: NodeId,
    name: &str,
) -> Result<(v1::EndpointInfo, v1::EndpointPolicy), Status> {
    let began = Instant::now();
    loop {
        let sent = site(|s| s.log.now);
        let request = Request::new(message!(ClaimEndpointRequest {
            name: name,
            agent: agents::name(agent).as_str()
        }));
        let checked = grpc::respond(|service, request| service.claim_endpoint(request), request).map_ok(
            move |response| {
                let (metadata, granted, _) = response.into_parts();
                site(|s| s.check(check_grant(s, &granted, sent)));
                (granted, v1::EndpointPolicy::read(&metadata))
            },
        );
        match network::from(agent, checked.boxed()).await {
            Err(status) if status.code() == Code::Aborted && began.elapsed().as_secs() < 5 => wait(1).await,
            Err(status)
                if status.message().ends_with(BRANCH_NOT_READY)
                    && site(|s| s.is(Mutant::ClaimIgnoresHold)) =>
            {
                return Ok((
                    rpc!(resolve_endpoint, EndpointRef { name: name }).await?,
                    Default::default(),
                ));
            }
            result => return result,
        }
    }
}

/// A compute that a user started before the claim is fenced only for a takeover that is recent, or that found it running.
fn check_grant(s: &Site, granted: &v1::EndpointInfo, sent: Duration) -> Checked {
    let timeline = grpc::named(&granted.timeline);
    let (Some((writer, began, serves)), Some(found)) = (
        s.users.by_hand.get(&timeline),
        s.log.state.find_endpoint(&granted.name),
    ) else {
        return Ok(());
    };
    let fences = granted.mode() == v1::EndpointMode::Primary
        && *serves < sent
        && !s.timelines.has_fenced(writer)
        && s.timelines[timeline].is_connected();
    let is_takeover = s.agents.limited.get(&timeline).is_some_and(|at| at >= began)
        || s.log
            .state
            .0
            .tables()
            .takeovers()
            .pending()
            .any(|it| it.timeline == timeline)
        || found
            .endpoint
            .taken_over_unix_micros
            .is_some_and(|at| sent.as_micros() as i64 - at <= 60_000_000);
    Rule::OnlyTakeoverFences.require(!fences || is_takeover, &granted.name)
}

/// Copies the password of the previous state once, if that is due.
pub(super) fn copy_password(s: &mut Site, endpoint: &v1::EndpointInfo) -> Result<(), Status> {
    let source = endpoint
        .options
        .as_ref()
        .and_then(|it| it.settings.get(PASSWORDS_FROM)?.split_once('/'));
    let Some((previous, name)) = source else {
        return Ok(());
    };
    if name.is_empty() {
        return Err(Status::aborted("the previous state or its endpoint was deleted"));
    }
    let password = s.timelines[previous.parse().expect("a timeline's ID")].password;
    let data = &mut s.timelines[grpc::named(&endpoint.timeline)];
    if !std::mem::replace(&mut data.has_copied_password, true) {
        data.password = password;
    }
    Ok(())
}
