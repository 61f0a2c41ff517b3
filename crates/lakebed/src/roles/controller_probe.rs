//! Tells controllers that reject this process from controllers that are down.

use std::time::Duration;

use futures::future::join_all;
use lakebed_control_client::controller::{connect, told};
use lakebed_proto::v1;
use lakebed_transport::{stream, with_causes};
use tokio::time::timeout;
use tonic::Code;

/// Shorter than the transport's limits, whose expiry on a frozen controller would look like a failed handshake.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Among several controllers, the greatest decides: one that accepts is enough to work with.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Unknown,
    Rejected(String),
    Accepted,
}

pub(super) async fn probe_all(controllers: &[String]) -> Outcome {
    let outcomes = join_all(controllers.iter().map(|address| probe(address))).await;
    outcomes.into_iter().max().unwrap_or(Outcome::Unknown)
}

async fn probe(address: &str) -> Outcome {
    match timeout(TIMEOUT, call(address)).await {
        Ok(Ok(outcome)) => outcome,
        // In TLS 1.3, a rejected client may see only a broken connection, as it would after a crash.
        Ok(Err(error)) if stream::connect(address).await.is_ok() => Outcome::Rejected(format!(
            "controller {address} is reachable, but calls to it fail; check `credentials`, `tls` and `controllers` in \
             table [node]: {error}"
        )),
        _ => Outcome::Unknown,
    }
}

/// Every role may call `GetMember`, and it needs no leader.
async fn call(address: &str) -> Result<Outcome, String> {
    let mut client = connect(address).await.map_err(|error| with_causes(&error))?;
    match client.get_member(v1::GetMemberRequest {}).await {
        Ok(_) => Ok(Outcome::Accepted),
        // The first release lacks the call.
        Err(status) if status.code() == Code::Unimplemented => Ok(Outcome::Unknown),
        Err(status) => Err(told(status).to_string()),
    }
}
