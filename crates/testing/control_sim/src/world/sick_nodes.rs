//! Lasting faults in a cluster with the default timeouts and nothing else wrong: does service return, and what moves?

use lakebed_controller_core::endpoints;
use lakebed_placement::Retention;
use lakebed_placement::endpoint::{EndpointChange, Mode, Options};
use lakebed_placement::liveness::Timeouts;
use lakebed_proto::v1;
use lakebed_types::{NodeId, TenantId, TimelineId};

use super::*;
use crate::nodes::{PAGESERVERS, SAFEKEEPERS};
use crate::sickness::Fault::{self, *};
use crate::sickness::{GATEWAYS, LEADER, process};
use crate::tests::is_full_run;
use crate::{agents, clients};

const DEFAULTS: Timeouts = Timeouts {
    down: Duration::from_secs(5),
    gone: Duration::from_secs(600),
    steady: Duration::from_secs(60),
};
const FOREVER: Duration = Duration::MAX;
const AGENT: NodeId = AGENTS[0];
const PAGESERVER: NodeId = PAGESERVERS[0];

/// Tenants `t0` and `t1` have their shards on the first two pageservers, and both run on the first agent.
pub(super) struct Cluster(pub World);

impl Cluster {
    pub fn start(seed: u64) -> Cluster {
        let mut world = World::new(seed, None, false);
        world.network.trouble = 0.0;
        current(&mut world.leaders).core = lakebed_controller_core::Leader::new(DEFAULTS);
        world.form().unwrap();
        let mut cluster = Cluster(world);
        for number in 0..2 {
            let (tenant, timeline, name) = (
                TenantId([number; 16]),
                TimelineId([number; 16]),
                format!("t{number}"),
            );
            cluster.apply(Command::CreateTenant {
                tenant,
                name: name.parse().unwrap(),
                branch: "main".parse().unwrap(),
                timeline,
                shards: vec![PAGESERVERS[usize::from(number)]],
                safekeepers: SAFEKEEPERS[..3].iter().copied().collect(),
                retention: Retention::USUAL,
            });
            let import = clients::import(
                tenant,
                &cluster.0.log.state.tenants[&tenant],
                &mut cluster.0.nodes.store,
            );
            cluster.apply(import);
            cluster.wait(5);
            let name = format!("{name}-main");
            if cluster.0.log.state.find_endpoint(&name).is_none() {
                cluster.apply(EndpointChange::Create {
                    tenant,
                    timeline,
                    name: None,
                    id: 1,
                    mode: Mode::Primary,
                    options: Options::default(),
                });
            }
            let generation = cluster
                .0
                .log
                .state
                .find_endpoint(&name)
                .unwrap()
                .endpoint
                .generation;
            cluster.apply(EndpointChange::Assign {
                name: name.parse().unwrap(),
                generation,
                agent: agents::name(AGENT),
                take_over: false,
            });
            cluster.0.agents.waking = Some(name);
        }
        cluster.wait(10 + seed % 2);
        assert!(cluster.serves());
        cluster.0.log.events.clear();
        cluster
    }

    pub fn apply(&mut self, command: impl Into<Command>) {
        assert_eq!(self.0.log.apply(command.into()), Ok(true));
    }

    pub fn wait(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.0.second().unwrap());
    }

    fn suffer(&mut self, faults: impl IntoIterator<Item = Fault>, seconds: u64) {
        self.0.sickness.faults = faults.into_iter().map(|fault| (fault, FOREVER)).collect();
        self.wait(seconds);
    }

    /// Whether every endpoint can be reached through a gateway, read its pages and commit.
    fn serves(&self) -> bool {
        let World {
            sickness,
            log,
            agents,
            ..
        } = &self.0;
        let uses = |from, to| sickness.reaches(from, to) && !sickness.has(Disk(to));
        log.state.endpoints().all(|found| {
            let Some((agent, _)) = agents.owner(found).filter(|_| agents.runs(found)) else {
                return false;
            };
            let (members, pageserver) = (&found.timeline.1.safekeepers, found.tenant.1.shards[0].node);
            GATEWAYS.iter().any(|gateway| uses(*gateway, agent))
                && members.is_quorum(|member| uses(agent, member))
                && uses(agent, pageserver)
                && self.0.nodes.pageservers[&pageserver]
                    .list()
                    .iter()
                    .any(|(tenant, _)| *tenant == found.tenant.0)
                && !sickness.has(Store(pageserver))
                && members.current.iter().any(|member| uses(pageserver, *member))
        })
    }

    /// How often shards, endpoints and safekeepers have moved.
    fn moves(&self) -> [usize; 3] {
        ["MoveShards", "Endpoint(Assign", "ReplaceSafekeeper"]
            .map(|kind| self.0.log.events.iter().filter(|event| *event == kind).count())
    }

    fn findings(&mut self) -> Vec<String> {
        let findings = current(&mut self.0.leaders).core.health.findings();
        findings
            .map(|found| format!("{} {} {}", found.process, found.resource(), found.action()))
            .collect()
    }
}

