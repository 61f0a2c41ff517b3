//! A controller with all its handlers and leader's loops, but without sockets, threads or files. Not a stable interface.
//!
//! A simulation supplies the [log](LogRequest), the [network](lakebed_transport::simulate) and the [`Environment`], and pauses tokio's clock.

use std::sync::{Arc, MutexGuard};

use lakebed_controller_core::Leader;
use lakebed_controller_core::standing::Standing;
use lakebed_placement::Observed;
use tokio::sync::mpsc;

pub use crate::adapters::grpc::Service;
pub use crate::base::environment::{Environment, Proposer, simulate};
use crate::base::mask_keys::MaskKeys;
use crate::base::peers::Peers;
pub use crate::base::raft_node::modelled::{LogRequest, ModelledLog};
use crate::{Controller, ControllerConfig, lock};

/// A running controller.
pub struct Member {
    /// Its copy of the log.
    pub log: ModelledLog,
    /// Its handlers.
    pub service: Arc<Service>,
    controller: Arc<Controller>,
}

impl Member {
    /// Starts one that knows no leader.
    pub fn start(
        config: ControllerConfig,
        requests: mpsc::UnboundedSender<LogRequest>,
    ) -> anyhow::Result<Member> {
        let (log, (peers, _)) = (ModelledLog::default(), Peers::new(Default::default()));
        let controller = Controller::new(config, log.node(requests), peers, MaskKeys::from_environment()?)?;
        tokio::spawn(crate::adapters::server::lead(controller.clone()));
        Ok(Member {
            log,
            service: Service::new(controller.clone()),
            controller,
        })
    }

    /// Its handlers behind the access rules and the audit log. A request needs a [`lakebed_transport::Caller`].
    pub fn routes(&self) -> tonic::service::Routes {
        let routes = crate::adapters::grpc::routes(self.controller.clone());
        crate::adapters::access::authorizing(routes, &self.controller)
    }

    /// Verifies tokens by the keys and revocations that it has applied.
    pub fn authority(&self) -> lakebed_auth::Authority {
        let authority = lakebed_auth::Authority::default();
        self.controller.publish_trust(&authority);
        authority
    }

    /// Ends its background work.
    pub fn stop(&self) {
        self.controller.ending.cancel();
    }

    /// Tells it the newest format that another controller reads.
    pub fn set_format(&self, peer: u64, format: u32) {
        lock(&self.controller.peers.formats).insert(peer, format);
    }

    /// What it has learned as the leader.
    pub fn core(&self) -> MutexGuard<'_, Leader> {
        self.controller.core()
    }

    /// Whether it manages the cluster.
    pub fn standing(&self) -> Standing {
        self.controller.standing.borrow().clone()
    }

    /// What the nodes have confirmed to it.
    pub fn observed(&self) -> impl std::ops::Deref<Target = Observed> {
        self.controller.observed.borrow()
    }
}
