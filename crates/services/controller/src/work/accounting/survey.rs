//! Measures a tenant: its shards say what their layers are, and the store says what exists.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use lakebed_blobstore::{BlobStore, PAGE_OBJECTS};
use lakebed_placement::{State, TenantState};
use lakebed_proto::v1::shard_inventories_client::ShardInventoriesClient;
use lakebed_proto::{convert, v1};
use lakebed_types::{Epoch, NodeId, TenantId};
use tokio::time::Instant;

use super::{MAX_RESPONSE_BYTES, failure};
use crate::base::accounting::layout::Layout;
use crate::base::accounting::retainers;
use crate::base::accounting::shared::Survey;
use crate::base::accounting::tally::Tally;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::lock;

/// A survey that takes longer continues in the background.
const WAIT: Duration = Duration::from_secs(20);

const SHARD_TIMEOUT: Duration = Duration::from_secs(10);

const SHARDS_AT_A_TIME: usize = 16;

/// For each page of its listing but the first, a survey serves later requests this long.
const REUSE: Duration = Duration::from_secs(5);

/// Returns whether the tenant's last survey is now current. Concurrent callers share one.
pub(crate) async fn refresh(controller: &Arc<Controller>, tenant: TenantId) -> bool {
    let (requested, controller) = (Instant::now(), controller.clone());
    let good_until = lock(&controller.accounting.tenants)
        .entry(tenant)
        .or_default()
        .good_until
        .clone();
    let refreshed = async move {
        let mut good_until = good_until.lock_owned().await;
        if *good_until >= Some(requested) {
            return Some(());
        }
        let ending = controller.ending.clone();
        let work = async move {
            let _turn = controller.accounting.turns.acquire().await;
            let survey = measure(&controller, tenant).await?;
            *good_until = survey.began.map(|began| began + REUSE * survey.further_pages());
            lock(&controller.accounting.tenants).get_mut(&tenant)?.last = Arc::new(survey);
            Some(())
        };
        tokio::spawn(ending.run_until_cancelled_owned(work))
            .await
            .ok()??
    };
    tokio::time::timeout(WAIT, refreshed).await == Ok(Some(()))
}

/// None if the tenant has been purged.
async fn measure(controller: &Controller, tenant: TenantId) -> Option<Survey> {
    let (began, unix_micros) = (Some(Instant::now()), unix_micros());
    let (mut tally, mut gaps) = take_inventory(controller, tenant).await?;
    let listed = list(controller, &mut tally).await;
    if let Err(error) = &listed {
        tracing::warn!(%tenant, "cannot list a tenant's objects: {error:#}");
        gaps.insert(
            0,
            "the leading controller cannot list the object store; its log says why".to_owned(),
        );
    }
    let summarize = move || {
        let (total, branches) = tally.figures(listed.is_ok());
        let retainers = total
            .current_bytes
            .map(|_| retainers::estimate(&tally))
            .unwrap_or_default();
        Survey {
            began,
            unix_micros,
            objects: tally.objects,
            total,
            branches,
            retainers,
            gaps,
        }
    };
    crate::base::environment::blocking(summarize).await
}

/// A tally without objects, and why shards are missing from it. Makes no request to the store.
pub(crate) async fn take_inventory(controller: &Controller, id: TenantId) -> Option<(Tally, Vec<String>)> {
    let (began_unix_s, mut calls) = (unix_micros() / 1_000_000, Vec::new());
    let layout = {
        let state = controller.raft.state();
        let tenant = state.tenants.get(&id)?;
        for (shard, place) in tenant.shards_in_force() {
            let call = inventory(controller, place.node, convert::shard_ref(id, shard));
            calls.push(async move { (place.node, call.await) });
        }
        Layout::of(&state, controller.raft.tables().ancestry(), id, tenant)
    };
    let (mut tally, mut gaps) = (Tally::new(layout, began_unix_s), Vec::new());
    let mut responses = futures::stream::iter(calls)
        .buffered(SHARDS_AT_A_TIME)
        .enumerate();
    while let Some((shard, (node, response))) = responses.next().await {
        let reason = match response.map(|inventory| tally.add_inventory(shard, inventory)) {
            Ok(true) => continue,
            Ok(false) => "has not opened all branches",
            Err(reason) => reason,
        };
        gaps.push(format!(
            "sizes of shard {shard} are unknown: pageserver-{node} {reason}"
        ));
    }
    Some((tally, gaps))
}

async fn inventory(
    controller: &Controller,
    node: NodeId,
    shard: v1::ShardRef,
) -> Result<v1::ShardInventory, &'static str> {
    let address = controller.raft.state().address(node).map(str::to_owned);
    let address = address
        .filter(|_| !controller.condition(node).is_down())
        .ok_or("is down")?;
    let call = async |channel| {
        ShardInventoriesClient::new(channel)
            .max_decoding_message_size(MAX_RESPONSE_BYTES)
            .get_shard_inventory(shard)
            .await
    };
    controller
        .nodes
        .call(&address, SHARD_TIMEOUT, call)
        .await
        .map_err(|error| failure(&error))
}

async fn list(controller: &Controller, tally: &mut Tally) -> anyhow::Result<()> {
    let store = open_store(controller)?;
    let epochs = match tally.layout.layer_epoch {
        Epoch::ORIGINAL => vec![Epoch::ORIGINAL],
        _ => store.epochs().await?,
    };
    for epoch in epochs {
        let view = store.in_epoch(epoch);
        let mut listing = view.listing(&format!("tenants/{}", tally.layout.tenant), "", PAGE_OBJECTS);
        while let Some(page) = listing.next_page().await? {
            page.iter().for_each(|object| tally.add(epoch, object));
        }
    }
    // This may be the wrong store, such as a directory of the same name on this host.
    let is_imported = |state: &State| {
        state
            .tenants
            .get(&tally.layout.tenant)
            .is_some_and(|tenant| tenant.state == TenantState::Active)
    };
    anyhow::ensure!(
        tally.objects > 0 || !is_imported(&controller.raft.state()),
        "the store has none of its objects"
    );
    Ok(())
}

/// Keeps the client, which has connections and credentials.
fn open_store(controller: &Controller) -> anyhow::Result<BlobStore> {
    // The controllers may keep their backups in another store.
    let address = controller.decide(|core, state| core.nodes.store(state));
    let address = address
        .or_else(|| controller.backup.borrow().store.clone())
        .context("no node has named its store")?;
    match &mut *lock(&controller.accounting.store) {
        Some((known, store)) if *known == address => Ok(store.clone()),
        other => {
            let store = controller.open_store(&address)?;
            Ok(other.insert((address, store)).1.clone())
        }
    }
}
