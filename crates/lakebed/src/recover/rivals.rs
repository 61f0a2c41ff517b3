//! Refuses a recovery that would fork a cluster's history, because the cluster or its WAL still exists elsewhere.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use futures::{StreamExt, stream};
use lakebed_blobstore::BlobStore;
use lakebed_control_client::backups;
use lakebed_placement::State;

use super::attempt::Placement;
use super::safekeepers::timeline_status;
use super::site::is_same_store;
use super::{AT_A_TIME, Name};

/// Refuses while other controllers manage the cluster.
pub async fn check_controllers(store: &BlobStore, cluster: &str) -> anyhow::Result<()> {
    let explain =
        || eprintln!("making sure that no other controller manages this cluster; this takes 15 seconds");
    ensure!(
        !backups::has_pulse(store, cluster, explain).await?,
        "other controllers are managing this cluster right now, and a recovery would take their data over. To rehearse one, run `lakebed drill`. Nothing was changed"
    );
    Ok(())
}

/// Refuses if a safekeeper has WAL of a timeline that is about to be restored without it: one of those that are to take the
/// timeline, or a former member that still answers at its old address.
pub async fn check_safekeepers(from: &str, backup: &State, placement: &Placement) -> anyhow::Result<()> {
    let (adapted, restored) = (&placement.state, &placement.restored);
    let members = |state: &State, (tenant, timeline): Name| {
        state.tenants[&tenant].timelines[&timeline].safekeepers.clone()
    };
    let (mut questions, mut former) = (Vec::new(), BTreeMap::new());
    for &name in restored {
        questions.extend(
            members(adapted, name)
                .current
                .into_iter()
                .filter_map(|node| Some(((node, adapted.address(node)?), name))),
        );
        // One timeline each: most of these addresses are dead.
        former.extend(
            members(backup, name)
                .members()
                .into_iter()
                .filter_map(|node| Some(((node, backup.address(node)?), name))),
        );
    }
    // A recovery from a copy takes nothing from the original cluster, and must not contact it.
    let recorded = backup
        .cluster
        .as_ref()
        .and_then(|cluster| cluster.store.as_deref());
    if recorded.is_some_and(|recorded| is_same_store(recorded, from) && endpoint(recorded) == endpoint(from))
    {
        questions.extend(former);
    }
    let asked =
        stream::iter(questions).map(async |(node, name)| (node, name, timeline_status(node.1, name).await));
    let mut answers = asked.buffer_unordered(AT_A_TIME);
    while let Some(((node, address), name, status)) = answers.next().await {
        if status.is_some() {
            bail!(
                "safekeeper {node} at {address} still has WAL of timeline {}, which this would replace with what object storage has. If it belongs to this cluster, point it at these controllers; if its WAL is obsolete, move its data directory aside. Nothing was changed",
                name.1
            );
        }
    }
    Ok(())
}

fn endpoint(address: &str) -> Option<&str> {
    address
        .split(['?', '&'])
        .find_map(|parameter| parameter.strip_prefix("endpoint="))
}
