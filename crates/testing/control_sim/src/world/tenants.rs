//! The real client creates a tenant, while other clients, leaders and nodes fail.

use std::time::Duration;

use lakebed_control_client::bootstrap::{
    BootstrapError, Bootstrapped, ImportSource, ImportTarget, NewTenant, create_tenant_from,
};
use lakebed_placement::state::FORMAT;
use lakebed_proto::v1;
use lakebed_types::TenantId;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::refusals::refused;
use super::{form, port};
use crate::network::Link;
use crate::nodes::SAFEKEEPERS;
use crate::site::{site, wait};
use crate::tests::scenario;
use crate::{grpc, pageserver, timelines};

const NAME: &str = "acme";
const PATIENCE: Duration = Duration::from_secs(60);

/// A data directory that takes this long to read.
struct Directory(Duration);

impl ImportSource for Directory {
    async fn import(&self, target: &ImportTarget) -> Result<v1::ImportResponse, BootstrapError> {
        sleep(self.0).await;
        let timeline = message!(TimelineRef {
            tenant: target.tenant.0.to_vec(),
            timeline: target.timeline.clone()
        });
        let branch = message!(BranchInfo {
            timeline: timeline,
            shards: target.shards.clone()
        });
        Ok(pageserver::import(&branch, timelines::lsn(0), 15).await?)
    }
}

/// No node is declared down, so nothing moves.
async fn start() {
    site(|s| {
        let config = &mut s.group.config;
        (config.default_shards, config.wait_ms, config.node_timeout_ms) = (2, 30_000, 600_000);
    });
    form(FORMAT).await;
}

async fn create_from(source: impl ImportSource) -> Result<Bootstrapped, BootstrapError> {
    let tenant = NewTenant {
        name: NAME.to_owned(),
        branch: String::new(),
        shards: 0,
        safekeepers: 0,
        retention: None,
    };
    create_tenant_from(port::open(), &tenant, &source, PATIENCE).await
}

async fn create() -> Result<Bootstrapped, BootstrapError> {
    create_from(Directory(Duration::ZERO)).await
}

async fn main_branch() -> v1::BranchInfo {
    let resolve = rpc!(
        resolve_branch,
        ResolveBranchRequest {
            tenant: NAME,
            branch: "main"
        }
    );
    resolve.await.unwrap()
}

#[test]
fn an_existing_tenant_is_found_and_a_different_one_refused() {
    scenario(1, async {
        start().await;
        let first = create().await.unwrap();
        let again = create().await.unwrap();
        assert!(!first.existed && again.existed);
        assert_eq!(again.branch, first.branch);
        let other = rpc!(
            create_tenant,
            CreateTenantRequest {
                name: NAME,
                shards: 3_u32
            }
        );
        refused(other.await, Code::AlreadyExists, "with 2 shards");
    });
}

#[test]
fn an_abandoned_import_is_replaced_once_its_lease_has_ended() {
    scenario(1, async {
        start().await;
        let left = rpc!(create_tenant, CreateTenantRequest { name: NAME });
        let left = left.await.unwrap().tenant.unwrap();
        assert_eq!(left.state(), v1::TenantState::Importing);
        let (id, began) = (TenantId::from_slice(&left.tenant).unwrap(), Instant::now());
        let lease = rpc!(
            acquire_lease,
            AcquireLeaseRequest {
                name: format!("import-{id}"),
                holder: "the one that died",
                duration_ms: 15_000_u32
            }
        );
        lease.await.unwrap();
        let made = create().await.unwrap().branch;
        assert!(began.elapsed() > Duration::from_secs(15));
        assert_ne!(made.timeline.unwrap().tenant, left.tenant);
        let gone = rpc!(
            get_tenant,
            GetTenantRequest {
                tenant: id.to_string()
            }
        );
        refused(gone.await, Code::NotFound, "there is no tenant");
        // A client that lost its lease cannot finish for somebody else.
        let late = rpc!(
            finish_import,
            FinishImportRequest {
                tenant: id.to_string(),
                start_lsn: made.start_lsn,
                last_record_start: made.last_record_start,
                cluster: made.cluster
            }
        );
        refused(late.await, Code::NotFound, "there is no tenant");
    });
}

#[test]
fn a_finished_import_waits_for_its_safekeepers_and_outlives_its_leader() {
    scenario(1, async {
        start().await;
        let [first, second, ..] = SAFEKEEPERS;
        site(|s| s.network.down = [first, second].map(|node| (Link::To(node), Duration::MAX)).into());
        let unfinished = create().await;
        let Err(BootstrapError::Controller(status)) = unfinished else {
            panic!("{unfinished:?}");
        };
        assert_eq!(status.code(), Code::DeadlineExceeded, "{status}");
        assert!(status.message().contains("on safekeeper 1"), "{status}");
        let imported = main_branch().await;
        assert_eq!(imported.state(), v1::BranchState::Creating);

        site(|s| s.elect(Duration::ZERO));
        let waiting = tokio::spawn(create());
        wait(5).await;
        // One more is a quorum; the third comes later.
        site(|s| s.network.down.remove(&Link::To(second)));
        let made = waiting.await.unwrap().unwrap();
        assert_eq!(made.branch.timeline, imported.timeline, "the import is kept");
        assert_eq!(main_branch().await.state(), v1::BranchState::Active);
        site(|s| s.network.down.clear());
        wait(30).await;
        let timeline = grpc::named(&imported.timeline);
        assert!(site(|s| s.nodes.safekeepers[&first].0.contains_key(&timeline)));
    });
}

/// A data directory whose end is damaged, and is reached only after the client's patience.
struct Damaged;

impl ImportSource for Damaged {
    async fn import(&self, _: &ImportTarget) -> Result<v1::ImportResponse, BootstrapError> {
        sleep(2 * PATIENCE).await;
        Err(BootstrapError::Source {
            reason: "all was read".to_owned(),
            hopeless: true,
        })
    }
}

#[test]
fn a_large_directory_may_take_longer_than_everything_else() {
    scenario(1, async {
        start().await;
        let error = create_from(Damaged).await.unwrap_err();
        assert_eq!(error.to_string(), "all was read");
        create_from(Directory(2 * PATIENCE)).await.unwrap();
    });
}

#[test]
fn postgres_19_waits_for_every_node_and_then_admits_no_older_one() {
    struct Of19;
    impl ImportSource for Of19 {
        async fn import(&self, target: &ImportTarget) -> Result<v1::ImportResponse, BootstrapError> {
            let mut imported = Directory(Duration::ZERO).import(target).await?;
            imported.cluster.as_mut().unwrap().postgres_major = 19;
            Ok(imported)
        }
    }
    scenario(1, async {
        start().await;
        let node = SAFEKEEPERS[0];
        for (format, outdated, expected) in [
            (FORMAT - 1, vec![], "controller".to_owned()),
            (FORMAT, vec![node], format!("node {node}")),
        ] {
            site(|s| (s.nodes.outdated = outdated, s.group.announce(format)));
            sleep(Duration::from_secs(10)).await;
            let error = create_from(Of19).await.unwrap_err().to_string();
            assert!(
                error.contains(&format!("support Postgres 19: {expected}")),
                "{error}"
            );
        }
        site(|s| s.nodes.outdated.clear());
        sleep(Duration::from_secs(10)).await;
        create_from(Of19).await.unwrap();
        site(|s| s.nodes.outdated.push(node));
        let heartbeat = rpc!(
            register_node,
            tonic::Request::new(site(|s| s.nodes.heartbeat(node)))
        );
        refused(heartbeat.await, Code::FailedPrecondition, "Postgres 19");
    });
}
