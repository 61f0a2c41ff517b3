//! A primary with a standby, beside one without, and the warming before a move.

use std::time::Duration;

use lakebed_placement::Condition;
use lakebed_proto::v1::{EndpointMode, NewLimit, StandbyState};
use lakebed_types::NodeId;
use tokio::time::{sleep, timeout};

use super::sick_nodes::{moved, start};
use crate::agents::{self, AGENTS};
use crate::network::{self, Link};
use crate::nodes::{PAGESERVERS, SAFEKEEPERS, send_heartbeats};
use crate::site::{site, wait};
use crate::tests::scenario;
use crate::users::operators;

const MAIN: &str = "t0-main";
const HOST: [NodeId; 3] = [AGENTS[0], PAGESERVERS[0], SAFEKEEPERS[0]];

fn warm_standby() -> Option<NodeId> {
    let status = site(|s| s.group.leader().core().standbys.all().get(MAIN).cloned())?;
    AGENTS
        .into_iter()
        .find(|it| agents::name(*it).as_str() == status.agent && status.state() == StandbyState::Warm)
}

fn host() -> Option<NodeId> {
    site(|s| s.agents.host(s.log.state.find_endpoint(MAIN)?))
}

/// Every message is lost, until the links are cleared.
fn cut(nodes: &[NodeId]) {
    let links = nodes.iter().flat_map(|node| [Link::To(*node), Link::From(*node)]);
    site(|s| s.network.down.extend(links.map(|link| (link, Duration::MAX))));
}

pub(super) fn freeze(nodes: &[NodeId]) {
    cut(nodes);
    site(|s| {
        s.network
            .frozen
            .extend(nodes.iter().map(|node| (*node, s.log.now)))
    });
}

fn trial(seed: u64, work: impl AsyncFnOnce(NodeId)) {
    scenario(seed, async {
        start().await;
        operators::stand_by(MAIN, true).await.unwrap();
        wait(3).await;
        sleep(site(|s| s.up_to(1000))).await;
        work(warm_standby().unwrap()).await;
    });
}

#[test]
fn requests_without_effect_leave_a_downgrade_possible() {
    scenario(0, async {
        start().await;
        rpc!(
            create_endpoint,
            CreateEndpointRequest {
                tenant: "t0",
                name: "replica",
                mode: EndpointMode::Replica
            }
        )
        .await
        .unwrap();
        let format = || site(|s| s.log.state.0.format());
        assert!(operators::stand_by("replica", true).await.is_err());
        assert_eq!(format(), 9);
        rpc!(
            set_limits,
            SetLimitsRequest {
                tenant: "t0",
                local_disk_bytes: NewLimit { value: None }
            }
        )
        .await
        .unwrap();
        assert_eq!(format(), 9);
        operators::stand_by(MAIN, true).await.unwrap();
        assert_eq!(format(), 10);
    });
}

#[test]
fn the_standby_serves_within_half_of_the_node_timeout() {
    for seed in 0..4 {
        trial(seed, async |standby| {
            freeze(&HOST);
            if seed % 2 == 1 {
                site(|s| s.elect(Duration::ZERO));
            }
            sleep(Duration::from_millis(2500)).await;
            assert_eq!((host(), moved()), (Some(standby), [1, 1, 0]), "seed {seed}");
            wait(8).await;
            agents::starts::connect("t1-main".to_owned()).await.unwrap();
            assert_eq!(moved(), [1, 2, 0]);
            assert!(warm_standby().is_some_and(|next| ![standby, AGENTS[0]].contains(&next)));
        });
    }
}

/// Freezes the host just before an election, which the survivors' heartbeats have been waiting for.
async fn lose_with_the_leader() {
    freeze(&HOST);
    sleep(Duration::from_millis(1400)).await;
    site(|s| s.elect(Duration::ZERO));
    sleep(Duration::from_millis(20)).await;
    for &agent in &AGENTS[1..] {
        tokio::spawn(network::from(agent, site(|s| s.agents.report(agent, false))));
    }
    for &node in PAGESERVERS[1..].iter().chain(&SAFEKEEPERS[1..]) {
        tokio::spawn(timeout(Duration::from_millis(500), send_heartbeats(node)));
    }
}

#[test]
fn a_new_leader_acts_as_soon_as_it_has_heard_the_survivors() {
    for is_transfer in [false, true] {
        trial(1, async |standby| {
            lose_with_the_leader().await;
            site(|s| s.group.leader().core().standbys.had_no_timeout = is_transfer);
            sleep(Duration::from_millis(600)).await;
            if is_transfer {
                sleep(Duration::from_millis(800)).await;
                assert_eq!(moved(), [0; 3]);
                wait(1).await;
            }
            assert_eq!((host(), moved()), (Some(standby), [1, 1, 0]), "{is_transfer}");
        });
    }
}

