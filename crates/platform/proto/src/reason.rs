//! Why something failed, as a code. It is set where the failure arises, and callers match on it instead of the message.
//!
//! A message may quote a tenant's settings or log. Its text is interpreted only if an older release sent it.

mod details;
mod labels;
mod reports;
#[cfg(test)]
mod tests;

use axum::http::HeaderValue;
use axum::response::Response;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

pub use self::labels::{LabelledStatus, Topic};
pub use self::reports::Heartbeat;
use crate::compat;
use crate::frame::{Inbound, StreamEnd};
use crate::metadata::SENDS_REASONS;
pub use crate::v1::Reason;

impl Reason {
    /// A status with this reason.
    pub fn status(self, code: Code, message: impl Into<String>) -> Status {
        self.attach(Status::new(code, message))
    }

    /// Sets the reason of a status, and keeps its code, message and metadata.
    pub fn attach(self, status: Status) -> Status {
        let (details, metadata) = (details::encode(self, &status), status.metadata().clone());
        Status::with_details_and_metadata(status.code(), status.message(), details, metadata)
    }

    /// The reason of a status that this process has made or [`relayed`].
    pub fn of(status: &Status) -> Reason {
        details::decode(status.details())
    }

    /// The reason of a status from a peer of any release.
    pub fn received(status: &Status) -> Reason {
        let is_local = std::error::Error::source(status).is_some();
        match status.details() {
            [] if !is_local => Reason::of_text(status.metadata(), status.message()),
            details => details::decode(details),
        }
    }

    /// The reason of a notice or other text in a `response`. Only older releases give text a meaning.
    pub fn of_text(response: &MetadataMap, text: &str) -> Reason {
        match response.contains_key(SENDS_REASONS) {
            true => Reason::Unspecified,
            false => compat::reason(text),
        }
    }

    /// The reason of the `end` that `inbound` has just returned.
    pub fn of_stream_end(inbound: &Inbound, end: &StreamEnd) -> Reason {
        let details = inbound.end_details();
        details.map_or_else(|| compat::reason(&end.reason), details::decode)
    }

    /// Whether another agent may be able to start the compute.
    pub fn may_be_host(self) -> bool {
        matches!(self, Reason::HostFailure | Reason::HostOrBranch)
    }

    /// Whether a change of the branch may let the compute start.
    pub fn may_be_branch(self) -> bool {
        matches!(self, Reason::BranchNeedsRepair | Reason::HostOrBranch)
    }

    /// An error with this reason.
    pub fn error(self, message: impl Into<String>) -> Failure {
        Failure {
            reason: self,
            message: message.into(),
        }
    }
}

/// Prepares a peer's status to be passed on: an older release's text becomes a code.
pub fn relayed(status: Status) -> Status {
    match Reason::received(&status) {
        reason if reason == Reason::of(&status) => status,
        reason => reason.attach(status),
    }
}

/// Middleware that marks a server's responses with [`SENDS_REASONS`]. It must not see those that are forwarded.
pub async fn announce(mut response: Response) -> Response {
    response
        .headers_mut()
        .insert(SENDS_REASONS, HeaderValue::from_static("1"));
    response
}

/// Carries a reason through a chain of errors within a process.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Failure {
    /// For decisions.
    pub reason: Reason,
    /// For people.
    pub message: String,
}
