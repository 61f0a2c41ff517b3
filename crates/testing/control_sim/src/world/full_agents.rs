//! Two tenants with standbys and two replicas, on agents that have just enough room for them after two faults at once.

use std::time::Duration;

use lakebed_proto::resources::Resources;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use super::{capacity, sick_nodes, standby};
use crate::Mutant;
use crate::agents::{AGENTS, CAPACITY};
use crate::rules::{Checked, Rule};
use crate::site::{simulate, site, wait};
use crate::tests::explore;
use crate::users::operators;

const PRIMARIES: [&str; 2] = ["t0-main", "t1-main"];

pub fn run(seed: u64, mutant: Option<Mutant>, trace: bool) -> Checked<Vec<String>> {
    // An agent has room for all four endpoints if only one will be left that can start them, and otherwise for two.
    let (places, rule) = match seed % 4 {
        0 | 1 => (2, Rule::StandbysYield),
        _ => (4, Rule::FailedStartsMoveOn),
    };
    let work = async move {
        let minimum = match seed / 4 % 2 {
            0 => Resources::NONE,
            _ => Resources::new(CAPACITY.cpu_millis / u64::from(places), 1 << 20),
        };
        site(|s| s.agents.max_computes = (minimum == Resources::NONE).then_some(places));
        sick_nodes::start().await;
        for (id, name) in (0..).zip(PRIMARIES) {
            let change = capacity::options(minimum);
            rpc!(
                update_endpoint,
                UpdateEndpointRequest {
                    name: name,
                    change: change
                }
            )
            .await
            .unwrap();
            capacity::create(id, minimum).await;
            wait(3).await;
        }
        for name in PRIMARIES {
            operators::stand_by(name, true).await.unwrap();
        }
        wait(5).await;
        let mut order = AGENTS;
        site(|s| order.shuffle(&mut s.random));
        let [first, second, _] = order;
        match seed % 4 {
            1 => drop(operators::drain(first, true).await.unwrap()),
            2 => {
                site(|s| s.agents.get(second).defect = Some("No space left on device"));
                standby::freeze(&[first]);
            }
            _ => standby::freeze(&[first]),
        }
        sleep(site(|s| s.up_to(6000))).await;
        match seed % 4 {
            0 | 1 => site(|s| s.elect(Duration::ZERO)),
            3 => standby::freeze(&[second]),
            _ => {}
        }
        wait(60).await;
        site(|s| {
            let lost = &order[..if seed % 4 == 3 { 2 } else { 1 }];
            let hosts = Vec::from_iter(s.log.state.endpoints().map(|it| s.agents.host(it)));
            let all_run = hosts
                .iter()
                .all(|host| host.is_some_and(|it| !lost.contains(&it)));
            let load = |agent| hosts.iter().filter(|host| **host == Some(agent)).count();
            let all_fit = AGENTS.into_iter().all(|agent| load(agent) <= places as usize);
            s.check(rule.require(hosts.len() == 4 && all_run && all_fit, &(order, &hosts)));
        });
    };
    simulate(seed, mutant, trace, Box::pin(work))
}

#[test]
fn every_endpoint_runs_while_the_agents_have_room_for_it() {
    explore("LAKEBED_FULL_AGENT_SEEDS", [10, 400], |seed, trace| {
        run(seed, None, trace)
    });
}
