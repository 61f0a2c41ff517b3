//! Client commands. Data goes to standard output, everything else to standard error.

mod agent;
pub mod audit;
pub mod branch;
mod branch_tree;
mod branch_update;
pub mod compute;
pub mod config;
mod confirm;
pub mod deletion;
pub mod diff;
pub mod encryption;
pub mod endpoint;
mod endpoint_sessions;
pub mod explain;
pub mod follow;
pub mod import;
mod key_usage;
pub mod lake;
pub mod limits;
pub mod login;
pub mod logs;
pub mod node;
pub mod operation;
mod own_branch;
mod past;
pub mod platform;
pub mod point;
#[cfg(test)]
mod released_json;
mod repeat;
pub mod restore;
pub mod safekeepers;
mod secret;
pub mod session;
mod show;
pub mod snapshot;
pub mod status;
pub mod tenant;
pub mod token;
mod upgrade;
pub mod usage;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use lakebed_agent::layout::{self, Public};
use lakebed_agent::tenant as tenant_of_up;
use lakebed_control_client::controller::Client;
use lakebed_control_client::controllers::Controllers;
use lakebed_control_client::{listing, lookup};
use lakebed_placement::Name;
use lakebed_transport::Security;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::cli::{ClientArgs, ListArgs};
use crate::connection::Connection;
use crate::output::{failure, invalid};
use crate::progress::Progress;

const SLOW: Duration = Duration::from_secs(10);
/// The controllers wait for up to an hour while the request's queue moves.
const BRANCH_TIMEOUT: Duration = Duration::from_secs(3700);
/// An attempt to connect that fails this late has reached a controller, which may be overloaded.
const UNANSWERED: Duration = Duration::from_millis(4500);
/// How long such attempts are repeated.
const CONNECT_TIME: Duration = Duration::from_secs(30);

/// A failed call as an error for the user.
pub fn told(status: Status) -> anyhow::Error {
    failure(status.code(), lakebed_control_client::controller::told(status))
}

/// The message of a response, or else the error that the user is [`told`].
fn reply<T>(result: Result<Response<T>, Status>) -> anyhow::Result<T> {
    result.map(Response::into_inner).map_err(told)
}

/// As [`told`], for a call that the controllers of an earlier release lack.
fn refused(status: Status) -> anyhow::Error {
    too_old("for this command", status)
}

/// As [`refused`], with the `purpose` of the call.
fn too_old(purpose: &str, status: Status) -> anyhow::Error {
    match status.code() {
        Code::Unimplemented => anyhow::anyhow!("the controllers are too old {purpose}; upgrade them"),
        _ => told(status),
    }
}

/// Where the controllers are, and the tenant if one is named. The process uses the credentials for them from now on.
pub fn addresses(args: &ClientArgs) -> anyhow::Result<(Vec<String>, Option<String>)> {
    match &args.connect {
        Some(text) => {
            let connection: Connection = text.parse().map_err(invalid)?;
            install_credentials(args)?;
            Ok((connection.controllers, connection.tenant))
        }
        None => {
            let directory = layout::directory(args.dir.as_deref())?;
            let layout =
                layout::read_for_client(&directory).map_err(|error| failure(Code::Unavailable, error))?;
            install_local_credentials(args, &directory)?;
            Ok((layout.controllers(), Some(tenant_of_up::TENANT.to_owned())))
        }
    }
}

/// How other hosts reach the selected tier, if that is one of `lakebed up --public`.
fn local_public(args: &ClientArgs) -> anyhow::Result<Option<Public>> {
    match args.connect {
        Some(_) => Ok(None),
        None => Public::read(&layout::directory(args.dir.as_deref())?),
    }
}

/// The owner of a public tier's directory is its admin. Others need a token, and the directory has the CA for that.
fn install_local_credentials(args: &ClientArgs, directory: &Path) -> anyhow::Result<()> {
    if Security::installed().is_some() || Public::read(directory)?.is_none() {
        return Ok(());
    }
    let own = match std::env::var_os("LAKEBED_TOKEN") {
        Some(_) => directory.to_owned(),
        None => Public::credentials(directory).join("admin"),
    };
    let args = ClientArgs {
        credentials: args.credentials.clone().or(Some(own)),
        ..Default::default()
    };
    install_credentials(&args)
        .context("this tier is public: run the command as the user of `lakebed up`, or set LAKEBED_TOKEN")
}

