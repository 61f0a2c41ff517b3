//! The temporary endpoint of `lakebed psql --at`.
//!
//! This process deletes it when psql exits. If that fails, or the process is killed, the controllers
//! [remove it](lakebed_controller_core::look_back) once it is idle.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use lakebed_control_client::{listing, lookup, random};
use lakebed_controller_core::hidden_settings::LookBackMark;
use lakebed_controller_core::look_back::session_name;
use lakebed_proto::v1::create_endpoint_request::At;
use lakebed_proto::v1::endpoint_change::List;
use lakebed_proto::v1::{EndpointMode, IdlePolicy};
use lakebed_proto::{convert, v1};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tonic::Code;

use super::endpoint::with_gateway;
use super::{controller, point, reply, tier_of, told};
use crate::cli::{ClientArgs, SessionArgs};
use crate::exit_code::Reported;

/// Long enough to type a password.
const IDLE_TIMEOUT_MS: u64 = 60_000;
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a client on a branch as of `at`, and ends with the client's exit code.
pub(super) async fn session(
    args: &SessionArgs,
    at: &str,
    spawn: impl FnOnce(&v1::EndpointInfo) -> anyhow::Result<Child>,
) -> anyhow::Result<()> {
    let endpoint = create(args, point::parse(at, At::AtLsn, At::AtUnixMicros)?).await?;
    let ended = supervise(|| spawn(&endpoint)).await;
    let deleted = tokio::time::timeout(DELETE_TIMEOUT, delete(&args.client, &endpoint.name)).await;
    if let Err(error) = deleted.unwrap_or_else(|timeout| Err(timeout.into())) {
        eprintln!(
            "warning: cannot delete endpoint {} ({error:#}); the controllers will remove it",
            endpoint.name
        );
    }
    match ended? {
        0 => Ok(()),
        code => Err(Reported(code).into()),
    }
}

async fn create(args: &SessionArgs, at: At) -> anyhow::Result<v1::EndpointInfo> {
    let (mut controller, tenant, branch) = tier_of(&args.client, &args.branch).await?;
    let found = reply(lookup::branch(&mut controller, &tenant, &branch).await)?;
    let (tenant_id, timeline) = convert::timeline(found.timeline.as_ref())?;
    let endpoints = listing::endpoints(&mut controller, &tenant, &branch)
        .await
        .map_err(told)?;
    let primary = endpoints
        .into_iter()
        .find(|endpoint| endpoint.name == found.endpoint);
    let present = primary.and_then(|primary| primary.options);
    let options = v1::EndpointChange {
        set: [LookBackMark::new(timeline, at).encode()].into(),
        idle_timeout_ms: Some(IDLE_TIMEOUT_MS),
        // A suspended endpoint would be removed while psql waits at its prompt.
        idle_policy: IdlePolicy::Keep.into(),
        pool_size: Some(0),
        memory_bytes: present.as_ref().map(|options| options.memory_bytes),
        cpu_millis: present.as_ref().map(|options| options.cpu_millis),
        allowed_networks: present.map(|options| List {
            items: options.allowed_networks,
        }),
        ..Default::default()
    };
    let request = v1::CreateEndpointRequest {
        tenant,
        branch,
        name: session_name(tenant_id, random::number()?),
        mode: EndpointMode::Fixed.into(),
        at: Some(at),
        options: Some(options),
    };
    let created = controller.create_endpoint(request).await.map_err(told)?;
    Ok(with_gateway(created.into_inner(), &args.client))
}

/// Starts a child and outlives it. Returns its exit code as a shell reports it.
async fn supervise(spawn: impl FnOnce() -> anyhow::Result<Child>) -> anyhow::Result<u8> {
    // The terminal sends Ctrl-C to psql too, which cancels its query and continues.
    let _interrupt = signal(SignalKind::interrupt())?;
    let (mut terminate, mut hangup) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    let mut child = spawn()?;
    let status = loop {
        let received = tokio::select! {
            status = child.wait() => break status?,
            _ = terminate.recv() => Signal::TERM,
            _ = hangup.recv() => Signal::HUP,
        };
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            kill_process(pid, received)?;
        }
    };
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
}

/// Connects again, because the first controller may have failed during a long session.
async fn delete(client: &ClientArgs, name: &str) -> anyhow::Result<()> {
    let endpoint = v1::EndpointRef {
        name: name.to_owned(),
    };
    match controller(client).await?.1.delete_endpoint(endpoint).await {
        Err(status) if status.code() != Code::NotFound => Err(told(status)),
        _ => Ok(()),
    }
}
