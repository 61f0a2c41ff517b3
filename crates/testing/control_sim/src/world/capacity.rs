//! Endpoints that want more than the agents have, while they are resized, agents are drained or restart, and leaders change.

use std::collections::HashMap;
use std::time::Duration;

use lakebed_proto::resources::{MIN_CPU_MILLIS, MIN_MEMORY_BYTES, Resources};
use lakebed_proto::v1;
use rand::Rng;
use tonic::Request;

use crate::agents::{AGENTS, CAPACITY, starts};
use crate::grpc::Pending;
use crate::rules::{Checked, Rule};
use crate::site::{simulate, site, wait};
use crate::tests::{is_full_run, scenario};
use crate::users::operators;

const REPLICAS: u64 = 8;

pub(super) fn options(minimum: Resources) -> v1::EndpointChange {
    let settings = [
        (MIN_CPU_MILLIS, minimum.cpu_millis),
        (MIN_MEMORY_BYTES, minimum.memory_bytes),
    ];
    let set = settings.into_iter().filter(|(_, value)| *value > 0);
    message!(EndpointChange {
        idle_timeout_ms: 0_u64,
        set: set
            .map(|(name, value)| (name.to_owned(), value.to_string()))
            .collect::<HashMap<_, _>>()
    })
}

pub(super) async fn create(id: u64, minimum: Resources) {
    let name = format!("r{id}");
    rpc!(
        create_endpoint,
        CreateEndpointRequest {
            tenant: "t0",
            name: name,
            mode: v1::EndpointMode::Replica,
            options: options(minimum)
        }
    )
    .await
    .unwrap();
}

fn resize(id: u64, minimum: Resources) -> Pending<v1::EndpointInfo> {
    rpc!(
        update_endpoint,
        UpdateEndpointRequest {
            name: format!("r{id}"),
            change: options(minimum)
        }
    )
}

fn churn(seed: u64, claimed_capacity: Resources) -> Checked<Vec<String>> {
    let any = || {
        site(|s| {
            Resources::new(
                s.random.random_range(100..3000),
                s.random.random_range(1 << 28..3 << 30),
            )
        })
    };
    let work = async move {
        site(|s| s.agents.claimed_capacity = Some(claimed_capacity));
        super::sick_nodes::start().await;
        for id in 0..REPLICAS {
            create(id, any()).await;
        }
        for _ in 0..100 {
            let (agent, id) = site(|s| {
                (
                    AGENTS[s.random.random_range(0..3)],
                    s.random.random_range(0..REPLICAS),
                )
            });
            match site(|s| s.random.random_range(0..20)) {
                0 => site(|s| s.elect(Duration::ZERO)),
                1 => site(|s| s.restart_agent(agent)),
                kind @ 2..5 => drop(tokio::spawn(operators::drain(agent, kind == 2))),
                5..12 => drop(tokio::spawn(resize(id, any()))),
                12..15 => site(|s| {
                    drop(
                        s.agents
                            .running
                            .contains_key(&agent)
                            .then(|| s.stop_compute(agent, &format!("r{id}"))),
                    )
                }),
                _ => drop(tokio::spawn(starts::connect(format!("r{id}")))),
            }
            wait(1).await;
        }
    };
    simulate(seed, None, false, Box::pin(work))
}

#[test]
fn minimums_never_exceed_an_agent() {
    for seed in 0..if is_full_run() { 40 } else { 2 } {
        assert_eq!(churn(seed, CAPACITY).err(), None, "seed {seed}");
    }
    // The mutant: a leader for which everything fits.
    let unlimited = Resources::new(u64::MAX, u64::MAX);
    assert_eq!(churn(0, unlimited).unwrap_err().rule, Rule::MinimumsFitAgents);
}

async fn first_agent_later() -> v1::AgentLoad {
    wait(30).await;
    rpc!(list_agents, Request::new(Default::default()))
        .await
        .unwrap()
        .agents
        .remove(0)
}

#[test]
fn a_drain_waits_for_room_and_outlasts_its_leader() {
    scenario(0, async {
        super::sick_nodes::start().await;
        for id in 0..4 {
            create(id, CAPACITY).await;
            wait(3).await;
        }
        operators::drain(AGENTS[0], true).await.unwrap();
        let load = first_agent_later().await;
        assert!(
            matches!(&load.waiting_for[..], [reason] if reason.contains("has room")),
            "{load:?}"
        );
        let problems: Vec<_> = site(|s| s.group.leader().core().agents.shortages().collect());
        assert!(
            matches!(&problems[..], [one] if one.what.contains("r3, whose minimum is 4 CPUs")),
            "{problems:?}"
        );

        site(|s| s.elect(Duration::ZERO));
        for id in 0..4 {
            resize(id, Resources::new(1000, 1 << 20)).await.unwrap();
        }
        assert!(first_agent_later().await.drained);
        assert!(site(|s| s.agents.have_settled(&s.log.state)));
        operators::drain(AGENTS[0], false).await.unwrap();
        assert!(!first_agent_later().await.draining);
    });
}
