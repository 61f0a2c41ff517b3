//! Carries out the core's [decisions on standbys](lakebed_controller_core::standby).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lakebed_controller_core::standby::{self, SILENCE};
use lakebed_controller_core::warming;
use lakebed_placement::{Name, Outcome};
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::standbys_client::StandbysClient;
use lakebed_proto::v1::{self, EndpointAction, StandbyState};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::base::AgentCalls;
use crate::base::controller::Controller;
use crate::base::in_use::Members;
use crate::base::nodes::Nodes;
use crate::work::followers::decide;
use crate::work::{Log, setting_checks};

// A primary must have stopped serving when its takeover begins.
const _: () = assert!(lakebed_proposer::quorum::READ_LEASE_MS as u128 <= SILENCE.as_millis());

const INTERVAL: Duration = Duration::from_millis(200);

/// Agents get their orders once in this many rounds.
const ROUNDS_PER_ORDER: u32 = 5;

/// In each round.
const MAX_SUSPECTS: usize = 128;

/// It also bounds the calls that are under way.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Runs while this member manages the cluster.
pub(super) async fn run(controller: Arc<Controller>) {
    // Probes have their own connections, so that they queue behind nothing.
    let (probed, mut calls, mut ordered) = (Arc::new(Nodes::default()), JoinSet::new(), BTreeSet::new());
    for number in (0..ROUNDS_PER_ORDER).cycle() {
        let round = decide(&controller, standby::plan);
        probed.keep(&round.probes.iter().map(String::as_str).collect());
        for address in round.probes {
            calls.spawn(probe(controller.clone(), probed.clone(), address));
        }
        for (name, agent) in round.checks {
            let controller = controller.clone();
            calls.spawn(async move {
                let _ = timeout(TIMEOUT, Box::pin(check_host(&controller, &name, &agent))).await;
            });
        }
        for name in round
            .suspects
            .into_iter()
            .filter(|_| controller.config.auto_repair)
            .take(MAX_SUSPECTS)
        {
            let controller = controller.clone();
            calls.spawn(async move {
                let _ = timeout(TIMEOUT, take_over(&controller, &name)).await;
            });
        }
        if round.has_lost_pageserver {
            controller.repair_news.notify_one();
        } else if round.needs_repair {
            controller.conditions.send_modify(|_| {});
        }
        if number == 0 {
            // An agent that has lost its last standby gets an empty list.
            let previous = std::mem::replace(&mut ordered, round.orders.keys().cloned().collect());
            let empty = previous.into_iter().map(|agent| (agent, BTreeSet::new()));
            for (agent, names) in BTreeMap::from_iter(empty.chain(round.orders)) {
                calls.spawn(order(controller.clone(), agent, names));
            }
        }
        // The next round repeats what did not get through.
        let proposals = round
            .changes
            .into_iter()
            .map(|it| Log::of(&controller).propose_table(it));
        let _ = futures::future::join(
            timeout(INTERVAL, futures::future::join_all(proposals)),
            tokio::time::sleep(INTERVAL),
        )
        .await;
        while calls.try_join_next().is_some() {}
    }
}

async fn probe(controller: Arc<Controller>, connections: Arc<Nodes>, address: String) {
    let call = |channel| lakebed_proto::health::ping(channel, tonic::Request::new(()));
    if connections.call(&address, SILENCE, call).await.is_ok() {
        standby::responded(&mut controller.core(), &address);
    }
}

async fn order(controller: Arc<Controller>, agent: Name, names: BTreeSet<String>) {
    let Some(address) = controller.core().agents.address(&agent).map(str::to_owned) else {
        return;
    };
    let mut request = v1::KeepWarmRequest::default();
    request.endpoints = names
        .iter()
        .filter_map(|name| describe(&controller, name))
        .collect();
    let limits = names
        .iter()
        .filter_map(|name| Some((name.clone(), local_disk_bytes(&controller, name)?)));
    request.local_disk_bytes.extend(limits);
    let call = async |channel| StandbysClient::new(channel).keep_warm(request).await;
    let mut response = AgentCalls::of(&controller)
        .connections()
        .call(&address, TIMEOUT, call)
        .await;
    for name in names {
        let failed = |message: &str| standby::status(StandbyState::Failed, "", message);
        let mut status = match &mut response {
            Ok(list) => list
                .standbys
                .remove(&name)
                .unwrap_or_else(|| standby::status(StandbyState::Warming, "", "")),
            Err(error) if error.is_unknown_call() => failed("its agent is too old; upgrade it"),
            Err(error) => failed(&error.to_string()),
        };
        status.agent = agent.to_string();
        let mut core = controller.core();
        warming::record(&mut core, &name, &status);
        core.standbys.record(&name, status);
    }
}

fn describe(controller: &Controller, name: &str) -> Option<v1::EndpointInfo> {
    Some(controller.describe(controller.find_endpoint(&controller.raft.state(), name).ok()?))
}

fn local_disk_bytes(controller: &Controller, name: &str) -> Option<u64> {
    decide(controller, |core, state, tables| {
        let policy = tables.policies().of(core.index.find(state, name).ok()?);
        (policy.local_disk_bytes > 0).then_some(policy.local_disk_bytes)
    })
}

async fn check_host(controller: &Controller, name: &str, agent: &Name) -> Option<()> {
    let (branch, options, address) = controller.decide(|core, state| {
        let found = core.index.find(state, name).ok()?;
        let address = core.agents.address(agent)?.to_owned();
        Some((
            (found.tenant.0, found.timeline.0),
            found.endpoint.options(),
            address,
        ))
    })?;
    let refusal = setting_checks::refusal_of_host(controller, &address, branch, options).await?;
    controller.core().standbys.record_check(name, agent, refusal);
    Some(())
}

async fn take_over(controller: &Controller, name: &str) -> Option<()> {
    let (generation, members) = controller.decide(|core, state| {
        let found = core.index.find(state, name).ok()?;
        Some((
            found.endpoint.generation,
            Members::of(state, found.tenant.0, found.timeline),
        ))
    })?;
    // Later rounds ask again.
    timeout(2 * INTERVAL, members.miss_writer(&controller.nodes, SILENCE))
        .await
        .ok()?
        .then_some(())?;
    let change = decide(controller, |core, state, tables| {
        let found = core.index.find(state, name).ok();
        let found = found.filter(|it| it.endpoint.generation == generation)?;
        let change = standby::take_over(core, tables, found)?;
        if standby::check_pageservers(core, state, found) {
            controller.repair_news.notify_one();
        }
        Some(change)
    })?;
    (super::takeovers::assign(controller, change).await.ok()? == Outcome::Applied).then_some(())?;
    let info = describe(controller, name)?;
    tracing::warn!(
        endpoint = name,
        agent = info.agent,
        "the primary is silent; its standby takes over"
    );
    // If this fails, the agent's next heartbeat starts it.
    let start = Action::Run(EndpointAction::Start.into());
    AgentCalls::of(controller)
        .tell(&info, start, TIMEOUT)
        .await
        .ok()
        .map(drop)
}