fn install_credentials(args: &ClientArgs) -> anyhow::Result<()> {
    // A context has installed its own, and the environment's belong to another cluster.
    if args.context.is_some() {
        return Ok(());
    }
    // An empty variable is the result of a failed command, and must not fall back to a stronger certificate.
    let token = std::env::var_os("LAKEBED_TOKEN").map(|token| token.to_string_lossy().into_owned());
    anyhow::ensure!(
        token.as_ref().is_none_or(|token| !token.is_empty()),
        invalid("LAKEBED_TOKEN is set but empty")
    );
    match (&args.credentials, Security::installed()) {
        (Some(directory), None) => Security::client(directory, token)?.install(),
        (None, _) if token.is_some() => anyhow::bail!(invalid(
            "LAKEBED_TOKEN is sent only over TLS: set --credentials or LAKEBED_CREDENTIALS to a directory with the cluster's ca.crt"
        )),
        _ => {}
    }
    Ok(())
}

/// The number of safekeepers to request. 0 selects the controller's default of three, which a smaller local tier can never meet.
fn safekeeper_count(args: &ClientArgs, given: u32) -> anyhow::Result<u32> {
    if args.connect.is_some() {
        return Ok(given);
    }
    let layout = layout::read(&layout::directory(args.dir.as_deref())?)?;
    Ok(match layout.safekeeper_ports.len() {
        few @ ..3 if given == 0 => few as u32,
        _ => given,
    })
}

/// Connects to a controller; returns its address as well.
pub async fn controller(args: &ClientArgs) -> anyhow::Result<(String, Client)> {
    let (controllers, first) = (Controllers::new(addresses(args)?.0), Instant::now());
    loop {
        let began = Instant::now();
        match controllers.connect().await {
            Err(_) if began.elapsed() >= UNANSWERED && first.elapsed() < CONNECT_TIME => {}
            result => return result.map_err(|error| failure(Code::Unavailable, error)),
        }
    }
}

/// A connection to a controller, for its other services.
async fn channel(args: &ClientArgs) -> anyhow::Result<Channel> {
    Ok(lakebed_transport::connect_lazy(&controller(args).await?.0)?)
}

/// A controller, and the given tenant or else the selected one.
pub async fn tier_named(args: &ClientArgs, tenant: Option<String>) -> anyhow::Result<(Client, String)> {
    let (_, mut controller) = controller(args).await?;
    if let Some(tenant) = tenant {
        return Ok((controller, tenant));
    }
    let tenant = match addresses(args)?.1 {
        Some(tenant) => tenant,
        None => tenant_of_credential(&mut controller).await?,
    };
    Ok((controller, tenant))
}

/// A controller, and the tenant and branch of a list. An empty name means all.
async fn scope(args: &ListArgs) -> anyhow::Result<(Client, String, String)> {
    let client = &args.client;
    if let Some(branch) = &args.branch {
        return tier_of(client, branch).await;
    }
    let selected = addresses(client)?.1.filter(|_| client.connect.is_some());
    let tenant = args.tenant.clone().or(selected).unwrap_or_default();
    Ok((controller(client).await?.1, tenant, String::new()))
}

/// The tenant and the own name of a branch. Unlike [`tier_of`], it does not look the tenant up, which a compute's token may not.
async fn qualify(args: &ClientArgs, given: &str) -> anyhow::Result<(String, String)> {
    Ok(match split(given)? {
        (Some(tenant), branch) => (tenant.to_owned(), branch.to_owned()),
        (None, branch) => (tier_named(args, None).await?.1, branch.to_owned()),
    })
}

/// The tenant and branch of a command that has both `--tenant` and `--branch`.
pub fn join(tenant: Option<&str>, branch: &str) -> anyhow::Result<(String, String)> {
    let tenant = tenant.or(split(branch)?.0);
    let tenant = tenant.ok_or_else(|| invalid("no tenant is given: use --branch TENANT/BRANCH"))?;
    Ok((tenant.to_owned(), within(tenant, branch)?))
}

