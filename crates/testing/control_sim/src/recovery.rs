//! An operator who runs `lakebed recover` after the controllers have lost their log. Nodes keep their disks: the loss of a whole
//! site has its own simulation.

use std::collections::BTreeSet;

use lakebed_placement::recovery::{MembershipSearch, adapt, adopt_membership};
use lakebed_placement::{Change, Command, TimelineState};

use crate::Mutant;
use crate::leader::Leader;
use crate::log::Log;
use crate::network::{Link, Network};
use crate::nodes::{self, Nodes};

/// The command that installs the newest backup; `None` if the recovery refuses for now.
pub fn attempt(leader: &Leader, log: &Log, nodes: &Nodes, network: &Network) -> Option<Command> {
    let (mut state, tables) = log.backup.0.clone().into_parts();
    let running = nodes::all().filter(|node| leader.core.nodes.condition(*node).is_up());
    let running = running.map(|node| (node, nodes.describe(node))).collect();
    let epoch = state.version()?.epoch + 1;
    let restored = adapt(&mut state, &running, &BTreeSet::new(), epoch).ok()?;
    assert!(restored.is_empty(), "WAL that safekeepers have is never restored");
    for (id, timeline) in state
        .tenants
        .values_mut()
        .flat_map(|tenant| &mut tenant.timelines)
    {
        if matches!(timeline.state, TimelineState::Importing | TimelineState::Deleting)
            || log.mutant == Some(Mutant::RecoveryTrustsBackup)
        {
            continue;
        }
        let mut search = MembershipSearch::new(timeline);
        while let Some(round) = search.next_round() {
            for node in round
                .into_iter()
                .filter(|node| network.is_up(Link::To(*node), log.now))
            {
                search.answer(
                    node,
                    nodes.safekeepers[&node]
                        .0
                        .get(id)
                        .map(|replica| replica.members.clone()),
                );
            }
        }
        adopt_membership(timeline, search.finish().ok()?);
    }
    let state = String::from_utf8(tables.encode(&state).expect("JSON")).expect("text");
    Some(Change::Recover { state }.into())
}
