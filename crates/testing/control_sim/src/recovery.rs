//! The controllers lose their log, and an operator runs `lakebed recover`. Nodes keep their disks: the loss of a whole site has its
//! own simulation.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use lakebed_control_client::backups;
use lakebed_control_client::controller::version_to_wire;
use lakebed_controller_core::standing::Standing;
use lakebed_placement::recovery::{MembershipSearch, adapt, adopt_membership};
use lakebed_placement::{State, TimelineState};

use crate::environment::{self, STORE};
use crate::log::Contents;
use crate::network::Link;
use crate::site::{Site, site, wait};
use crate::{Mutant, group, nodes};

/// New controllers start from an old copy or from nothing, provided that both the store and a node can tell them so.
/// No backup has succeeded for `stale_seconds` by then.
pub async fn lose_log(copy: Contents, stale_seconds: u64) {
    site(|s| s.cut([Link::Store], Duration::from_secs(stale_seconds)));
    wait(stale_seconds).await;
    let Some(backup) = environment::backup().await else {
        return;
    };
    let is_witness = |s: &Site, node| {
        let mut timelines = s
            .log
            .state
            .tenants
            .values()
            .flat_map(|tenant| tenant.timelines.values());
        s.is_up(Link::From(node))
            && match copy.version() {
                Some(own) => Some(own) < s.nodes.seen.get(&node),
                None => timelines.any(|it| {
                    it.state == TimelineState::Active
                        && it.created_on.contains(&node)
                        && !it.leaving.contains(&node)
                }),
            }
    };
    // `lakebed recover` reports such a tenant as not recovered.
    let misses_import = backup.state().tenants.iter().any(|(id, known)| {
        known.cluster.is_none()
            && site(|s| s.log.state.tenants.get(id).is_some_and(|it| it.cluster.is_some()))
    });
    if misses_import
        || copy.version() >= backup.state().version()
        || backup.state().tenants.is_empty()
        || !site(|s| s.log.lost.is_none() && nodes::all().any(|node| is_witness(s, node)))
    {
        return;
    }
    group::start();
    site(|s| {
        s.log.record(
            &format_args!("Loss"),
            &(
                copy.version(),
                backup.state().version(),
                s.log.state.version().cloned(),
            ),
        );
        s.log.lost = Some(std::mem::replace(&mut s.log.state, copy));
        s.has_lost_changes = true;

        let unaware_for = s.up_to(30_000);
        s.elect(unaware_for);
    });
    tokio::spawn(async {
        wait(4).await;
        while site(|s| s.log.lost.is_some()) {
            recover().await;
            wait(1).await;
        }
    });
}

async fn recover() -> Option<()> {
    site(|s| matches!(s.group.leader().standing(), Standing::NeedsRecovery(_)) && s.is_up(Link::Store))
        .then_some(())?;
    let (mut state, tables) = environment::backup().await?.into_parts();
    site(|s| adapt_backup(s, &mut state))?;
    let (store, version) = (site(|s| s.bucket.direct.clone()), state.version()?);
    backups::write(&store, version, &tables.encode(&state).expect("JSON"))
        .await
        .ok()?;
    let request = rpc!(
        recover,
        RecoverRequest {
            store: STORE,
            state: version_to_wire(version)
        }
    );
    // The request may end just as the state is installed, before its handler has finished.
    let is_abandoned = site(|s| s.one_in(2));
    let installed = poll_fn(|_| {
        if site(|s| s.log.lost.is_none()) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    });
    tokio::select! {
        biased;
        () = installed, if is_abandoned => Some(()),
        result = request => result.ok().map(drop),
    }
}

/// `None` if the recovery refuses for now.
fn adapt_backup(s: &Site, state: &mut State) -> Option<()> {
    let running = nodes::all().filter(|node| s.group.leader().core().nodes.condition(*node).is_up());
    let running = running.map(|node| (node, s.nodes.describe(node))).collect();
    let epoch = state.version()?.epoch + 1;
    let restored = adapt(state, &running, &BTreeSet::new(), epoch).ok()?;
    assert!(restored.is_empty(), "WAL that safekeepers have is never restored");
    for (id, timeline) in state
        .tenants
        .values_mut()
        .flat_map(|tenant| &mut tenant.timelines)
    {
        if matches!(timeline.state, TimelineState::Importing | TimelineState::Deleting)
            || s.is(Mutant::RecoveryTrustsBackup)
        {
            continue;
        }
        let mut search = MembershipSearch::new(timeline);
        while let Some(round) = search.next_round() {
            for node in round.into_iter().filter(|node| s.is_up(Link::To(*node))) {
                search.answer(
                    node,
                    s.nodes.safekeepers[&node]
                        .0
                        .get(id)
                        .map(|replica| replica.members.clone()),
                );
            }
        }
        adopt_membership(timeline, search.finish().ok()?);
    }
    Some(())
}

#[test]
fn objections_end_with_the_state_that_they_were_to() {
    use crate::{tests::scenario, users, world};
    for seed in 0..12 {
        scenario(seed, async {
            world::form(lakebed_placement::state::FORMAT).await;
            let copy = site(|s| s.log.state.clone());
            users::create_tenant(message!(CreateTenantRequest { name: users::TENANT }))
                .await
                .unwrap();
            wait(3).await;
            lose_log(copy, 0).await;
            wait(15).await;
            assert_eq!(site(|s| s.group.leader().standing()), Standing::Active(1));
        });
    }
}
