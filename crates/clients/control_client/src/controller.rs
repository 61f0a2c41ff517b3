//! Connecting to a controller.

use std::error::Error as _;

use anyhow::anyhow;
use lakebed_placement::{Retention, StateVersion};
use lakebed_proto::v1;
use lakebed_proto::v1::controller_client::ControllerClient;
use lakebed_transport::with_causes;
use tonic::transport::{Channel, Error};
use tonic::{Code, Status};

use crate::controllers::Controllers;

/// Metadata of a `NOT_FOUND` status whose tenant or branch existed and was deleted.
pub const DELETED: &str = lakebed_proto::metadata::DELETED;

/// A client of one controller; cheap to clone.
pub type Client = ControllerClient<Channel>;

/// Connects to the controller at `host:port`.
///
/// # Errors
/// The address is invalid, or the connection fails or times out.
pub async fn connect(address: &str) -> Result<Client, Error> {
    lakebed_transport::connect(address)
        .await
        .map(ControllerClient::new)
}

/// [`Controllers::connect`] for a caller that connects once.
///
/// # Errors
/// None answers.
pub async fn connect_any(controllers: &[String]) -> anyhow::Result<(String, Client)> {
    Controllers::new(controllers.to_vec()).connect().await
}

/// A failed call as an error for the user: the server's message, or a hint if no Lakebed service sent one.
pub fn told(status: Status) -> anyhow::Error {
    const HINT: &str = "check the address: it must be the service's `listen` address, not that of another role, an admin \
                        port or Postgres";
    if let Some(cause) = status.source() {
        return anyhow!(
            "the connection failed ({}); if the service is running, {HINT}",
            with_causes(cause)
        );
    }
    // tonic's text for a response that is not gRPC.
    let not_grpc = status.message().contains("while receiving response with status");
    if not_grpc || status.code() == Code::Unimplemented && status.message().is_empty() {
        return anyhow!("the server does not know this request; unless it is an older version, {HINT}");
    }
    anyhow!("{}", status.message())
}

/// A retention period as a message.
pub fn retention_to_wire(retention: Retention) -> v1::Retention {
    v1::Retention {
        window_seconds: retention.seconds,
        window_bytes: retention.bytes,
    }
}

/// A state's version as a message.
pub fn version_to_wire(version: &StateVersion) -> v1::StateVersion {
    v1::StateVersion {
        cluster: version.cluster.clone(),
        epoch: version.epoch,
        revision: version.revision,
    }
}

/// A state's version from a message.
pub fn version_from_wire(wire: &v1::StateVersion) -> StateVersion {
    StateVersion {
        cluster: wire.cluster.clone(),
        epoch: wire.epoch,
        revision: wire.revision,
    }
}
