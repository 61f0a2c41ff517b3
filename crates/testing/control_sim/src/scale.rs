//! A benchmark of the leader's core in clusters of different sizes.

use std::hint::black_box;
use std::time::{Duration, Instant};

use lakebed_controller_core::Leader;
use lakebed_controller_core::endpoints::{self, Claim, Step};
use lakebed_controller_core::index::Index;
use lakebed_placement::endpoint::Endpoint;
use lakebed_placement::{Command, Name, Stamped, State, TimelineState};
use lakebed_types::{TenantId, TimelineId};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::agents::heartbeat;
use crate::clients::Clients;
use crate::group::TIMEOUTS;
use crate::log::Log;
use crate::nodes::{self, Nodes};

/// Each agent has one tenant with this many branches. The last one has never run.
const BRANCHES: u32 = 100;
const RUNNING: u32 = 20;
const SAMPLES: u32 = 100;

fn name(number: u32) -> Name {
    format!("n{number}").parse().expect("a name")
}

fn endpoint(agent: u32, branch: u32) -> String {
    format!("e{agent}-{branch}")
}

fn cluster(agents: u32) -> State {
    let (mut log, nodes) = (Log::default(), Nodes::default());
    let mut commands = vec![Command::Initialize {
        cluster: "large".to_owned(),
    }];
    commands.extend(nodes::all().map(|node| nodes.registration(node)));
    commands.push(Clients::new(StdRng::seed_from_u64(0)).tenant());
    commands
        .into_iter()
        .for_each(|command| assert_eq!(log.apply(command), Ok(true)));
    let mut state = State::clone(&log.state);
    let (_, mut tenant) = state.tenants.pop_first().expect("a tenant");
    let (_, mut timeline) = tenant.timelines.pop_first().expect("a timeline");
    timeline.state = TimelineState::Active;
    for agent in 0..agents {
        let mut tenant = tenant.clone();
        for branch in 0..BRANCHES {
            let id = TimelineId(u128::from(agent * BRANCHES + branch).to_be_bytes());
            let primary = Endpoint {
                agent: (branch < BRANCHES - 1).then(|| name(agent)),
                ..Endpoint::default()
            };
            timeline.endpoints = [(endpoint(agent, branch).parse().expect("a name"), primary)].into();
            tenant.branches.insert(name(branch), id);
            tenant.timelines.insert(id, timeline.clone());
        }
        state
            .tenants
            .insert(TenantId(u128::from(agent).to_be_bytes()), tenant);
    }
    state
}

fn beat(core: &mut Leader, state: &State, agent: u32) {
    let request = heartbeat(0, (0..RUNNING).map(|branch| endpoint(agent, branch)));
    let orders = endpoints::heartbeat(core, state, &name(agent), request).expect("an answer");
    assert_eq!(orders.keep.len(), RUNNING as usize);
    for found in orders.keep {
        black_box((
            core.index.branch(found),
            core.agents
                .status(found.endpoint.agent.as_ref(), found.name.as_str()),
        ));
    }
}

fn wake(core: &mut Leader, state: &mut State, name: &str) {
    let found = core.index.find(state, name).expect("an endpoint");
    if let Step::Assign(change) = endpoints::place(core, found).expect("an agent") {
        state
            .apply(&Stamped {
                at_unix_micros: 0,
                command: (*change).into(),
            })
            .expect("an assignment");
    }
    let found = core.index.find(state, name).expect("an endpoint");
    let agent = found.endpoint.agent.as_ref().expect("an agent");
    assert_eq!(
        endpoints::claim(&mut core.agents, found, agent, false, 0).ok(),
        Some(Claim::IfUnused)
    );
}

/// The median times of a heartbeat, a wake, and a first wake, which also assigns an agent. Needs at least 100 agents.
pub fn measure(agents: u32) -> [Duration; 3] {
    let (mut state, mut core, mut random) =
        (cluster(agents), Leader::new(TIMEOUTS), StdRng::seed_from_u64(0));
    core.index = Index::of(&state);
    (0..agents).for_each(|agent| beat(&mut core, &state, agent));
    let median = |work: &mut dyn FnMut(u32)| {
        let time = |sample| {
            let began = Instant::now();
            work(sample * agents / SAMPLES);
            began.elapsed()
        };
        let mut times: Vec<Duration> = (0..SAMPLES).map(time).collect();
        times.sort();
        times[times.len() / 2]
    };
    [
        median(&mut |agent| beat(&mut core, &state, agent)),
        median(&mut |agent| {
            wake(
                &mut core,
                &mut state,
                &endpoint(agent, random.random_range(RUNNING..BRANCHES - 1)),
            )
        }),
        median(&mut |agent| wake(&mut core, &mut state, &endpoint(agent, BRANCHES - 1))),
    ]
}
