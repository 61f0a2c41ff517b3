//! gRPC calls to a deployment's nodes, each with a deadline.

use std::time::{Duration, Instant};

use lakebed_controller::bootstrap::{BootstrapError, Bootstrapped, NewTenant, create_tenant};
use lakebed_pgtest::DEADLINE;
use lakebed_proto::v1::controller_client::ControllerClient;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect, v1};
use lakebed_tests::deployment::Deployment;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Fails the test when `what` takes too long.
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(DEADLINE, future).await {
        Ok(result) => result,
        Err(_) => panic!("waited {DEADLINE:?} in vain: {what}"),
    }
}

/// Asks until the answer is there.
pub async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut ask: impl FnMut() -> F) -> T {
    let began = Instant::now();
    soon(what, async {
        loop {
            if let Some(found) = ask().await {
                return found;
            }
            // Grows with the wait, because most questions open a connection.
            let pause = (began.elapsed() / 8).clamp(Duration::from_millis(10), Duration::from_millis(200));
            tokio::time::sleep(pause).await;
        }
    })
    .await
}

async fn channel(address: &str) -> Channel {
    soon(address, connect(address)).await.unwrap()
}

pub async fn safekeeper(tier: &Deployment, id: u64) -> SafekeeperClient<Channel> {
    SafekeeperClient::new(channel(&tier.address(&format!("s{id}"))).await)
}

pub async fn pageserver(tier: &Deployment, id: u64) -> PageserverClient<Channel> {
    PageserverClient::new(channel(&tier.address(&format!("p{id}"))).await)
}

/// A client of one controller. It connects for each call, so it survives restarts.
pub struct Api {
    address: String,
}

impl Api {
    pub fn new(address: String) -> Api {
        Api { address }
    }

    pub async fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(channel(&self.address).await)
    }

    /// Makes a tenant of what `initdb` made.
    pub async fn bootstrap(
        &self,
        name: &str,
        data: &std::path::Path,
    ) -> Result<Bootstrapped, BootstrapError> {
        create_tenant(&self.address, &new_tenant(name), data, DEADLINE).await
    }

    pub async fn branch(&self, tenant: &str, name: &str, at: Option<At>) -> Result<v1::BranchInfo, Status> {
        self.branch_from(tenant, name, "", at).await
    }

    pub async fn branch_from(
        &self,
        tenant: &str,
        name: &str,
        from: &str,
        at: Option<At>,
    ) -> Result<v1::BranchInfo, Status> {
        let request = v1::CreateBranchRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            from: from.to_owned(),
            at,
            ttl_seconds: 0,
            ..Default::default()
        };
        let mut controller = self.controller().await;
        let created = soon(name, controller.create_branch(request)).await;
        created.map(tonic::Response::into_inner)
    }

    pub async fn resolve(&self, tenant: &str, branch: &str) -> Result<v1::BranchInfo, Status> {
        let request = v1::ResolveBranchRequest {
            tenant: tenant.to_owned(),
            branch: branch.to_owned(),
            ..Default::default()
        };
        let mut controller = self.controller().await;
        let resolved = soon(branch, controller.resolve_branch(request)).await;
        resolved.map(tonic::Response::into_inner)
    }

    pub async fn delete_branch(&self, tenant: &str, name: &str) -> Result<(), Status> {
        let request = v1::DeleteBranchRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            ..Default::default()
        };
        let mut controller = self.controller().await;
        soon(name, controller.delete_branch(request)).await.map(drop)
    }

    pub async fn detach_branch(&self, tenant: &str, branch: &str) -> Result<v1::BranchInfo, Status> {
        let request = v1::DetachBranchRequest {
            tenant: tenant.to_owned(),
            branch: branch.to_owned(),
        };
        let mut controller = self.controller().await;
        let begun = soon(branch, controller.detach_branch(request)).await;
        begun.map(tonic::Response::into_inner)
    }

    pub async fn branch_names(&self, tenant: &str) -> Vec<String> {
        let request = v1::ListBranchesRequest {
            tenant: tenant.to_owned(),
            ..Default::default()
        };
        let mut controller = self.controller().await;
        let listed = soon("branches", controller.list_branches(request)).await.unwrap();
        listed
            .into_inner()
            .branches
            .into_iter()
            .map(|branch| branch.name)
            .collect()
    }
}

pub use v1::create_branch_request::At;

pub fn new_tenant(name: &str) -> NewTenant {
    NewTenant {
        name: name.to_owned(),
        branch: String::new(),
        shards: 0,
        safekeepers: 0,
        retention: None,
    }
}

/// What a refusal looks like: code and text.
pub fn refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), code, "{status}");
    assert!(
        status.message().contains(text),
        "{:?} lacks {text:?}",
        status.message()
    );
}
