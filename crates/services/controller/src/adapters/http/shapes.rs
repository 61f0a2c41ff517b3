//! The API's JSON for resources whose types are private, so that the command line prints the same.

use axum::http::StatusCode;
use lakebed_page_client::configuration::Stored;
use lakebed_proto::v1;
use serde_json::{Value, json};
use tonic::Status;

use super::access::{AuditRecord, Token};
use super::branches::Safekeepers;
use super::cluster::Node;
use super::problem::Problem;
use super::settings::Settings;
use super::values::Deletion;
use crate::base::wire::values::time;

/// An error.
pub fn problem(status: Status) -> Value {
    json!(Problem::from(status))
}

/// The error for a request that cannot be parsed.
pub fn malformed(detail: &str) -> Value {
    json!(Problem::new(StatusCode::BAD_REQUEST, detail))
}

/// The health of the cluster.
pub fn cluster(status: v1::ControllerStatus) -> Value {
    json!(super::cluster::cluster(status))
}

/// A change of a branch.
pub fn operation(info: v1::OperationInfo) -> Value {
    json!(super::operations::Operation::from(info))
}

/// A safekeeper or pageserver.
pub fn node(node: v1::RegisteredNode) -> Value {
    json!(Node::from(node))
}

/// The safekeepers of a branch.
pub fn safekeepers(info: v1::SafekeepersInfo) -> Value {
    json!(Safekeepers::from(info))
}

/// A branch's Postgres settings.
pub fn settings(stored: Stored) -> Value {
    json!(Settings::from(stored))
}

/// A token, without its secret.
pub fn token(info: v1::TokenInfo) -> Value {
    json!(Token::from(info))
}

/// A record of the audit log.
pub fn audit_record(record: v1::AuditRecord) -> Value {
    json!(AuditRecord::from(record))
}

/// The result of a deletion.
pub fn deletion(purge_unix_micros: i64) -> Value {
    json!(Deletion {
        restorable_until: time(purge_unix_micros)
    })
}
