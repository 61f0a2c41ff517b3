//! One seeded run with every feature: the cluster forms, suffers faults under load, and must then settle.

use std::time::Duration;

use futures::FutureExt;
use lakebed_placement::entry::{LogEntry, UpgradeStep};
use lakebed_placement::replicated::TABLE_FORMAT;
use lakebed_placement::state::FORMAT;
use lakebed_placement::{Change, TimelineState, plan};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};
use tokio::time::sleep;

use crate::agents::{AGENTS, starts};
use crate::clients::{self, Clients};
use crate::group::{self, TIMEOUTS};
use crate::log::Contents;
use crate::network::{Link, Network};
use crate::rules::{Checked, Rule};
use crate::site::{Site, simulate, site, wait};
use crate::users::{self, operators, requests};
use crate::{Mutant, checks, followers, mutants, nodes, oracle, recovery, sickness};

const TICK: Duration = Duration::from_millis(250);
const SETTLE_SECONDS: u32 = 400;

/// What a seed does most. It does the rest too, but less often.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Focus {
    Storage,
    Follower,
    Operations,
    /// Operations, while a controller cannot read their records.
    RollingUpgrade,
}

/// Starts every process, and waits until the leader knows them.
pub async fn form(format: u32) {
    group::start();
    site(|s| {
        s.group.announce(format);
        s.elect(Duration::ZERO);
        for node in nodes::all() {
            s.nodes.start(node);
            tokio::spawn(nodes::send_heartbeats(node));
        }
        AGENTS.into_iter().for_each(|agent| s.start_agent(agent));
    });
    sickness::start();
    tokio::spawn(async {
        for number in (0..4).cycle() {
            site(|s| tick(s, number == 0));
            sleep(TICK).await;
        }
    });
    wait(2).await;
}

fn tick(s: &mut Site, begins_second: bool) {
    s.inform_followers();
    let outage = s
        .network
        .down
        .get(&Link::Store)
        .map(|until| until.saturating_sub(s.log.now));
    let latency = s.up_to(60);
    s.bucket
        .delay(outage.unwrap_or_default().clamp(latency, Duration::from_secs(30)));
    if !s.group.is_active() {
        s.group.active_since = s.log.now;
    }
    s.check(checks::standing(
        &s.group.leader().standing(),
        s.log.lost.is_some(),
    ));
    followers::tick(s);
    mutants::tick(s);
    if begins_second {
        s.sickness.faults.retain(|_, until| *until > s.log.now);
        s.run_proposers();
        s.check(checks::computes(s));
        oracle::observe(s);
    }
}

/// The low 32 bits of the seed choose the workload and the kinds of faults. The others change only the details.
pub fn run(seed: u64, mutant: Option<Mutant>, trace: bool) -> Checked<Vec<String>> {
    let scenario = async move {
        let workload = seed as u32;
        let mut random = StdRng::seed_from_u64(workload.into());
        let focus = [
            Focus::Storage,
            Focus::Follower,
            Focus::Operations,
            Focus::RollingUpgrade,
        ][workload as usize % 4];
        let is_upgrading = site(|s| {
            let config = &mut s.group.config;
            (config.node_timeout_ms, config.delete_grace_s) = (TIMEOUTS.down.as_millis() as u64, 20);
            (config.safekeeper_timeout_s, config.settle_s) =
                (TIMEOUTS.gone.as_secs(), 3 * TIMEOUTS.steady.as_secs());
            focus == Focus::RollingUpgrade || focus == Focus::Storage && random.random_ratio(1, 4)
        });
        form(if is_upgrading { TABLE_FORMAT - 1 } else { FORMAT }).await;
        users::populate().await.expect("a calm cluster serves");
        site(|s| s.users.aim = requests::aims().nth(workload as usize / 4 % requests::aims().count()));
        site(|s| s.network.disrupts_joins = workload % 16 == 8);
        site(|s| s.agents.cached_bytes = u64::from(workload.is_multiple_of(3)) << 30);
        suffer(focus, random).await;
        let settled = settle().await;
        site(|s| s.check(settled.and(s.log.check_snapshot())));
    };
    simulate(seed, mutant, trace, Box::pin(scenario))
}

async fn suffer(focus: Focus, mut random: StdRng) {
    let is_storage = focus == Focus::Storage;
    let is_operations = matches!(focus, Focus::Operations | Focus::RollingUpgrade);
    // How likely each is in a second.
    let rate = |is_main: bool| {
        if is_main {
            1.0
        } else {
            random.random_range(-0.2..0.25_f64).max(0.0)
        }
    };
    let [commands, operators, following, operations] =
        [is_storage, false, focus == Focus::Follower, is_operations].map(rate);
    let (faults, mut clients) = site(|s| {
        let severity = if is_storage { 0.0..1.0 } else { -0.3..0.6 };
        let [trouble, faults] = [(); 2].map(|()| f64::max(0.0, random.random_range(severity.clone())));
        (s.network.trouble, s.source.is_faulty) = (0.15 * trouble * trouble, following > 0.0);
        s.network.ambushes = faults / if is_storage { 3.0 } else { 10.0 };
        (0.3 * faults, Clients::new(StdRng::from_rng(&mut random)))
    });
    let (mut chance, mut copy) = (|rate: f64| random.random_bool(rate), Contents::default());
    for _ in 0..if is_operations { 40 } else { 100 } {
        wait(1).await;
        if chance(faults) {
            site(inject_fault);
        }
        if chance(faults / 3.0) {
            site(|s| s.sickness.inject(&mut s.random, s.log.now));
        }
        let [copies, loses, is_stale, upgrades] =
            [faults / 20.0, commands * faults / 15.0, 0.5, 0.008].map(&mut chance);
        if copies && site(|s| s.log.lost.is_none()) {
            copy = site(|s| s.log.state.clone());
        }
        if loses {
            tokio::spawn(recovery::lose_log(
                std::mem::take(&mut copy),
                if is_stale { 20 } else { 0 },
            ));
        }
        if upgrades {
            site(|s| s.group.announce(FORMAT));
        }
        if chance(commands) {
            site(|s| clients.send(s));
        }
        let mut work = Vec::new();
        work.extend(chance(operators + commands / 4.0).then(|| operators::act().map(drop).boxed()));
        work.extend(chance(following).then(|| followers::act().map(drop).boxed()));
        work.extend(chance(operations).then(|| users::act(None).map(drop).boxed()));
        work.extend(chance(operations / 3.0).then(|| requests::send(None).boxed()));
        tokio::spawn(futures::future::join_all(work));
    }
}

