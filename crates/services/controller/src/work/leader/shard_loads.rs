//! Collects the [sizes and loads of shards](lakebed_controller_core::balance::shard_loads) from the pageservers.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use lakebed_controller_core::balance;
use lakebed_placement::NodeRole;
use lakebed_proto::v1::LoadRequest;
use lakebed_proto::v1::shard_loads_client::ShardLoadsClient;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::base::controller::Controller;

const TIMEOUT: Duration = Duration::from_secs(5);

const CONCURRENT_CALLS: usize = 64;

/// Enough for a million shards on one pageserver.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

const FIRST_INTERVAL: Duration = Duration::from_secs(1);

/// Notifies `measured` after each round.
pub(super) async fn run(controller: &Controller, measured: &Notify) {
    let (began, interval) = (Instant::now(), balance::interval(controller.config.timeouts()));
    loop {
        let pageservers: Vec<_> = controller.decide(|core, state| {
            let nodes = state.nodes.iter();
            nodes
                .filter(|(id, node)| {
                    node.role == NodeRole::Pageserver && !core.nodes.condition(**id).is_down()
                })
                .map(|(id, node)| (*id, node.address.clone()))
                .collect()
        });
        let calls = stream::iter(pageservers).map(|(node, address)| async move {
            let list = controller.nodes.call(&address, TIMEOUT, async |channel| {
                let mut client = ShardLoadsClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
                client.list_shard_loads(LoadRequest::default()).await
            });
            let list = list
                .await
                .inspect_err(|error| tracing::debug!(%node, %error, "no report of the shards' load"));
            Some((node, (began.elapsed(), list.ok()?)))
        });
        let reports: Vec<_> = calls.buffer_unordered(CONCURRENT_CALLS).collect().await;
        let known = controller.shard_loads();
        let loads = known.after(&controller.raft.state(), &reports.into_iter().flatten().collect());
        let pause = if loads.is_starting() {
            interval.min(FIRST_INTERVAL)
        } else {
            interval
        };
        controller.core().shard_loads = Arc::new(loads);
        drop(known);
        measured.notify_one();
        tokio::time::sleep(pause).await;
    }
}
