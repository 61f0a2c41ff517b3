//! What both sides of the `NodeHealth` service agree on.

use std::error::Error;
use std::time::Duration;

use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request};

/// The interval between reports, and the time that a check may take.
pub const ROUND: Duration = Duration::from_secs(2);
/// The most peers that a process probes in one round.
pub const MAX_PROBES: usize = 64;
/// The prefix of an address that serves no gRPC. A probe only connects to it.
pub const TCP_ONLY: &str = "tcp://";
/// More than a jumbo frame, so that a probe fails on a path that drops only large packets.
const PADDING_BYTES: usize = 10_000;

/// Resolves the name of a node, connects, authenticates and exchanges one message. The caller limits the time.
///
/// # Errors
/// The cause of the failure.
pub async fn probe(address: &str) -> Result<(), String> {
    let cause = |error: &(dyn Error + 'static)| {
        let causes = std::iter::successors(Some(error), |error| (*error).source());
        causes.last().unwrap_or(error).to_string()
    };
    if let Some(address) = address.strip_prefix(TCP_ONLY) {
        return tokio::net::TcpStream::connect(address)
            .await
            .map(drop)
            .map_err(|error| cause(&error));
    }
    let mut client = tonic::client::Grpc::new(crate::connect(address).await.map_err(|error| cause(&error))?);
    client.ready().await.map_err(|error| cause(&error))?;
    let mut request = Request::new(());
    let padding = "X".repeat(PADDING_BYTES).parse().expect("ASCII");
    request.metadata_mut().insert("lakebed-padding", padding);
    // No node has this method, so those of every release respond alike.
    let path = PathAndQuery::from_static("/lakebed.v1.NodeHealth/Probe");
    match client
        .unary::<(), (), _>(request, path, tonic_prost::ProstCodec::default())
        .await
    {
        Err(status) if status.code() != Code::Unimplemented => Err(cause(&status)),
        _ => Ok(()),
    }
}

/// Whether a compute's error blames its host, so that another agent may succeed. A compute is a program with a log, and
/// much of that is from Postgres, so there is only the text to go by.
pub fn is_host_failure(message: &str) -> bool {
    const CAUSES: [&str; 12] = [
        "No space left on device",
        "Disk quota exceeded",
        "Read-only file system",
        "Too many open files",
        "error while loading shared libraries",
        "failed to lookup address information",
        // The binaries are missing, or of another version.
        "(--pg-bin)",
        "incomplete PostgreSQL installation",
        // Only in Lakebed's own wording. From Postgres, these can mean a bad setting or an unavailable page.
        "Input/output error (os error",
        "Permission denied (os error",
        "Cannot allocate memory (os error",
        "Resource temporarily unavailable (os error",
    ];
    CAUSES.iter().any(|cause| message.contains(cause))
}
