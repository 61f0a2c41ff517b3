//! Endpoints that want more than the agents have, while they are resized, agents are drained or restart, and leaders change.

use lakebed_controller_core::{drain, endpoints};
use lakebed_placement::endpoint::{EndpointChange, Mode, Options};
use lakebed_proto::resources::{MIN_CPU_MILLIS, MIN_MEMORY_BYTES, Resources};
use lakebed_proto::v1;
use lakebed_types::{NodeId, TenantId, TimelineId};

use super::sick_nodes::Cluster;
use super::*;
use crate::agents::{self, CAPACITY};
use crate::tests::is_full_run;

const REPLICAS: u64 = 8;

fn options(minimum: Resources) -> Options {
    let settings = [
        (MIN_CPU_MILLIS, minimum.cpu_millis),
        (MIN_MEMORY_BYTES, minimum.memory_bytes),
    ];
    Options {
        idle_timeout_ms: 0,
        settings: settings
            .map(|(name, value)| (name.to_owned(), value.to_string()))
            .into(),
        ..Options::default()
    }
}

fn create(cluster: &mut Cluster, id: u64, minimum: Resources) {
    cluster.apply(EndpointChange::Create {
        tenant: TenantId([0; 16]),
        timeline: TimelineId([0; 16]),
        name: format!("r{id}").parse().ok(),
        id: 100 + id,
        mode: Mode::Replica,
        options: options(minimum),
    });
}

fn resize(world: &mut World, id: u64, minimum: Resources) {
    let found = world.log.state.find_endpoint(&format!("r{id}")).unwrap();
    if endpoints::resize(&mut current(&mut world.leaders).core.agents, found, minimum).is_ok() {
        let change = EndpointChange::Configure {
            name: found.name.clone(),
            before: Box::new(found.endpoint.options()),
            options: Box::new(options(minimum)),
        };
        world.log.apply(change.into()).unwrap();
    }
}

fn set_draining(world: &mut World, agent: NodeId, draining: bool) {
    let core = &current(&mut world.leaders).core;
    if let Ok(change) = drain::command(core, &world.log.state, &agents::name(agent), draining, false) {
        assert_eq!(world.log.append(world.log.records(change)), Ok(true));
    }
}

/// One second, with the leader's work on drains.
fn second(world: &mut World) -> Checked {
    let core = &mut current(&mut world.leaders).core;
    for order in drain::plan(core, &world.log.state) {
        let found = world.log.state.find_endpoint(&order.endpoint).unwrap();
        let change = EndpointChange::Assign {
            name: found.name.clone(),
            generation: found.endpoint.generation,
            agent: order.to.clone(),
            take_over: false,
        };
        world.agents.stop(&order.endpoint);
        world.log.apply(change.into())?;
        drain::finished(core, order, None);
    }
    world.second()?;
    world.agents.check_minimums(&world.log.state)
}

fn churn(seed: u64, reported_capacity: Resources) -> Checked {
    let mut cluster = Cluster::start(seed);
    let any =
        |random: &mut StdRng| Resources::new(random.random_range(0..3000), random.random_range(0..3 << 30));
    for id in 0..REPLICAS {
        let minimum = any(&mut cluster.0.random);
        create(&mut cluster, id, minimum);
    }
    let world = &mut cluster.0;
    world.agents.reported_capacity = reported_capacity;
    for _ in 0..100 {
        let random = &mut world.random;
        let (agent, id, minimum) = (
            AGENTS[random.random_range(0..3)],
            random.random_range(0..REPLICAS),
            any(random),
        );
        match random.random_range(0..20) {
            0 => world.elect(world.log.now),
            1 => world
                .agents
                .restart(agent, random, &world.log, &mut world.network),
            kind @ 2..5 => set_draining(world, agent, kind == 2),
            5..12 => resize(world, id, minimum),
            _ => world.agents.use_endpoint(&world.log.state, random),
        }
        second(world)?;
    }
    Ok(())
}

#[test]
fn minimums_never_exceed_an_agent() {
    for seed in 0..if is_full_run() { 40 } else { 8 } {
        assert_eq!(churn(seed, CAPACITY), Ok(()), "seed {seed}");
    }
    // The mutant: a leader for which everything fits.
    let unlimited = Resources::new(u64::MAX, u64::MAX);
    assert_eq!(churn(0, unlimited).unwrap_err().rule, Rule::MinimumsFitAgents);
}

fn first_agent_later(world: &mut World) -> v1::AgentLoad {
    (0..30).for_each(|_| second(world).unwrap());
    drain::list(&mut current(&mut world.leaders).core, &world.log.state).remove(0)
}

#[test]
fn a_drain_waits_for_room_and_outlasts_its_leader() {
    let mut cluster = Cluster::start(0);
    (0..3).for_each(|id| create(&mut cluster, id, CAPACITY));
    cluster.wait(10);
    create(&mut cluster, 3, CAPACITY);
    let world = &mut cluster.0;
    set_draining(world, AGENTS[0], true);
    let load = first_agent_later(world);
    assert!(
        matches!(&load.waiting_for[..], [reason] if reason.contains("has room")),
        "{load:?}"
    );
    let problems: Vec<_> = current(&mut world.leaders).core.agents.shortages().collect();
    assert!(
        matches!(&problems[..], [one] if one.what.contains("r3, whose minimum is 4 CPUs")),
        "{problems:?}"
    );

    world.elect(world.log.now);
    (0..4).for_each(|id| resize(world, id, Resources::new(1000, 0)));
    assert!(first_agent_later(world).drained);
    assert!(world.agents.have_settled(&world.log.state));

    set_draining(world, AGENTS[0], false);
    assert!(!first_agent_later(world).draining);
}
