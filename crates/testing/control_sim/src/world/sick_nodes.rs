//! Lasting faults in a cluster with the default timeouts and nothing else wrong: does service return, and what moves?

use std::time::Duration;

use futures::FutureExt;
use lakebed_placement::state::FORMAT;
use lakebed_placement::{Command, Retention};
use lakebed_types::{NodeId, TenantId, TimelineId};

use crate::agents::{self, AGENTS, starts};
use crate::network::{self, Link};
use crate::nodes::{PAGESERVERS, SAFEKEEPERS};
use crate::sickness::Fault::{self, Between, Disk, Incoming, Outgoing, Store};
use crate::sickness::{self, GATEWAYS, LEADER};
use crate::site::{Site, site, wait};
use crate::tests::{is_full_run, scenario};
use crate::users;

const FOREVER: Duration = Duration::MAX;
const AGENT: NodeId = AGENTS[0];
const PAGESERVER: NodeId = PAGESERVERS[0];

/// Tenants `t0` and `t1` have their shards on the first two pageservers, and both run on the first agent.
pub(super) async fn start() {
    super::form(FORMAT).await;
    for (name, pageserver) in ["t0", "t1"].into_iter().zip(PAGESERVERS) {
        let id = [pageserver.0 as u8; 16];
        let create = Command::CreateTenant {
            tenant: TenantId(id),
            name: name.parse().unwrap(),
            branch: "main".parse().unwrap(),
            timeline: TimelineId(id),
            shards: vec![pageserver],
            safekeepers: SAFEKEEPERS[..3].iter().copied().collect(),
            retention: Retention::USUAL,
        };
        assert!(site(|s| s.apply(create)));
        users::create_tenant(message!(CreateTenantRequest { name: name }))
            .await
            .unwrap();
        let name = format!("{name}-main");
        rpc!(
            claim_endpoint,
            ClaimEndpointRequest {
                name: &name,
                agent: agents::name(AGENT).as_str(),
                running: true
            }
        )
        .await
        .unwrap();
        starts::connect(name).await.unwrap();
    }
    wait(6).await;
    assert!(site(serves));
    site(|s| s.log.events.clear());
}

fn trial(work: impl Future<Output = ()>) {
    scenario(1, start().then(|()| work));
}

async fn suffer(faults: impl IntoIterator<Item = Fault>, seconds: u64) {
    site(|s| s.sickness.faults = faults.into_iter().map(|fault| (fault, FOREVER)).collect());
    wait(seconds).await;
}

fn cut(links: impl IntoIterator<Item = Link>) {
    site(|s| {
        s.network
            .down
            .extend(links.into_iter().map(|link| (link, FOREVER)))
    });
}

/// Whether every endpoint can be reached through a gateway, read its pages and commit.
fn serves(s: &mut Site) -> bool {
    let uses = |from, to| s.sickness.reaches(from, to) && !s.sickness.has(Disk(to));
    s.log.state.endpoints().all(|found| {
        let Some(agent) = s.agents.host(found) else {
            return false;
        };
        let (members, pageserver) = (&found.timeline.1.safekeepers, found.tenant.1.shards[0].node);
        GATEWAYS.iter().any(|gateway| uses(*gateway, agent))
            && members.is_quorum(|member| uses(agent, member))
            && uses(agent, pageserver)
            && s.nodes.pageservers[&pageserver]
                .list()
                .iter()
                .any(|(tenant, _)| *tenant == found.tenant.0)
            && !s.sickness.has(Store(pageserver))
            && members.current.iter().any(|member| uses(pageserver, *member))
    })
}

/// How often shards, endpoints and safekeepers have moved.
pub(super) fn moved() -> [usize; 3] {
    let count = |kind| site(|s| s.log.events.iter().filter(|event| *event == kind).count());
    [
        count("MoveShards"),
        count("Endpoint(Assign") + count("Tables(Takeover(Begin"),
        count("ReplaceSafekeeper"),
    ]
}

fn findings() -> Vec<String> {
    site(|s| {
        let core = s.group.leader().core();
        core.health
            .findings()
            .map(|found| format!("{} {} {}", found.process, found.resource(), found.action()))
            .collect()
    })
}

fn gateway() -> Option<NodeId> {
    site(|s| network::node(&s.group.leader().core().gateway()?.address))
}

