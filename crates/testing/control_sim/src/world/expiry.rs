//! The leader's clock alone deletes nothing.

use std::time::Duration;

use lakebed_placement::state::FORMAT;
use lakebed_types::NodeId;

use crate::network::Link;
use crate::site::{site, wait};
use crate::tests::scenario;
use crate::users;

/// Creates a branch that expires in 20 seconds, and returns its pageserver.
async fn create_brief(tenant: &str) -> NodeId {
    let create = rpc!(
        create_branch,
        CreateBranchRequest {
            tenant: tenant,
            name: "brief",
            ttl_seconds: 20_u64
        }
    );
    NodeId(create.await.unwrap().shards[0].node.as_ref().unwrap().node_id)
}

async fn branches(tenant: &str) -> Vec<String> {
    let listed = rpc!(list_branches, ListBranchesRequest { tenant: tenant }).await;
    listed.unwrap().branches.into_iter().map(|it| it.name).collect()
}

#[test]
fn a_branch_expires_only_when_its_pageserver_confirms_the_time() {
    scenario(1, async {
        // The silent pageserver keeps its shard.
        site(|s| (s.group.config.node_timeout_ms, s.group.config.delete_grace_s) = (600_000, 0));
        super::form(FORMAT).await;
        for name in ["one", "two"] {
            users::create_tenant(message!(CreateTenantRequest { name: name }))
                .await
                .unwrap();
        }
        let silent = create_brief("two").await;
        site(|s| {
            s.network.down = [Link::To(silent), Link::From(silent)]
                .map(|link| (link, Duration::MAX))
                .into();
            s.elect(Duration::ZERO);
        });
        for _ in 0..2 {
            assert_ne!(create_brief("one").await, silent);
            wait(60).await;
            assert_eq!(branches("one").await, ["main"]);
        }
        assert_eq!(branches("two").await, ["brief", "main"]);
        site(|s| {
            s.network.down.clear();
            s.nodes.start(silent);
        });
        wait(60).await;
        assert_eq!(branches("two").await, ["main"]);
    });
}