/// The tenant to which the caller's credential is limited. The only tenant of a cluster does not count: a script that
/// relied on it would fail when a second one is created.
async fn tenant_of_credential(controller: &mut Client) -> anyhow::Result<String> {
    // The whole status would visit every timeline.
    let brief = lakebed_proto::v1::GetControllerStatusRequest {
        addresses_only: true,
        ..Default::default()
    };
    if controller
        .get_status(brief)
        .await
        .map_err(told)?
        .into_inner()
        .limited
        && let [tenant] = &listing::tenants(controller, false).await.map_err(told)?[..]
    {
        return Ok(tenant.name.clone());
    }
    Err(invalid(
        "no tenant is selected: name a branch as TENANT/BRANCH, give a list --tenant, or connect to lakebed://HOST:PORT/TENANT",
    ))
}

/// The own name of a further branch of a command, given as `BRANCH` or `TENANT/BRANCH`.
pub fn within(tenant: &str, given: &str) -> anyhow::Result<String> {
    match given.split_once('/') {
        Some((of, branch)) if of == tenant && !branch.is_empty() => Ok(branch.to_owned()),
        Some(_) => Err(invalid(format!(
            "`{given}` is not in tenant {tenant}: a branch stays in its parent's tenant"
        ))),
        None => Ok(given.to_owned()),
    }
}

/// The parts of `BRANCH` or `TENANT/BRANCH`. An empty part is an unset shell variable, which the controller would read as
/// `main` or as every branch.
pub fn split(given: &str) -> anyhow::Result<(Option<&str>, &str)> {
    let (tenant, branch) = given
        .split_once('/')
        .map_or((None, given), |(tenant, branch)| (Some(tenant), branch));
    if tenant == Some("") || branch.is_empty() {
        return Err(invalid(format!(
            "`{given}` is not a valid name: expected BRANCH or TENANT/BRANCH"
        )));
    }
    Ok((tenant, branch))
}

/// Connects to the controller of `BRANCH` or `TENANT/BRANCH`; returns the tenant and the branch's own name as well.
pub async fn tier_of(args: &ClientArgs, branch: &str) -> anyhow::Result<(Client, String, String)> {
    let (Some(tenant), name) = split(branch)? else {
        let (controller, tenant) = tier_named(args, None).await?;
        return Ok((controller, tenant, branch.to_owned()));
    };
    let (_, mut controller) = controller(args).await?;
    if let Err(status) = lookup::tenant(&mut controller, tenant).await {
        return Err(with_slash_hint(status, branch));
    }
    Ok((controller, tenant.to_owned(), name.to_owned()))
}

/// The error for a branch that was not found. A name such as `feature/x` gets one that would work.
pub fn with_slash_hint(status: Status, branch: &str) -> anyhow::Error {
    if !branch.contains('/') || !matches!(status.code(), Code::NotFound | Code::InvalidArgument) {
        return told(status);
    }
    failure(
        status.code(),
        format!(
            "{} (`{branch}` is read as TENANT/BRANCH; a branch name has no slash: try '{}')",
            status.message(),
            Name::similar_to(branch)
        ),
    )
}

/// Waits for a request that creates a branch.
pub async fn in_time<T>(request: impl Future<Output = T>) -> anyhow::Result<T> {
    let progress = Progress::begin("waiting for the branch");
    let explain = async {
        tokio::time::sleep(SLOW).await;
        progress.set("still waiting; `lakebed status` shows for what");
        tokio::time::sleep(BRANCH_TIMEOUT - SLOW).await;
    };
    tokio::select! {
        answer = request => Ok(answer),
        () = explain => Err(failure(Code::DeadlineExceeded, "the request timed out but may still complete; check `lakebed branch list` and `lakebed operation list`")),
    }
}

/// A table for people.
pub fn table(header: &[&str]) -> comfy_table::Table {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    table.set_header(header.iter().copied());
    table
}
