//! Writing the audit log. Records pass through the Raft log, and the leader's [`archive`] moves them to object storage.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lakebed_control_client::controller::Client;
use lakebed_placement::Change;
use lakebed_placement::access::{AuditChange, AuditRecord};
use lakebed_proto::metadata::MADE;
use lakebed_proto::v1;
use lakebed_transport::Caller;
use lakebed_types::TenantId;
use tonic::{Code, Status};

use crate::base::controller::Controller;
use crate::base::wire::bounded;
use crate::random;

/// How long a response waits for its result to be recorded.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A record that is being made.
#[derive(Clone)]
pub(crate) struct Entry(AuditRecord);

impl Entry {
    pub fn new(caller: &Caller, action: &str, details: &str, tenant: Option<TenantId>) -> Entry {
        Entry::of(
            &caller.principal.name,
            caller.address.ip().to_string(),
            action,
            details,
            tenant,
        )
    }

    /// Of a caller that is not authenticated.
    pub fn of_stranger(address: SocketAddr, action: &str) -> Entry {
        Entry::of("unknown", address.ip().to_string(), action, "", None)
    }

    fn of(who: &str, address: String, action: &str, details: &str, tenant: Option<TenantId>) -> Entry {
        Entry(AuditRecord {
            unix_micros: 0,
            request: random::number().expect("the controller has had random numbers since its start"),
            who: bounded(who),
            address,
            action: bounded(action),
            details: bounded(details),
            tenant,
            result: None,
        })
    }

    /// Sets the tenant, which the request may have created.
    pub fn or_tenant(&mut self, tenant: Option<TenantId>) {
        self.0.tenant = self.0.tenant.or(tenant);
    }
}

impl Controller {
    /// Records a request before it runs. If this fails, the request must not run.
    pub(crate) async fn audit_begin(&self, entry: &Entry) -> Result<(), Status> {
        let recorded = self.record(entry.0.clone()).await;
        recorded.map_err(|status| {
            Status::unavailable(format!(
                "the request was not run, because it cannot be recorded in the audit log: {}",
                status.message()
            ))
        })
    }

    /// Records a request's result.
    pub(crate) async fn audit_end(&self, Entry(mut record): Entry, status: &Status) {
        // Messages about arguments quote them, and a setting's value may be a password.
        let result = match status.code() {
            Code::Ok if status.message().is_empty() => "ok".to_owned(),
            Code::Ok => bounded(&format!("ok: {}", status.message())),
            Code::InvalidArgument => "invalid".to_owned(),
            Code::Unauthenticated | Code::PermissionDenied => {
                bounded(&format!("refused: {}", status.message()))
            }
            _ => bounded(&format!("failed: {}", status.message())),
        };
        let AuditRecord {
            who,
            address,
            action,
            details,
            ..
        } = &record;
        tracing::info!(target: "audit", who, address, action, details, result);
        record.result = Some(result);
        let recorded = tokio::time::timeout(TIMEOUT, self.record_at_leader(record)).await;
        if let Err(status) = recorded.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out"))) {
            tracing::warn!(
                error = status.message(),
                "the result of a request may be missing from the audit log"
            );
        }
    }

    pub(crate) async fn audit_refusal(&self, mut entry: Entry, status: &Status) {
        let Some(skipped) = self.refusals.admit(Instant::now()) else {
            return;
        };
        if skipped > 0 {
            entry.0.details = bounded(&format!(
                "({skipped} refusals before this one were not recorded) {}",
                entry.0.details
            ));
        }
        self.audit_end(entry, status).await;
    }

    /// Records a change that the controllers have made by themselves, or for a node.
    pub(crate) async fn audit_own(&self, action: &str, details: &str, tenant: Option<TenantId>) {
        self.audit_end(
            Entry::of("controllers", String::new(), action, details, tenant),
            &Status::ok(""),
        )
        .await;
    }

    /// On the leader.
    pub(crate) async fn record(&self, record: AuditRecord) -> Result<(), Status> {
        // During an upgrade from the first release, the state has no place for it.
        if self.raft.state().cluster.is_none() {
            return Ok(());
        }
        self.change(Change::Audit(AuditChange::Record(record)))
            .await
            .map(drop)
    }

    async fn record_at_leader(&self, record: AuditRecord) -> Result<(), Status> {
        if self.raft_status().leader == self.config.node_id {
            return self.record(record).await;
        }
        let channel = self
            .peers
            .connections
            .channel(&self.own_address().to_string())
            .await;
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        Client::new(channel).record_audit(to_wire(record)).await.map(drop)
    }
}

pub(crate) fn to_wire(record: AuditRecord) -> v1::AuditRecord {
    v1::AuditRecord {
        unix_micros: record.unix_micros,
        who: record.who,
        address: record.address,
        action: record.action,
        details: record.details,
        tenant: record.tenant.map(|id| id.0.to_vec()).unwrap_or_default().into(),
        result: record.result.unwrap_or_default(),
        request: record.request,
    }
}

pub(crate) fn from_wire(wire: &v1::AuditRecord) -> AuditRecord {
    AuditRecord {
        unix_micros: 0,
        request: wire.request,
        who: bounded(&wire.who),
        address: bounded(&wire.address),
        action: bounded(&wire.action),
        details: bounded(&wire.details),
        tenant: TenantId::from_slice(&wire.tenant).ok(),
        result: (!wire.result.is_empty()).then(|| bounded(&wire.result)),
    }
}

/// A response whose audit record describes what the call has `made`.
pub(crate) fn with_audit_result<T>(message: T, made: &str) -> tonic::Response<T> {
    // A header is ASCII.
    let ascii = |c: char| match c.is_ascii() {
        true => c.to_string(),
        false => c.escape_unicode().to_string(),
    };
    let made: String = crate::base::wire::bounded(made).chars().map(ascii).collect();
    let mut response = tonic::Response::new(message);
    if let Ok(made) = made.parse() {
        response.metadata_mut().insert(MADE, made);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_and_has_no_control_characters() {
        assert_eq!(bounded("a\n\x1b[2Jb"), "a  [2Jb");
        assert_eq!(bounded(&"é".repeat(300)), "é".repeat(256) + "…");
    }
}
