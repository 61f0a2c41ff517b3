//! Checks that the login of a new branch token exists on its parent, so that a typing error does not first fail in CI.

use std::time::Duration;

use anyhow::Context;
use lakebed_control_client::endpoint::control;
use lakebed_proto::v1::EndpointAction;
use lakebed_types::{TenantId, TimelineId};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::base::Result;
use crate::base::controller::Controller;
use crate::base::query::session::Session;
use crate::work::endpoints::control_endpoint;

/// Includes the start of a compute.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a notice if the parent cannot be queried: an outage must not prevent the replacement of a token.
pub async fn check(
    controller: &Controller,
    parent: (TenantId, TimelineId),
    scope: &str,
    login: &str,
) -> Result<Option<String>> {
    let found = tokio::time::timeout(TIMEOUT, exists(controller, parent, login)).await;
    match found.context("its compute did not respond in time").flatten() {
        Ok(true) => Ok(None),
        Ok(false) => Err(Status::failed_precondition(format!(
            "role {login:?} does not exist on {scope}; create it there, or on the source of a follower, or choose another login"
        ))),
        Err(error) => Ok(Some(format!(
            "cannot check that role {login:?} exists on {scope}: {error:#}; without it, the token cannot log in to its branches"
        ))),
    }
}

async fn exists(
    controller: &Controller,
    (tenant, timeline): (TenantId, TimelineId),
    role: &str,
) -> anyhow::Result<bool> {
    // That of a follower runs as a replica, which has the roles too.
    let name = (controller.raft.state().timeline(tenant, timeline))
        .and_then(|it| Some(it.primary()?.to_string()))
        .context("it has no primary endpoint")?;
    let endpoint = control_endpoint(controller, control(&name, EndpointAction::Start)).await;
    let endpoint = endpoint.map_err(|status| anyhow::anyhow!("{}", status.message()))?;
    let session = Session::as_admin(&endpoint).await?;
    let role = role.replace('\\', r"\\").replace('\'', "''");
    let sql = format!("select from pg_catalog.pg_roles where rolname operator(pg_catalog.=) E'{role}'");
    let outcome = session
        .run(&endpoint, &sql, 1, TIMEOUT, &CancellationToken::new())
        .await;
    match outcome.error {
        Some(error) => anyhow::bail!("{}", error.message),
        None => Ok(outcome.results.iter().any(|it| it.row_count > 0)),
    }
}
