//! Reading and appending to the audit log.

use lakebed_auth::Principal;
use lakebed_placement::access::AuditRecord;
use lakebed_proto::v1;
use lakebed_types::TenantId;
use tonic::Status;

use crate::base::{Result, audit, wire};
use crate::work::Log;
use crate::work::leader::audit_archive::Search;

const MAX_PAGE_SIZE: u32 = 1000;

pub async fn record_audit(log: Log<'_>, request: v1::AuditRecord) -> Result<v1::RecordAuditResponse> {
    log.audit(audit::from_wire(&request)).await?;
    Ok(v1::RecordAuditResponse {})
}

pub async fn list_audit(
    log: Log<'_>,
    reader: &Principal,
    request: v1::ListAuditRequest,
) -> Result<v1::ListAuditResponse> {
    if !(1..=MAX_PAGE_SIZE).contains(&request.page_size) {
        return Err(Status::invalid_argument(format!(
            "page_size must be 1 to {MAX_PAGE_SIZE}"
        )));
    }
    let before = match request.page_token.as_str() {
        "" => i64::MAX,
        token => token
            .parse()
            .ok()
            .filter(|time| *time > 0)
            .ok_or_else(|| Status::invalid_argument("page_token is not from this list"))?,
    };
    let known = log.look(|state| {
        // A tenant's records outlive it, and are then found by its ID.
        let tenant = match (request.tenant.as_str(), request.tenant.parse::<TenantId>()) {
            ("", _) => None,
            (_, Ok(id)) => Some(id),
            (name, _) => Some(
                wire::tenant(state, name)
                    .or_else(|missing| state.find_deleted_tenant(name).ok_or(missing))?
                    .0,
            ),
        };
        let cluster = crate::work::tokens::cluster(state)?;
        Ok((
            tenant,
            cluster.audit.clone(),
            cluster.store.clone(),
            cluster.version.cluster.clone(),
        ))
    });
    let (tenant, recent, address, cluster) = known.await?;
    let unavailable = |error: anyhow::Error| {
        Status::unavailable(format!("cannot read the audit log in object storage: {error:#}"))
    };
    let store = address
        .map(|address| log.open_store(&address))
        .transpose()
        .map_err(unavailable)?;
    let search = Search {
        times: request.since_unix_micros..before,
        size: request.page_size as usize,
        wanted: |record: &AuditRecord| {
            reader.sees(record.tenant) && (tenant.is_none() || record.tenant == tenant)
        },
    };
    let page = search.page(
        recent.records.into(),
        store.as_ref().map(|store| (store, cluster.as_str())),
    );
    let (records, next) = page.await.map_err(unavailable)?;
    Ok(v1::ListAuditResponse {
        records: records.into_iter().map(audit::to_wire).collect(),
        next_page_token: next.map(|time| time.to_string()).unwrap_or_default(),
        dropped: recent.dropped,
    })
}
