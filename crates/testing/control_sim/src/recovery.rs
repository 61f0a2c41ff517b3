//! An operator who runs `lakebed recover` after the controllers have lost their log. Nodes keep their disks: the loss of a whole
//! site has its own simulation.

use std::collections::BTreeSet;

use lakebed_placement::recovery::{MembershipSearch, adapt, adopt_membership};
use lakebed_placement::{Change, Command, State, TimelineState};

use crate::Mutant;
use crate::leader::Leader;
use crate::log::Log;
use crate::network::{Link, Network};
use crate::nodes::{self, Nodes};

/// The command that installs the newest backup; `None` if the recovery refuses for now.
pub fn attempt(leader: &Leader, log: &Log, nodes: &Nodes, network: &Network) -> Option<Command> {
    let mut state = log.backup.clone();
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
    let state = String::from_utf8(state.encode().expect("JSON")).expect("text");
    Some(Change::Recover { state }.into())
}

/// Removes the timelines that a backup missed or a former owner stored late. Their parents cannot be purged before this.
pub fn remove_omitted(state: &State, nodes: &mut Nodes) {
    let is_known = |id: &_| {
        state
            .tenants
            .values()
            .any(|tenant| tenant.timelines.contains_key(id))
    };
    nodes
        .store
        .values_mut()
        .for_each(|stored| stored.retain(|id, _| is_known(id)));
}