#[test]
fn a_new_leader_does_not_hurry_for_a_pageserver_alone() {
    trial(1, async |_| {
        site(|s| s.elect(Duration::ZERO));
        freeze(&PAGESERVERS[..1]);
        sleep(Duration::from_millis(500)).await;
        site(|s| s.network.down.clear());
        wait(5).await;
        assert_eq!(moved(), [0; 3]);
    });
}

#[test]
fn new_caches_are_filled_only_after_the_failover() {
    for has_election in [false, true] {
        trial(1, async |standby| {
            let count = |kind| site(|s| s.log.events.iter().filter(|it| *it == kind).count());
            site(|s| s.log.events.clear());
            match has_election {
                true => lose_with_the_leader().await,
                false => freeze(&HOST),
            }
            wait(4).await;
            let next = site(|s| s.group.leader().core().standbys.all()[MAIN].agent.clone());
            assert_eq!((host(), next.as_str()), (Some(standby), ""), "{has_election}");
            wait(9).await;
            assert!(warm_standby().is_some());
            assert_eq!(count("PlaceSecondaries"), 0);
            wait(5).await;
            assert_eq!(count("PlaceSecondaries"), 1);
        });
    }
}

#[test]
fn nothing_moves_early_without_every_witness() {
    let faults: [(&str, fn()); 5] = [
        ("the compute still writes", || cut(&[AGENTS[0]])),
        ("most nodes are silent", || {
            freeze(&[&HOST[..], &SAFEKEEPERS[1..2]].concat())
        }),
        ("another tenant's pageserver", || cut(&[PAGESERVERS[1]])),
        ("slow nodes", || {
            site(|s| s.network.slow = HOST.map(|node| (node, 20_000)).into())
        }),
        ("a stalled leader", || {
            site(|s| s.group.stalled_until = s.log.now + Duration::from_millis(2500))
        }),
    ];
    for (name, fault) in faults {
        trial(1, async |_| {
            fault();
            sleep(Duration::from_millis(3500)).await;
            assert_eq!(moved(), [0; 3], "{name}");
        });
    }
}

#[test]
fn pauses_of_a_second_move_nothing() {
    trial(1, async |standby| {
        for _ in 0..10 {
            freeze(&HOST);
            wait(1).await;
            site(|s| s.network.down.clear());
            sleep(Duration::from_millis(4130)).await;
        }
        assert_eq!((moved(), warm_standby()), ([0; 3], Some(standby)));
    });
}

#[test]
fn a_drain_moves_the_primary_to_its_standby_and_the_standby_on() {
    trial(1, async |first| {
        operators::drain(first, true).await.unwrap();
        wait(3).await;
        let second = warm_standby().filter(|it| *it != first).unwrap();
        operators::drain(first, false).await.unwrap();
        operators::drain(AGENTS[0], true).await.unwrap();
        wait(10).await;
        assert_eq!((host(), warm_standby()), (Some(second), Some(first)));
        operators::stand_by(MAIN, false).await.unwrap();
        wait(1).await;
        assert_eq!(warm_standby(), None);
    });
}

#[test]
fn a_pageserver_that_has_lost_its_shard_early_must_settle_again() {
    trial(1, async |_| {
        let condition = || site(|s| s.group.leader().core().nodes.condition(PAGESERVERS[0]));
        wait(60).await;
        assert_eq!(condition(), Condition::Steady);
        cut(&[PAGESERVERS[0]]);
        sleep(Duration::from_millis(2500)).await;
        site(|s| s.network.down.clear());
        wait(2).await;
        assert_eq!((moved(), condition()), ([1, 0, 0], Condition::Up));
    });
}

fn warmer() -> Option<NodeId> {
    AGENTS
        .into_iter()
        .find(|it| site(|s| s.agents.get(*it).warmed.contains(MAIN)))
}

/// Drains a primary without a standby, whose next agent needs `seconds` to warm its cache. `work` begins 5 seconds later.
fn drain_trial(seconds: u64, work: impl AsyncFnOnce(NodeId)) {
    scenario(1, async {
        start().await;
        site(|s| {
            (s.agents.cached_bytes, s.agents.warm_at) = (1 << 40, s.log.now + Duration::from_secs(seconds))
        });
        operators::drain(AGENTS[0], true).await.unwrap();
        wait(5).await;
        work(warmer().unwrap()).await;
    });
}

