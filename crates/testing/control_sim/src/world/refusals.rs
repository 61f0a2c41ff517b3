//! Invalid requests are refused with a message that names the mistake.

use std::time::Duration;

use lakebed_control_client::registration::{Registration, register};
use lakebed_placement::state::FORMAT;
use lakebed_proto::v1::NodeRole;
use lakebed_proto::v1::create_branch_request::At;
use tonic::{Code, Status};

use super::{form, port};
use crate::group;
use crate::nodes::SAFEKEEPERS;
use crate::site::{site, wait};
use crate::tests::scenario;

#[track_caller]
pub fn refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), code, "{status}");
    assert!(status.message().contains(text), "{status} lacks {text:?}");
}

async fn start_without_nodes() {
    group::start();
    site(|s| s.elect(Duration::ZERO));
    wait(2).await;
}

#[test]
fn bad_names_and_unknown_tenants_are_refused_by_name() {
    scenario(1, async {
        start_without_nodes().await;
        let long = "x".repeat(1 << 16);
        for bad in ["", "a/b", "../x", "a\nb", "\u{0}", "-rf", &long] {
            let (code, text) = (Code::InvalidArgument, "is not a valid name");
            let create = rpc!(create_tenant, CreateTenantRequest { name: bad });
            refused(create.await, code, text);
            let branch = rpc!(
                create_branch,
                CreateBranchRequest {
                    tenant: "acme",
                    name: bad
                }
            );
            refused(branch.await, code, text);
            let delete = rpc!(
                delete_branch,
                DeleteBranchRequest {
                    tenant: "acme",
                    name: bad
                }
            );
            refused(delete.await, code, text);
            let get = rpc!(get_tenant, GetTenantRequest { tenant: bad });
            let refusal = get.await.unwrap_err();
            assert_eq!(refusal.code(), code, "{refusal}");
            assert!(refusal.message().len() < 300, "it repeats the whole name");
        }
        for tenant in ["nobody", "00000000000000000000000000000000"] {
            let resolve = rpc!(
                resolve_branch,
                ResolveBranchRequest {
                    tenant: tenant,
                    branch: "main"
                }
            );
            refused(resolve.await, Code::NotFound, tenant);
            let branch = rpc!(
                create_branch,
                CreateBranchRequest {
                    tenant: tenant,
                    name: "b",
                    at: At::AtLsn(u64::MAX)
                }
            );
            refused(branch.await, Code::NotFound, tenant);
            let delete = rpc!(
                delete_branch,
                DeleteBranchRequest {
                    tenant: tenant,
                    name: "b"
                }
            );
            refused(delete.await, Code::NotFound, tenant);
            let delete = rpc!(delete_tenant, DeleteTenantRequest { tenant: tenant });
            refused(delete.await, Code::NotFound, tenant);
        }
    });
}

#[test]
fn values_out_of_range_are_refused_by_field() {
    scenario(1, async {
        start_without_nodes().await;
        for (id, role, address, expected) in [
            (0_u64, 1, "h:1", "node_id is 0"),
            (1, 0, "h:1", "role 0 is neither"),
            (1, 77, "h:1", "role 77 is neither"),
            (1, 1, "h/../x:1", "expected host:port"),
            (1, 1, "h:0", "expected host:port"),
        ] {
            let node = rpc!(
                register_node,
                RegisterNodeRequest {
                    node_id: id,
                    role: role,
                    address: address,
                    incarnation: 1_u64
                }
            );
            refused(node.await, Code::InvalidArgument, expected);
        }
        let create = |shards: u32| {
            rpc!(
                create_tenant,
                CreateTenantRequest {
                    name: "acme",
                    shards: shards
                }
            )
        };
        refused(create(0).await, Code::FailedPrecondition, "no pageserver");
        for shards in [129, 256, u32::MAX] {
            refused(create(shards).await, Code::InvalidArgument, "1 to 128");
        }
        for millis in [0, 3_600_001, u32::MAX] {
            let lease = rpc!(
                acquire_lease,
                AcquireLeaseRequest {
                    name: "l",
                    holder: "h",
                    duration_ms: millis
                }
            );
            refused(lease.await, Code::InvalidArgument, "duration_ms");
        }
    });
}

#[test]
fn a_safekeeper_without_its_disk_and_a_taken_id_are_refused() {
    scenario(1, async {
        form(FORMAT).await;
        for (role, expected) in [
            (NodeRole::Safekeeper, "another data directory"),
            (NodeRole::Pageserver, "give this node another id"),
        ] {
            let node = Registration {
                controllers: vec![port::open().to_owned()],
                node_id: SAFEKEEPERS[0].0,
                role,
                address: "h:1".to_owned(),
                incarnation: 99,
            };
            refused(register(&node).await, Code::FailedPrecondition, expected);
        }
    });
}

#[test]
fn a_shard_is_not_moved_under_an_import() {
    scenario(1, async {
        form(FORMAT).await;
        rpc!(
            create_tenant,
            CreateTenantRequest {
                name: "acme",
                shards: 1_u32
            }
        )
        .await
        .unwrap();
        let owner = site(|s| s.log.state.find_tenant("acme").unwrap().1.shards[0].node);
        let other = crate::nodes::PAGESERVERS
            .into_iter()
            .find(|it| *it != owner)
            .unwrap();
        let moved = rpc!(
            move_shard,
            MoveShardRequest {
                tenant: "acme",
                node_id: other.0
            }
        );
        refused(moved.await, Code::FailedPrecondition, "would abort");
    });
}