/// Makes `t0-main` start again, which fails on these agents.
async fn fail_start(agents: &[NodeId], defect: &'static str) {
    site(|s| {
        agents
            .iter()
            .for_each(|agent| s.agents.get(*agent).defect = Some(defect));
        s.stop_compute(AGENT, "t0-main");
    });
    starts::connect("t0-main".to_owned()).await.unwrap_err();
}

#[test]
fn service_returns_in_every_cell_and_only_the_sick_node_loses_work() {
    for node in [SAFEKEEPERS[0], PAGESERVER, AGENT, GATEWAYS[0], LEADER] {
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
            // These two combine the faults of other cells.
            if !is_full_run() && matches!(cell, "name resolution" | "processor") {
                continue;
            }
            let context = format!("{}: {cell}", sickness::process(node));
            trial(async {
                if node == LEADER && (resource.is_none() || cell == "disk") {
                    site(|s| s.elect(Duration::ZERO));
                    wait(20).await;
                } else {
                    cut(resource.is_none().then_some(Link::From(node)));
                    suffer(faults, 20).await;
                }
                assert!(site(serves), "{context}");
                wait(if is_full_run() { 100 } else { 4 }).await;
                let expected = [
                    usize::from(node == PAGESERVER),
                    2 * usize::from(node == AGENT && resource != Some("store")),
                    0,
                ];
                assert_eq!((site(serves), moved()), (true, expected), "{context}");
                let (findings, blame) = (
                    findings(),
                    format!("{} {}", sickness::process(node), resource.unwrap_or_default()),
                );
                assert!(
                    findings.iter().all(|found| found.starts_with(&blame)),
                    "{context}: {findings:?}"
                );
                assert!(
                    findings.len() == 1 || expected == [0; 3] || resource.is_none(),
                    "{context}"
                );
            });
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
        trial(async {
            suffer(faults.clone(), 100).await;
            assert_eq!((site(serves), moved()), (true, moves), "{faults:?}");
            assert!(!findings().is_empty(), "{faults:?}");
        });
    }
}

#[test]
fn a_shared_fault_moves_nothing_whoever_notices_its_start_or_end_first() {
    let kinds: [fn(NodeId) -> Fault; 4] = [Disk, Store, Incoming, Outgoing];
    for (kind, nodes) in kinds
        .into_iter()
        .flat_map(|kind| [(kind, PAGESERVERS), (kind, AGENTS)])
    {
        for seconds in [6, 4, 30].into_iter().take(if is_full_run() { 3 } else { 1 }) {
            let first = [kind(nodes[0])];
            trial(async {
                suffer(first, 2).await;
                suffer(nodes.map(kind), seconds).await;
                suffer(first, 2).await;
                suffer([], 20).await;
                assert_eq!(
                    (moved(), findings()),
                    ([0; 3], vec![]),
                    "{first:?} for {seconds} s"
                );
            });
        }
    }
}

#[test]
fn no_shard_moves_to_an_idle_pageserver_that_has_no_store() {
    trial(async {
        suffer(
            [Disk(PAGESERVER), Store(PAGESERVERS[1]), Store(PAGESERVERS[2])],
            60,
        )
        .await;
        assert_eq!(moved(), [0; 3]);
    });
}

#[test]
#[ignore = "half an hour of virtual time: run ./test --full"]
fn a_fault_that_follows_the_work_moves_it_ever_more_rarely() {
    trial(async {
        for _ in 0..1800 {
            let hosts = site(|s| {
                let found = s.log.state.find_endpoint("t0-main").unwrap();
                [
                    found.tenant.1.shards[0].node,
                    AGENTS
                        .into_iter()
                        .find(|it| found.endpoint.agent == Some(agents::name(*it)))
                        .unwrap(),
                ]
            });
            suffer(hosts.map(Disk), 1).await;
        }
        let [shards, endpoints, _] = moved();
        assert!(
            (3..=16).contains(&shards) && (3..=32).contains(&endpoints),
            "{shards}, {endpoints}"
        );
    });
}

#[test]
fn short_faults_move_nothing_but_frequent_ones_do() {
    for (pause, moves) in [(8, 0), (2, 1)] {
        trial(async {
            for _ in 0..10 {
                suffer([Disk(PAGESERVER)], 8).await;
                suffer([], pause).await;
            }
            assert_eq!(moved(), [moves, 0, 0]);
        });
    }
}