fn failed_start(message: &str) -> v1::RegisterAgentRequest {
    let mut request = agents::heartbeat(0, ["t0-main".to_owned()].into_iter());
    request.endpoints[0].status = Some(v1::EndpointStatus {
        state: v1::EndpointState::Failed.into(),
        message: message.to_owned(),
        ..Default::default()
    });
    request
}

#[test]
fn service_returns_in_every_cell_and_only_the_sick_node_loses_work() {
    let seeds = if is_full_run() { 2 } else { 1 };
    for (seed, node) in (0..seeds)
        .flat_map(|seed| [SAFEKEEPERS[0], PAGESERVER, AGENT, GATEWAYS[0], LEADER].map(|node| (seed, node)))
    {
        // The resource is none where heartbeats stop. A clock matters once certificates look invalid.
        for (cell, faults, resource) in [
            ("disk", vec![Disk(node)], Some("disk")),
            ("incoming links", vec![Incoming(node)], Some("incoming")),
            ("outgoing links", vec![Outgoing(node)], Some("outgoing")),
            ("link to the store", vec![Store(node)], Some("store")),
            ("name resolution", vec![Outgoing(node), Store(node)], Some("")),
            ("clock", vec![Incoming(node), Outgoing(node)], Some("")),
            ("link to the controllers", vec![], None),
            ("processor", vec![Incoming(node), Outgoing(node)], None),
        ] {
            let (mut cluster, context) = (Cluster::start(seed), format!("{}: {cell}", process(node)));
            if node == LEADER && (resource.is_none() || cell == "disk") {
                cluster.0.elect(Duration::from_secs(3600));
                cluster.wait(20);
            } else {
                cluster
                    .0
                    .network
                    .down
                    .extend(resource.is_none().then_some((Link::From(node), FOREVER)));
                cluster.suffer(faults, 20);
            }
            assert!(cluster.serves(), "{context}");
            cluster.wait(100);
            let expected = [
                usize::from(node == PAGESERVER),
                2 * usize::from(node == AGENT && resource != Some("store")),
                0,
            ];
            assert_eq!((cluster.serves(), cluster.moves()), (true, expected), "{context}");
            let (findings, blame) = (
                cluster.findings(),
                format!("{} {}", process(node), resource.unwrap_or_default()),
            );
            assert!(
                findings.iter().all(|found| found.starts_with(&blame)),
                "{context}: {findings:?}"
            );
            assert!(
                findings.len() == 1 || expected == [0; 3] || resource.is_none(),
                "{context}"
            );
        }
    }
}

#[test]
fn one_broken_link_moves_only_the_endpoints_that_need_it() {
    let [first, second, ..] = SAFEKEEPERS;
    for (faults, moves) in [
        (vec![Between(AGENT, PAGESERVER)], [0, 1, 0]),
        (vec![Between(AGENTS[1], PAGESERVER)], [0; 3]),
        (vec![Outgoing(AGENTS[1]), Outgoing(AGENTS[2])], [0; 3]),
        (vec![Between(AGENT, first), Between(PAGESERVER, first)], [0; 3]),
        (vec![Between(AGENT, first), Disk(second)], [0, 2, 0]),
        (vec![Between(LEADER, AGENT)], [0; 3]),
        (AGENTS.map(|agent| Between(agent, PAGESERVER)).into(), [1, 0, 0]),
        (vec![Disk(PAGESERVER), Disk(AGENT), Incoming(first)], [1, 2, 0]),
    ] {
        let mut cluster = Cluster::start(0);
        cluster.suffer(faults.clone(), 100);
        assert_eq!((cluster.serves(), cluster.moves()), (true, moves), "{faults:?}");
        assert!(!cluster.findings().is_empty(), "{faults:?}");
    }
}