fn inject_fault(s: &mut Site) {
    let node = nodes::all().chain(AGENTS).choose(&mut s.random).expect("a node");
    let (time, choice) = (s.up_to(30_000), s.random.random_range(0..10));
    let links = match choice {
        0 => vec![Link::To(node)],
        // Outdated controllers that hear from neither the store nor a node cannot know what they are.
        1 | 2 if s.log.lost.is_some() => return,
        1 => vec![Link::From(node)],
        // Like a frozen process: most of its messages arrive later.
        2 => {
            s.network.frozen.insert(node, s.log.now);
            vec![Link::To(node), Link::From(node)]
        }
        3 => vec![Link::Store],
        4 | 5 if AGENTS.contains(&node) => return s.restart_agent(node),
        4 => {
            s.log.record(&format_args!("Restart"), &node);
            return s.nodes.start(node);
        }
        5..8 => return s.elect(time),
        8 => {
            s.group.stalled_until = s.log.now + time / 2;
            Vec::new()
        }
        _ => {
            s.network.slow = [(node, time.as_millis() as u64 / 2)].into();
            Vec::new()
        }
    };
    s.trace(format_args!("fault {choice} of {node} for {time:?}: {links:?}"));
    s.cut(links, time);
}

async fn settle() -> Checked {
    site(|s| {
        s.note("Calm");
        s.network = Network {
            calm_from: s.network.calm_from,
            ..Network::default()
        };
        (s.users.aim, s.source.is_faulty) = (None, false);
        s.sickness.faults.clear();
        s.agents.busy.clear();
    });
    let mut result = Ok(());
    for _ in 0..SETTLE_SECONDS / 2 {
        wait(2).await;
        result = site(settled);
        if result.is_ok() {
            result = start_all().await;
        }
        if !result
            .as_ref()
            .is_err_and(|it| matches!(it.rule, Rule::ClusterSettles | Rule::OperationsEnd))
        {
            break;
        }
    }
    result
}

fn settled(s: &mut Site) -> Checked {
    s.users.by_hand.clear();
    users::restore_orphan(s);
    let is_calm =
        s.log.lost.is_none() && s.group.is_active() && operators::relent(s) && s.group.has_one_leader();
    Rule::ClusterSettles.require(
        is_calm && s.network.calm_from < s.log.now,
        &s.group.leader().standing(),
    )?;
    // One whose result is deleted waits for an undelete or a purge.
    let running = s.running(|it| !(it.is_stuck() && users::result(s, it).is_none()));
    Rule::OperationsEnd.require(running.is_none(), &running)?;
    followers::settled(s)?;
    abort_imports(s);
    let planned = plan(&s.log.state, &s.group.leader().observed());
    Rule::ClusterSettles.require(planned.is_empty(), &planned)?;
    Rule::ClusterSettles.require(
        s.agents.have_settled(&s.log.state),
        &"computes are missing or misplaced",
    )?;
    checks::settled(&s.log.state, &s.nodes, s.has_lost_changes)
}

/// Once all operations have ended, every endpoint of the users serves.
async fn start_all() -> Checked {
    let names = site(|s| {
        Vec::from_iter(
            s.log
                .state
                .endpoints()
                .filter(|it| !clients::owns(it.tenant.0))
                .map(|it| it.name.to_string()),
        )
    });
    let started = futures::future::join_all(names.iter().cloned().map(starts::connect)).await;
    names
        .iter()
        .zip(started)
        .try_for_each(|it| Rule::OperationsEnd.require(it.1.is_ok(), &it))
}

/// An abandoned import would expire only after an hour.
fn abort_imports(s: &mut Site) {
    let mut aborts = Vec::new();
    for (&tenant, found) in s.log.state.tenants.iter().filter(|(_, it)| it.cluster.is_some()) {
        for (&timeline, _) in found
            .timelines
            .iter()
            .filter(|(_, it)| it.state == TimelineState::Importing)
        {
            let (branch, protected) = (found.name_of(timeline).cloned(), false);
            aborts.push(
                s.log.stamp(
                    Change::Protect {
                        tenant,
                        branch,
                        protected,
                    }
                    .into(),
                ),
            );
            aborts.push(LogEntry::Upgrade {
                at_unix_micros: 0,
                tenant,
                timeline,
                step: UpgradeStep::Abort,
            });
        }
    }
    aborts.into_iter().for_each(|entry| drop(s.append(entry)));
}

#[cfg(test)]
mod adoption;
#[cfg(test)]
mod capacity;
#[cfg(test)]
mod expiry;
#[cfg(test)]
pub mod full_agents;
#[cfg(test)]
mod history;
#[cfg(test)]
mod overload;
#[cfg(test)]
mod port;
#[cfg(test)]
mod refusals;
#[cfg(test)]
mod sick_nodes;
#[cfg(test)]
mod standby;
#[cfg(test)]
mod tenants;
#[cfg(test)]
pub mod tokens;
