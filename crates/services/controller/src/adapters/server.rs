//! The controller as a whole: its start, service and end.
//!
//! [`Controller::open`] takes the data directory and starts the raft member; [`Controller::serve`] answers gRPC and
//! drives the nodes until it is told to end; [`run`] does both. A process that has more to offer (metrics, status
//! pages) opens, registers, and serves.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, bail};
use lakebed_proto::v1::raft_server::RaftServer;
use lakebed_transport::Security;
use lakebed_transport::server::GrpcServer;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::adapters::{access, grpc, http};
use crate::base::config::ControllerConfig;
pub use crate::base::controller::Controller;
use crate::base::controller::LEADER_TIMEOUT;
use crate::base::raft_transport::{self, RaftService};
use crate::base::{join, watchdog};
use crate::work::leader;
use crate::work::mask_keys::{announce_wrapping_key, maintain_mask_keys};
use crate::work::snapshots::follow_schedules;
use crate::work::tokens::follow_trust;

/// Serves until `shutdown`; tells the address once requests are answered.
pub async fn run(
    config: ControllerConfig,
    shutdown: CancellationToken,
    on_ready: oneshot::Sender<SocketAddr>,
) -> anyhow::Result<()> {
    Controller::open(config)?.serve(shutdown, on_ready).await
}

impl Controller {
    /// Answers gRPC and the HTTP API, and drives the nodes until `shutdown`. Tells the address once requests are answered. The data
    /// directory is free once the last handle to the controller is gone.
    ///
    /// # Errors
    /// The port is taken, the transport failed, or the raft member stopped: a new process finds out what is durable.
    pub async fn serve(
        self: Arc<Self>,
        shutdown: CancellationToken,
        on_ready: oneshot::Sender<SocketAddr>,
    ) -> anyhow::Result<()> {
        let listen = self.config.listen;
        let listener = TcpListener::bind(listen)
            .await
            .with_context(|| format!("cannot listen on {listen}: choose another address for `listen`"))?;
        let address = listener.local_addr()?;
        let _ = self.bound.set(address);
        Security::installed().inspect(|security| security.set_own_address(self.own_address()));
        let background = [
            tokio::spawn(raft_transport::send(self.clone())),
            tokio::spawn(watchdog::run(self.clone())),
            tokio::spawn(announce_wrapping_key(self.clone())),
            tokio::spawn(join::run(self.clone())),
            tokio::spawn(follow_trust(self.clone())),
            tokio::spawn(access::problems::report(self.clone())),
            tokio::spawn(lead(self.clone())),
        ];
        tracing::info!(%address, node_id = self.config.node_id, "controller ready");
        let _ = on_ready.send(address);
        let routes = grpc::routes(self.clone()).add_service(RaftServer::new(RaftService(self.clone())));
        // The HTTP API checks its callers itself.
        let routes = access::protect(routes, &self).into_axum_router();
        let routes = routes.merge(http::for_grpc_port(self.clone()));
        let (controller, told, mut raft) = (self.clone(), shutdown.clone(), self.raft.status());
        let served = GrpcServer::on(listener).serve_until(routes.into(), async move {
            tokio::select! {
                () = shutdown.cancelled() => drop(controller.hand_over().await),
                // An error: its thread has ended without saying why.
                _ = async { raft.wait_for(|status| status.failed.is_some()).await.is_ok() } => {}
            }
            // Calls that wait for their effect end now, and the server waits for them.
            controller.ending.cancel();
        });
        // A frozen client never closes its connection.
        let overdue = async {
            self.ending.cancelled().await;
            tokio::time::sleep(LEADER_TIMEOUT).await;
        };
        let served = tokio::select! {
            served = served => served,
            () = overdue => Ok(()),
        };
        self.ending.cancel();
        for task in background {
            task.await.context("a background task failed")?;
        }
        served.context("the gRPC server failed")?;
        if told.is_cancelled() {
            return Ok(());
        }
        let reason = self.raft_status().failed;
        bail!(
            "the raft member stopped: {}; start this controller again",
            reason.as_deref().unwrap_or("its thread ended")
        )
    }
}

/// All the work of a leader, whenever this member is one.
pub(crate) fn lead(controller: Arc<Controller>) -> impl Future<Output = ()> {
    leader::run(controller, |controller| {
        Box::pin(async move {
            tokio::join!(
                leader::look_back::remove_temporary_endpoints(&controller),
                leader::drain::drain_agents(&controller),
                leader::pressure::relieve_hosts(&controller),
                follow_schedules(&controller),
                maintain_mask_keys(&controller),
                crate::work::operations::driver::run(controller.clone())
            );
        })
    })
}