#[test]
fn a_shared_fault_moves_nothing_whoever_notices_its_start_or_end_first() {
    let kinds: [fn(NodeId) -> Fault; 4] = [Disk, Store, Incoming, Outgoing];
    for (kind, nodes) in kinds
        .into_iter()
        .flat_map(|kind| [(kind, PAGESERVERS), (kind, AGENTS)])
    {
        for seconds in [4, 6, 30] {
            let (mut cluster, first) = (Cluster::start(0), [kind(nodes[0])]);
            cluster.suffer(first, 2);
            cluster.suffer(nodes.map(kind), seconds);
            cluster.suffer(first, 2);
            cluster.suffer([], 20);
            assert_eq!(
                (cluster.moves(), cluster.findings()),
                ([0; 3], vec![]),
                "{first:?} for {seconds} s"
            );
        }
    }
}

#[test]
fn no_shard_moves_to_an_idle_pageserver_that_has_no_store() {
    let mut cluster = Cluster::start(0);
    cluster.suffer(
        [Disk(PAGESERVER), Store(PAGESERVERS[1]), Store(PAGESERVERS[2])],
        60,
    );
    assert_eq!(cluster.moves(), [0; 3]);
}

#[test]
fn a_fault_that_follows_the_work_moves_it_ever_more_rarely() {
    let mut cluster = Cluster::start(0);
    for _ in 0..1800 {
        let found = cluster.0.log.state.find_endpoint("t0-main").unwrap();
        let hosts = [
            found.tenant.1.shards[0].node,
            cluster.0.agents.owner(found).unwrap().0,
        ];
        cluster.suffer(hosts.map(Disk), 1);
    }
    let [shards, endpoints, _] = cluster.moves();
    assert!(
        (3..=16).contains(&shards) && (3..=32).contains(&endpoints),
        "{shards}, {endpoints}"
    );
}

#[test]
fn short_faults_move_nothing_but_frequent_ones_do() {
    for (pause, moves) in [(8, 0), (2, 1)] {
        let mut cluster = Cluster::start(0);
        for _ in 0..10 {
            cluster.suffer([Disk(PAGESERVER)], 8);
            cluster.suffer([], pause);
        }
        assert_eq!(cluster.moves(), [moves, 0, 0]);
    }
}

#[test]
fn a_sick_safekeeper_is_replaced_like_a_dead_one() {
    let mut cluster = Cluster::start(0);
    cluster.suffer([Disk(SAFEKEEPERS[0])], 590);
    assert_eq!(
        (cluster.findings(), cluster.moves()),
        (vec!["safekeeper 1 disk waiting".to_owned()], [0; 3])
    );
    cluster.wait(60);
    assert_eq!(
        (cluster.moves(), cluster.0.log.state.loads()[&SAFEKEEPERS[0]]),
        ([0, 0, 2], 0)
    );
}

#[test]
fn a_gateway_steps_aside_only_for_a_working_one() {
    let mut cluster = Cluster::start(0);
    let avoided = |cluster: &Cluster| GATEWAYS.map(|gateway| cluster.0.sickness.orders[&gateway].avoid.len());
    cluster.suffer([Between(GATEWAYS[0], AGENT)], 20);
    assert_eq!(avoided(&cluster), [1, 0]);
    assert_eq!(
        current(&mut cluster.0.leaders).core.gateway().unwrap().address,
        GATEWAYS[1].to_string()
    );
    cluster.suffer([], 20);
    cluster.suffer(GATEWAYS.map(Outgoing), 20);
    assert_eq!((avoided(&cluster), cluster.moves()), ([0, 0], [0; 3]));
}

