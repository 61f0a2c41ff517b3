//! The first start of `main`, and its password.

use std::env::VarError;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lakebed_agent::computes::Wanted;
use lakebed_agent::endpoints::Agent;
use lakebed_agent::layout::{Layout, PASSWORD_VARIABLE};
use lakebed_agent::progress::Step;
use lakebed_agent::tenant::{BRANCH, first_branch};
use lakebed_control_client::controller::{connect_any, told};
use lakebed_control_client::endpoint::{self, Login};
use lakebed_proto::reason::Reason;
use lakebed_proto::v1::{self, EndpointAction};
use tonic::Code;

/// How long the controllers may take to hear from the agent and the nodes, which have just started.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(50);
const MAX_PASSWORD_BYTES: usize = 1024;
const STEP: &str = "starting Postgres on branch main";

/// The tenant's limit on computes has refused a start. Raising it needs a running tier.
#[derive(Debug, thiserror::Error)]
#[error("{BRANCH} cannot start now: {0}. After `lakebed branch protect {BRANCH}`, it starts at any limit")]
pub struct AtLimit(pub String);

/// The password in the environment, which is required if there is an address that is `exposed` without TLS.
pub fn password(exposed: Option<IpAddr>) -> anyhow::Result<Option<String>> {
    match std::env::var(PASSWORD_VARIABLE) {
        Ok(password) if (1..=MAX_PASSWORD_BYTES).contains(&password.len()) => Ok(Some(password)),
        Err(VarError::NotPresent) => match exposed {
            Some(host) => {
                bail!("other hosts can reach {host}: set a password in {PASSWORD_VARIABLE}, or use --public")
            }
            None => Ok(None),
        },
        _ => bail!("{PASSWORD_VARIABLE} must have 1 to {MAX_PASSWORD_BYTES} bytes of UTF-8"),
    }
}

/// Gives the endpoint's administrator this password.
pub async fn set_password(layout: &Layout, name: &str, password: &str) -> anyhow::Result<()> {
    let info = control(layout, endpoint::control(name, EndpointAction::Start)).await?;
    control(
        layout,
        endpoint::set_password(name, Login::admin(&info).role, password),
    )
    .await?;
    Ok(())
}

/// Wakes the endpoint as in a cluster, and returns its connection string.
pub async fn start_endpoint(
    agent: &Agent,
    layout: &Layout,
    name: &str,
    gateway: &str,
) -> anyhow::Result<String> {
    let (step, deadline) = (Step::begin(STEP), Instant::now() + READY_TIMEOUT);
    while let Some(trouble) = agent.trouble() {
        anyhow::ensure!(
            Instant::now() < deadline,
            "the agent cannot start computes: {trouble}"
        );
        tokio::time::sleep(POLL).await;
    }
    let started = control(layout, endpoint::control(name, EndpointAction::Start)).await;
    drop(step);
    let mut info = match started {
        Err(error) if error.is::<AtLimit>() => {
            eprintln!("warning: {error}");
            let (_, mut client) = connect_any(&layout.controllers()).await?;
            client
                .get_endpoint(v1::EndpointRef {
                    name: name.to_owned(),
                })
                .await
                .map_err(told)?
                .into_inner()
        }
        started => started?,
    };
    for notice in info.status.iter().flat_map(|status| &status.notices) {
        eprintln!("notice: {BRANCH}: {notice}");
    }
    // The leader may not have heard from the gateway yet.
    info.gateway = Some(v1::GatewayInfo {
        public_address: gateway.to_owned(),
        ..Default::default()
    });
    crate::portable::connection_string(&info, Login::admin(&info))
        .context("the endpoint has no connection string")
}

/// Starts a compute that stays on `port`, and returns its connection string.
pub async fn start_direct(agent: &Arc<Agent>, port: u16) -> anyhow::Result<String> {
    let _step = Step::begin(STEP);
    let wanted = Wanted {
        port,
        ..Default::default()
    };
    let compute = agent.start_by_hand(first_branch(), wanted).await;
    let compute = compute.map_err(|status| match status.code() {
        Code::ResourceExhausted => anyhow::Error::from(AtLimit(status.message().to_owned())),
        _ => Reason::of(&status).error(status.message()).into(),
    })?;
    crate::client::compute::print_notices(&compute);
    Ok(compute.connection)
}

/// Whether the remedy for a failed start needs a running tier.
pub fn is_repairable(error: &anyhow::Error) -> bool {
    lakebed_agent::exit_report::reason_of(error).may_be_branch()
}

async fn control(layout: &Layout, request: v1::ControlRequest) -> anyhow::Result<v1::EndpointInfo> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let (_, mut client) = connect_any(&layout.controllers()).await?;
        match client.control_endpoint(request.clone()).await {
            Err(status) if status.code() == Code::Unavailable && Instant::now() < deadline => {}
            Err(status) if status.code() == Code::ResourceExhausted => {
                bail!(AtLimit(status.message().to_owned()))
            }
            Err(status) => bail!(Reason::received(&status).error(told(status).to_string())),
            Ok(response) => return Ok(response.into_inner()),
        }
        // Each attempt is in the audit log.
        tokio::time::sleep(10 * POLL).await;
    }
}
