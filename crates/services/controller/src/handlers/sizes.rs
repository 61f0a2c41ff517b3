//! How large branches are: asked of the pageserver that knows, whenever they are listed.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_proto::v1;
use lakebed_proto::v1::pageserver_client::PageserverClient;

use crate::base::nodes::Nodes;

/// How long a list waits for sizes. Without them it is still a list.
const PATIENCE: Duration = Duration::from_secs(1);

/// Adds their sizes to the branches of one tenant, if its shard 0 answers.
pub async fn add_sizes(nodes: &Nodes, branches: &mut [v1::BranchInfo]) {
    let Some(first) = branches.first() else { return };
    let tenant = first.timeline.as_ref().map(|of| of.tenant.clone());
    let shard = first.shards.first();
    let Some((tenant, shard)) = tenant.zip(shard) else {
        return;
    };
    let address = shard.node.as_ref().map(|node| node.address.clone());
    let request = v1::GetSizesRequest {
        shard: Some(v1::ShardRef {
            tenant,
            index: shard.index,
            count: shard.count,
        }),
    };
    let address = address.unwrap_or_default();
    let asked = nodes.call(&address, PATIENCE, async |channel| {
        PageserverClient::new(channel).get_sizes(request).await
    });
    let sizes = match asked.await {
        Ok(answer) => answer.timelines,
        Err(error) => return tracing::debug!(%error, "branches are listed without their sizes"),
    };
    let sizes: BTreeMap<_, _> = sizes
        .into_iter()
        .map(|size| (size.timeline, size.logical_bytes))
        .collect();
    for branch in branches {
        let of = branch.timeline.as_ref().map(|of| &of.timeline);
        branch.logical_bytes = of.and_then(|of| sizes.get(of)).copied();
    }
}