#[test]
fn a_move_waits_for_a_warm_cache_until_its_deadline() {
    for (warming, waited, has_election) in [(20, 20, false), (20, 20, true), (600, 60, false)] {
        drain_trial(warming, async |next| {
            if has_election {
                site(|s| s.elect(Duration::ZERO));
            }
            wait(waited - 7).await;
            assert_eq!((host(), warmer()), (Some(AGENTS[0]), Some(next)));
            wait(9).await;
            assert_eq!((host(), warmer()), (Some(next), None));
        });
    }
}

#[test]
fn neither_force_nor_a_failover_waits_for_a_warm_cache() {
    for is_lost in [false, true] {
        drain_trial(600, async |next| {
            if is_lost {
                freeze(&AGENTS[..1]);
            } else {
                let name = agents::name(AGENTS[0]);
                rpc!(
                    drain_agent,
                    DrainAgentRequest {
                        name: name.as_str(),
                        draining: true,
                        force: true
                    }
                )
                .await
                .unwrap();
            }
            wait(10).await;
            assert_eq!(host(), Some(next));
        });
    }
}

#[test]
fn an_agent_whose_heartbeats_were_late_keeps_its_primary_longer() {
    for (late, calm, silence, stays) in [
        (2, 0, 15, true),
        (2, 0, 22, false),
        (1, 0, 7, false),
        (2, 60, 7, false),
    ] {
        trial(1, async |_| {
            for _ in 0..late {
                // From the end of a round, so that the gap is late for certain, and shorter than the node timeout.
                let rounds = || site(|s| s.agents.get(AGENTS[0]).rounds);
                let before = rounds();
                while rounds() == before {
                    sleep(Duration::from_millis(5)).await;
                }
                cut(&AGENTS[..1]);
                sleep(Duration::from_millis(2500)).await;
                site(|s| s.network.down.clear());
                wait(4).await;
            }
            wait(calm).await;
            freeze(&AGENTS[..1]);
            wait(silence).await;
            site(|s| s.network.down.clear());
            wait(3).await;
            assert_eq!(host() == Some(AGENTS[0]), stays, "{late} {calm} {silence}");
        });
    }
}

#[test]
fn an_agent_that_falls_silent_during_a_takeover_may_finish_it() {
    trial(1, async |standby| {
        let generation = || site(|s| s.log.state.find_endpoint(MAIN).unwrap().endpoint.generation);
        let before = generation();
        freeze(&AGENTS[..1]);
        while generation() == before {
            sleep(Duration::from_millis(5)).await;
        }
        let after = generation();
        let agent = agents::name(standby);
        rpc!(
            claim_endpoint,
            ClaimEndpointRequest {
                name: MAIN,
                agent: agent.as_str()
            }
        )
        .await
        .unwrap();
        freeze(&[standby]);
        wait(1).await;
        let status = site(|s| s.group.leader().core().standbys.all()[MAIN].clone());
        assert_eq!(status.message, "the previous standby is taking over");
        wait(11).await;
        site(|s| s.network.down.clear());
        wait(20).await;
        assert_eq!((host(), generation()), (Some(standby), after));
        freeze(&[standby]);
        wait(4).await;
        assert_ne!(generation(), after, "a finished takeover is no excuse");
    });
}

fn third(standby: NodeId) -> NodeId {
    AGENTS[1..].iter().copied().find(|it| *it != standby).unwrap()
}

#[test]
fn a_standby_that_is_lost_with_its_primary_delays_nothing() {
    for gap_ms in [0, 300, 1200] {
        trial(1, async |standby| {
            freeze(&AGENTS[..1]);
            sleep(Duration::from_millis(gap_ms)).await;
            freeze(&[standby]);
            wait(4).await;
            assert_eq!(host(), Some(third(standby)), "{gap_ms}");
        });
    }
}

#[test]
fn a_standby_whose_host_cannot_start_the_primary_is_passed_over_and_replaced() {
    for is_lost in [true, false] {
        trial(1, async |standby| {
            site(|s| {
                s.agents.checks_find_defects = true;
                s.agents.get(standby).defect = Some("a library is missing");
            });
            wait(62).await;
            let status = site(|s| s.group.leader().core().standbys.all()[MAIN].clone());
            assert_eq!(
                status.message,
                "its host cannot start the endpoint: a library is missing"
            );
            if is_lost {
                freeze(&AGENTS[..1]);
                wait(3).await;
                assert_eq!((host(), moved()), (Some(third(standby)), [0, 1, 0]));
            } else {
                wait(25).await;
                assert_eq!(warm_standby(), Some(third(standby)));
            }
        });
    }
}