#[test]
fn a_start_is_tried_elsewhere_only_if_the_host_is_to_blame() {
    for (message, is_automatic, moves) in [
        ("No space left on device (os error 28)", true, 2),
        ("No space left on device (os error 28)", false, 0),
        (
            "FATAL: could not map anonymous shared memory: Cannot allocate memory",
            true,
            0,
        ),
    ] {
        let mut cluster = Cluster::start(0);
        let began = cluster.0.log.now;
        for second in 0..1300 {
            let (core, state) = (&mut current(&mut cluster.0.leaders).core, &cluster.0.log.state);
            core.advance(began + Duration::from_secs(second));
            // Only the report of the endpoint's own agent counts.
            for agent in AGENTS.map(agents::name) {
                endpoints::heartbeat(core, state, &agent, failed_start(message)).unwrap();
            }
            core.assess_health(state, is_automatic);
            endpoints::plan(core, state)
                .into_iter()
                .for_each(|change| cluster.apply(change));
        }
        assert_eq!(cluster.moves(), [0, moves, 0], "{message}");
    }
}

#[test]
fn a_sick_node_does_not_suspend_the_failover_of_dead_ones() {
    let mut cluster = Cluster::start(0);
    cluster.suffer([Disk(PAGESERVER)], 6);
    cluster
        .0
        .network
        .down
        .extend([SAFEKEEPERS[0], PAGESERVERS[1]].map(|node| (Link::From(node), FOREVER)));
    cluster.wait(20);
    assert_eq!(cluster.0.log.state.loads()[&PAGESERVERS[2]], 2);
}

#[test]
fn the_first_upgraded_agent_is_no_majority() {
    let mut cluster = Cluster::start(0);
    cluster.0.sickness.old = AGENTS[..2].into();
    cluster.suffer([Between(AGENTS[2], PAGESERVER)], 60);
    assert_eq!(cluster.moves(), [0; 3]);
}

#[test]
fn the_other_members_are_no_spare_safekeepers() {
    let mut cluster = Cluster::start(0);
    cluster.0.network.down.insert(Link::From(SAFEKEEPERS[3]), FOREVER);
    cluster.suffer([Disk(SAFEKEEPERS[0])], 20);
    assert_eq!(cluster.findings(), ["safekeeper 1 disk no_spare"]);
}

#[test]
fn a_pageserver_that_is_down_keeps_its_shards_while_no_other_has_the_store() {
    for (faults, moves) in [(PAGESERVERS.map(Store).into(), 0), (vec![], 1)] {
        let mut cluster = Cluster::start(0);
        cluster
            .0
            .network
            .down
            .extend([Link::Store, Link::From(PAGESERVER)].map(|link| (link, FOREVER)));
        cluster.suffer(faults, 60);
        assert_eq!(cluster.moves(), [moves, 0, 0]);
        cluster.suffer([], 10);
        assert_eq!(cluster.moves(), [1, 0, 0]);
    }
}

#[test]
fn a_leader_resigns_over_nodes_that_others_reach() {
    for (faults, resigns) in [
        (vec![Outgoing(LEADER)], true),
        (PAGESERVERS.map(Incoming).into(), false),
    ] {
        let mut cluster = Cluster::start(0);
        cluster.suffer(faults, 20);
        assert_eq!(!cluster.0.sickness.orders[&LEADER].avoid.is_empty(), resigns);
    }
}

#[test]
fn connection_strings_leave_a_gateway_that_accepts_no_connections() {
    let mut cluster = Cluster::start(0);
    cluster.suffer([Incoming(GATEWAYS[0])], 20);
    assert_eq!(cluster.findings(), ["gateway 31 incoming failover"]);
    assert_eq!(
        current(&mut cluster.0.leaders).core.gateway().unwrap().address,
        "32"
    );
}

#[test]
fn a_host_that_once_failed_a_start_can_take_the_endpoint_back() {
    let mut cluster = Cluster::start(0);
    cluster.0.network.down.insert(Link::From(AGENTS[2]), FOREVER);
    cluster.wait(10);
    let (core, state) = (&mut current(&mut cluster.0.leaders).core, &cluster.0.log.state);
    endpoints::heartbeat(
        core,
        state,
        &agents::name(AGENT),
        failed_start("No space left on device"),
    )
    .unwrap();
    endpoints::plan(core, state)
        .into_iter()
        .for_each(|change| cluster.apply(change));
    cluster.wait(10);
    cluster.suffer([Disk(AGENTS[1])], 20);
    assert_eq!((cluster.serves(), cluster.moves()), (true, [0, 2, 0]));
}
