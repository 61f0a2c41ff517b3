//! The pipes between an agent and the worker process of a physical feed. Both are of the same release.
#![forbid(unsafe_code)]

use std::io;

use lakebed_proto::v1;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Under this name, the program `lakebed` is such a worker.
pub const PROGRAM_NAME: &str = "lakebed-feed";

const MAX_BYTES: u64 = 4 << 20;

/// What the agent writes, once.
#[derive(Clone, Message)]
#[non_exhaustive]
pub struct Job {
    /// Without a step, the worker does the feed's task.
    #[prost(message, optional, tag = 1)]
    pub request: Option<v1::FeedStepRequest>,
    /// Each `host:port`.
    #[prost(string, repeated)]
    pub controllers: Vec<String>,
    /// A directory; empty without TLS.
    #[prost(string)]
    pub credentials: String,
    /// The file with the source's root certificate, if it has one.
    #[prost(string)]
    pub root_certificate: String,
    /// The agent's directories of Postgres binaries.
    #[prost(string, repeated)]
    pub installations: Vec<String>,
    /// The user that runs them, if the agent is root.
    #[prost(uint32, optional)]
    pub uid: Option<u32>,
    /// That user's group.
    #[prost(uint32, optional)]
    pub gid: Option<u32>,
}

/// What the worker writes back, several times a second.
#[derive(Clone, Message)]
#[non_exhaustive]
pub struct JobStatus {
    /// For the controllers.
    #[prost(message, optional, tag = 1)]
    pub report: Option<v1::FeedReport>,
    /// The result of a copy.
    #[prost(message, optional)]
    pub imported: Option<v1::ImportResponse>,
    /// The result of a step.
    #[prost(message, optional)]
    pub response: Option<v1::FeedStepResponse>,
    /// The source has shut down cleanly here, and has had no primary since. Otherwise it is 0.
    #[prost(uint64)]
    pub stopped_lsn: u64,
    /// Whether the source is an endpoint of another cluster.
    #[prost(bool)]
    pub source_is_lakebed: bool,
    /// What a promotion would not carry over, as last seen.
    #[prost(message, repeated)]
    pub promotion: Vec<v1::FollowerFinding>,
    /// No later commit has created a table, index or database. 0 if that is unknown.
    #[prost(uint64)]
    pub schema_lsn: u64,
    /// Rises when the worker asks whether its epoch is current. If so, the agent writes this number back, as eight bytes.
    #[prost(uint64)]
    pub epoch_checks: u64,
}

/// Writes a message after its length. It is not cancel-safe.
///
/// # Errors
/// The reader is gone.
pub async fn send(pipe: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> io::Result<()> {
    let mut bytes = (message.encoded_len() as u64).to_be_bytes().to_vec();
    message.encode(&mut bytes)?;
    pipe.write_all(&bytes).await
}

/// Reads a message. It is not cancel-safe.
///
/// # Errors
/// The writer is gone, or the message is malformed.
pub async fn receive<M: Message + Default>(pipe: &mut (impl AsyncRead + Unpin)) -> io::Result<M> {
    let length = pipe.read_u64().await?;
    if length > MAX_BYTES {
        return Err(io::Error::other(format!(
            "a message of {length} bytes is too long"
        )));
    }
    let mut bytes = vec![0; length as usize];
    pipe.read_exact(&mut bytes).await?;
    Ok(M::decode(&bytes[..])?)
}

/// The finding by which a feed ends the alarm about two primaries.
pub fn old_source(has_stopped: bool) -> Vec<v1::FollowerFinding> {
    Vec::from_iter(has_stopped.then(|| v1::FollowerFinding {
        severity: v1::follower_finding::Severity::Note.into(),
        check: "source-stopped".to_owned(),
        message: "the old source accepts no writes now".to_owned(),
        fix: String::new(),
    }))
}

/// Whether an error shows that no server listens. A silent one may still serve others.
pub fn is_refused(error: &str) -> bool {
    error
        .split("; ")
        .all(|of_host| of_host.contains("Connection refused"))
}
