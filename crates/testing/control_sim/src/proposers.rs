//! A proposer for each active timeline. The quorum protocol has its own simulation, so a round is atomic here.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_placement::{Command, TimelineState};
use lakebed_types::{NodeId, TimelineId};

use crate::Mutant;
use crate::log::Log;
use crate::network::{Link, Message, Network};
use crate::nodes::Nodes;

/// The number of acknowledged commits of each timeline.
pub type Commits = BTreeMap<TimelineId, u64>;

/// Commits once on each timeline that has a quorum, and reports the progress of membership changes.
pub fn commit(commits: &mut Commits, log: &Log, nodes: &mut Nodes, network: &mut Network) {
    for (&tenant, found) in &log.truth().tenants {
        for (&timeline, found) in found
            .timelines
            .iter()
            .filter(|(_, found)| found.state == TimelineState::Active)
        {
            let generation = found.safekeepers.generation;
            let mut reached: BTreeSet<NodeId> = found.keepers();
            reached.retain(|node| {
                network.is_up(Link::To(*node), log.now)
                    && nodes.safekeepers[node]
                        .0
                        .get(&timeline)
                        .is_some_and(|replica| replica.members.generation <= generation)
            });
            if found.safekeepers.is_quorum(|node| reached.contains(&node)) {
                let count = commits.entry(timeline).or_default();
                *count += 1;
                for (_, safekeeper) in nodes
                    .safekeepers
                    .iter_mut()
                    .filter(|(node, _)| reached.contains(node))
                {
                    let replica = safekeeper.0.get_mut(&timeline).expect("a replica");
                    if replica.members.generation < generation {
                        replica.members = found.safekeepers.clone();
                    }
                    replica.commits = *count;
                }
            } else if log.mutant != Some(Mutant::SettlesWithoutQuorum) {
                continue;
            }
            let report = match &found.joining {
                Some(joining) if found.learners().is_subset(&reached) => Command::CaughtUp {
                    tenant,
                    timeline,
                    attempt: joining.attempt,
                },
                None if found.is_changing() => Command::SafekeepersSettled {
                    tenant,
                    timeline,
                    generation,
                },
                _ => continue,
            };
            network.deliver(Message::Request(report), log.now);
        }
    }
}
