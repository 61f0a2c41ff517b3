//! Named leases.

use lakebed_placement::{Command, compat};
use lakebed_proto::v1;
use tonic::Status;

use crate::base::{Result, wire};
use crate::work::Log;

/// The longest lease.
const MAX_LEASE_MS: u32 = 3_600_000;

pub async fn acquire_lease(
    log: Log<'_>,
    request: v1::AcquireLeaseRequest,
) -> Result<v1::AcquireLeaseResponse> {
    let name = wire::name(&request.name)?;
    if compat::is_reserved(&name) {
        return Err(Status::invalid_argument(format!("the name {name} is reserved")));
    }
    if !(1..=MAX_LEASE_MS).contains(&request.duration_ms) {
        return Err(Status::invalid_argument(format!(
            "duration_ms is {}; a lease lasts 1 to {MAX_LEASE_MS} milliseconds",
            request.duration_ms
        )));
    }
    log.propose(Command::AcquireLease {
        name,
        holder: request.holder,
        micros: request.duration_ms * 1000,
    })
    .await?;
    Ok(v1::AcquireLeaseResponse {})
}

pub async fn release_lease(
    log: Log<'_>,
    request: v1::ReleaseLeaseRequest,
) -> Result<v1::ReleaseLeaseResponse> {
    let name = wire::name(&request.name)?;
    if !compat::is_releasable(&name) {
        return Err(Status::invalid_argument(format!("the name {name} is reserved")));
    }
    log.propose(Command::ReleaseLease {
        name,
        holder: request.holder,
    })
    .await?;
    Ok(v1::ReleaseLeaseResponse {})
}
