//! What safekeepers and pageservers tell their [`NodeKeys`](lakebed_keys::NodeKeys).

use std::sync::Arc;

use lakebed_keys::Holdings;
use lakebed_pageserver::node::Node;
use lakebed_safekeeper::Safekeeper;
use lakebed_types::TenantId;

pub struct OfSafekeeper(pub Arc<Safekeeper>);

#[tonic::async_trait]
impl Holdings for OfSafekeeper {
    fn holds(&self, tenant: TenantId) -> bool {
        self.0.holds(tenant)
    }

    async fn plaintext_remaining(&self, tenant: TenantId) -> Option<u64> {
        Some(self.0.plaintext_remaining(tenant))
    }
}

pub struct OfPageserver(pub Arc<Node>);

#[tonic::async_trait]
impl Holdings for OfPageserver {
    fn holds(&self, tenant: TenantId) -> bool {
        self.0.holds(tenant)
    }

    async fn plaintext_remaining(&self, tenant: TenantId) -> Option<u64> {
        self.0.plaintext_remaining(tenant).await.ok()
    }
}