#[test]
fn a_sick_safekeeper_is_replaced_like_a_dead_one() {
    trial(async {
        suffer([Disk(SAFEKEEPERS[0])], 590).await;
        assert_eq!(
            (findings(), moved()),
            (vec!["safekeeper 1 disk waiting".to_owned()], [0; 3])
        );
        wait(60).await;
        assert_eq!(
            (moved(), site(|s| s.log.state.loads())[&SAFEKEEPERS[0]]),
            ([0, 0, 2], 0)
        );
    });
}

#[test]
fn a_gateway_steps_aside_only_for_a_working_one() {
    trial(async {
        let avoided = || GATEWAYS.map(|gateway| site(|s| s.sickness.orders[&gateway].avoid.len()));
        suffer([Between(GATEWAYS[0], AGENT)], 20).await;
        assert_eq!(avoided(), [1, 0]);
        assert_eq!(gateway(), Some(GATEWAYS[1]));
        suffer([], 20).await;
        suffer(GATEWAYS.map(Outgoing), 20).await;
        assert_eq!((avoided(), moved()), ([0, 0], [0; 3]));
    });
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
        scenario(1, async {
            site(|s| s.group.config.auto_repair = is_automatic);
            start().await;
            fail_start(&AGENTS, message).await;
            for _ in 0..if is_full_run() { 130 } else { 6 } {
                wait(10).await;
                starts::connect("t0-main".to_owned()).await.unwrap_err();
            }
            assert_eq!(moved(), [0, moves, 0], "{message}");
        });
    }
}

#[test]
fn a_sick_node_does_not_suspend_the_failover_of_dead_ones() {
    trial(async {
        suffer([Disk(PAGESERVER)], 6).await;
        cut([SAFEKEEPERS[0], PAGESERVERS[1]].map(Link::From));
        wait(20).await;
        assert_eq!(site(|s| s.log.state.loads())[&PAGESERVERS[2]], 2);
    });
}

#[test]
fn the_first_upgraded_agent_is_no_majority() {
    trial(async {
        site(|s| s.sickness.old = AGENTS[..2].into());
        suffer([Between(AGENTS[2], PAGESERVER)], 60).await;
        assert_eq!(moved(), [0; 3]);
    });
}

#[test]
fn the_other_members_are_no_spare_safekeepers() {
    trial(async {
        cut([Link::From(SAFEKEEPERS[3])]);
        suffer([Disk(SAFEKEEPERS[0])], 20).await;
        assert_eq!(findings(), ["safekeeper 1 disk no_spare"]);
    });
}

#[test]
fn a_pageserver_that_is_down_keeps_its_shards_while_no_other_has_the_store() {
    for (faults, moves) in [(PAGESERVERS.map(Store).into(), 0), (vec![], 1)] {
        trial(async {
            cut([Link::Store, Link::From(PAGESERVER)]);
            suffer(faults, 60).await;
            assert_eq!(moved(), [moves, 0, 0]);
            suffer([], 10).await;
            assert_eq!(moved(), [1, 0, 0]);
        });
    }
}

#[test]
fn a_leader_resigns_over_nodes_that_others_reach() {
    for (faults, resigns) in [
        (vec![Outgoing(LEADER)], true),
        (PAGESERVERS.map(Incoming).into(), false),
    ] {
        trial(async {
            suffer(faults, 20).await;
            assert_eq!(site(|s| s.group.term > 1), resigns);
        });
    }
}

#[test]
fn connection_strings_leave_a_gateway_that_accepts_no_connections() {
    trial(async {
        suffer([Incoming(GATEWAYS[0])], 20).await;
        assert_eq!(findings(), ["gateway n31:1 incoming failover"]);
        assert_eq!(gateway(), Some(GATEWAYS[1]));
    });
}

#[test]
fn a_host_that_once_failed_a_start_can_take_the_endpoint_back() {
    trial(async {
        cut([Link::From(AGENTS[2])]);
        wait(10).await;
        fail_start(&[AGENT], "No space left on device").await;
        site(|s| s.agents.get(AGENT).defect = None);
        wait(3).await;
        starts::connect("t0-main".to_owned()).await.unwrap();
        wait(10).await;
        suffer([Disk(AGENTS[1])], 20).await;
        assert_eq!((site(serves), moved()), (true, [0, 2, 0]));
    });
}
