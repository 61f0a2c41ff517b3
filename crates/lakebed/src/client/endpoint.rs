//! `lakebed endpoint …`.

use std::time::Duration;

use anyhow::{Context, ensure};
use indicatif::HumanBytes;
use lakebed_agent::layout;
use lakebed_control_client::controller::Client;
use lakebed_control_client::controllers::Controllers;
use lakebed_control_client::endpoint::{self as endpoints, Login};
use lakebed_control_client::policies::{self, Policies};
use lakebed_control_client::{listing, lookup};
use lakebed_controller::http::Endpoint;
use lakebed_proto::v1::create_branch_request::At as BranchAt;
use lakebed_proto::v1::create_endpoint_request::At;
use lakebed_proto::v1::{self, EndpointAction, EndpointMode};
use serde_json::{Value, json};
use tonic::Code;

use super::own_branch::User;
use super::{controller, point, reply, table, tier_of, told};
use crate::cli::{ClientArgs, EndpointCommand, EndpointTarget};
use crate::progress::Progress;
use crate::{output, portable};

pub(super) const NO_GATEWAY: &str =
    "no gateway is running, so there is no connection string; start one with `lakebed gateway`";
const POLICY_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_PASSWORD_BYTES: usize = 1024;

/// Runs one of them.
pub async fn run(mut command: EndpointCommand, as_json: bool) -> anyhow::Result<()> {
    if let Some(target) = command.target() {
        target.name = name_of(&target.client, &target.name).await?;
    }
    let act = async |target: EndpointTarget, action| {
        let request = endpoints::control(&target.name, action);
        let _progress = Progress::begin(format!("waiting for endpoint {}", target.name));
        let done = controller(&target.client)
            .await?
            .1
            .control_endpoint(request)
            .await;
        anyhow::Ok((done, target.client))
    };
    let (answer, client) = match command {
        EndpointCommand::Create {
            name,
            branch,
            replica,
            at,
            mut options,
            client,
        } => {
            ensure!(
                !name.is_empty(),
                output::invalid("the name of the endpoint is empty")
            );
            let at = match point::optional(at.as_deref())? {
                Some(BranchAt::AtLsn(lsn)) => Some(At::AtLsn(lsn)),
                Some(BranchAt::AtUnixMicros(micros)) => Some(At::AtUnixMicros(micros)),
                _ => None,
            };
            let policy = options.take_policy().map_err(output::invalid)?;
            let options = Some(options.into_change_from_flags().map_err(output::invalid)?);
            let (_, tenant, branch) = tier_of(&client, &branch).await?;
            let mode = if replica {
                EndpointMode::Replica
            } else {
                EndpointMode::Unspecified
            }
            .into();
            let request = v1::CreateEndpointRequest {
                tenant,
                branch,
                name,
                mode,
                at,
                options,
            };
            let channel = super::channel(&client).await?;
            (policies::create(channel, request, policy).await, client)
        }
        EndpointCommand::Sessions { target, pid } => {
            return super::endpoint_sessions::list(target, pid, as_json).await;
        }
        EndpointCommand::List(args) => return list(&args, as_json).await,
        EndpointCommand::Show(EndpointTarget { name, client }) => (
            controller(&client)
                .await?
                .1
                .get_endpoint(v1::EndpointRef { name })
                .await,
            client,
        ),
        EndpointCommand::Update {
            target: EndpointTarget { name, client },
            mut options,
            unset,
        } => {
            let policy = options.take_policy().map_err(output::invalid)?;
            let mut change = options.into_change_from_flags().map_err(output::invalid)?;
            change.unset.extend(unset);
            ensure!(
                change != v1::EndpointChange::default() || policy != Default::default(),
                output::invalid("nothing to change: see `lakebed endpoint update --help`")
            );
            let request = v1::UpdateEndpointRequest {
                name,
                change: Some(change),
            };
            let channel = super::channel(&client).await?;
            (policies::update(channel, request, policy).await, client)
        }
        EndpointCommand::Start(target) => act(target, EndpointAction::Start).await?,
        EndpointCommand::Suspend { target, force: false } => act(target, EndpointAction::Suspend).await?,
        EndpointCommand::Suspend { target, force: true } => act(target, EndpointAction::ForceSuspend).await?,
        EndpointCommand::Restart {
            target,
            handover: false,
            ..
        } => act(target, EndpointAction::Restart).await?,
        EndpointCommand::Restart {
            target,
            handover: true,
            to_agent,
            force,
            wait,
            retry_for,
        } => {
            // Zero would select the default.
            let millis = |given: Duration| u32::try_from(given.as_millis()).unwrap_or(u32::MAX).max(1);
            let request = v1::HandOverRequest {
                endpoint: target.name,
                to_agent: to_agent.unwrap_or_default(),
                force,
                wait_ms: wait.map_or(0, millis),
                timeout_ms: retry_for.map_or(0, millis),
            };
            return hand_over(&target.client, request, as_json).await;
        }
        EndpointCommand::Password { target, role, stdin } => {
            return set_password(target, role, stdin, as_json).await;
        }
        EndpointCommand::Delete(EndpointTarget { name, client }) => {
            controller(&client)
                .await?
                .1
                .delete_endpoint(v1::EndpointRef { name: name.clone() })
                .await
                .map_err(told)?;
            match as_json {
                true => println!("{}", json!({ "deleted": name })),
                false => eprintln!("endpoint {name} is deleted"),
            }
            return Ok(());
        }
    };
    let endpoint = with_gateway(reply(answer)?, &client);
    show(&endpoint, &view(&client, &endpoint).await?, as_json);
    Ok(())
}

async fn hand_over(client: &ClientArgs, request: v1::HandOverRequest, as_json: bool) -> anyhow::Result<()> {
    let progress = Progress::begin(format!("handing over endpoint {}", request.endpoint));
    let done = super::repeat::until_answered(client, async |channel, id| {
        endpoints::hand_over_once(channel, request.clone(), id).await
    });
    let done = done.await?.map_err(told)?;
    drop(progress);
    let endpoint = with_gateway(done.endpoint.unwrap_or_default(), client);
    let view = view(client, &endpoint).await?;
    if as_json {
        let mut row = json!(view);
        row["ended"] = json!(done.ended);
        output::one(json!({ "endpoint": view, "ended": done.ended }), row);
    } else {
        show(&endpoint, &view, false);
        for ended in done.ended {
            println!("ended: {ended}");
        }
    }
    Ok(())
}

/// The gateway of a local tier is known even while a new leader has not heard from it.
pub(super) fn with_gateway(mut endpoint: v1::EndpointInfo, client: &ClientArgs) -> v1::EndpointInfo {
    if endpoint.gateway.is_none() && client.connect.is_none() {
        let layout = layout::directory(client.dir.as_deref()).and_then(|directory| layout::read(&directory));
        let address = layout
            .ok()
            .and_then(|layout| match super::local_public(client).ok()? {
                Some(public) => Some(public.address(layout.gateway_ports?[0])),
                None => layout.gateway(),
            });
        endpoint.gateway = address.map(|public_address| v1::GatewayInfo {
            public_address,
            ..Default::default()
        });
    }
    endpoint
}

pub(super) async fn get(
    controller: &mut Client,
    name: &str,
    client: &ClientArgs,
) -> anyhow::Result<v1::EndpointInfo> {
    let found = controller
        .get_endpoint(v1::EndpointRef {
            name: name.to_owned(),
        })
        .await;
    Ok(with_gateway(reply(found)?, client))
}

/// The name of the endpoint that is given by its name, or as the primary of `TENANT/BRANCH`.
pub(super) async fn name_of(client: &ClientArgs, given: &str) -> anyhow::Result<String> {
    match given.contains('/') {
        true => Ok(primary(client, given).await?.name),
        false => Ok(given.to_owned()),
    }
}

pub(super) async fn primary(client: &ClientArgs, branch: &str) -> anyhow::Result<v1::EndpointInfo> {
    let (mut controller, tenant, name) = tier_of(client, branch).await?;
    let all = listing::endpoints(&mut controller, &tenant, &name)
        .await
        .map_err(told)?;
    let mut primary = all.iter().find(|it| it.mode() == EndpointMode::Primary).cloned();
    if primary.is_none() && !all.is_empty() {
        // That of a follower runs as a replica until the promotion.
        let found = reply(lookup::branch(&mut controller, &tenant, &name).await)?;
        primary = all.into_iter().find(|it| it.name == found.endpoint);
    }
    if primary.is_none() && super::snapshot::is_listed(client, &tenant, &name).await {
        return Err(output::failure(
            Code::NotFound,
            format!(
                "{branch} is a snapshot: make a branch of it with `lakebed branch create {tenant}/NAME --from {name}`"
            ),
        ));
    }
    let primary = primary.ok_or_else(|| output::failure(Code::NotFound, format!("branch {branch} has no primary endpoint: add one with `lakebed endpoint create NAME --branch {branch}`")))?;
    Ok(with_gateway(primary, client))
}

/// The connection string of the primary endpoint of `BRANCH` or `TENANT/BRANCH`. It ignores `--portable`, so a caller
/// may replace its database.
pub async fn connection_string(
    client: &ClientArgs,
    branch: &str,
    role: Option<&str>,
) -> anyhow::Result<String> {
    let endpoint = primary(client, branch).await?;
    let user = User::of(client, &endpoint, role).await?;
    endpoints::connection_string(&endpoint, user.login(&endpoint))
        .ok_or_else(|| output::failure(Code::Unavailable, NO_GATEWAY))
}

/// The connection string of a branch that was just created or changed, if it has one. That change has succeeded anyway.
pub async fn connection_of(
    controller: &mut Client,
    branch: &v1::BranchInfo,
    client: &ClientArgs,
) -> Option<String> {
    let endpoint = tokio::time::timeout(Duration::from_secs(5), get(controller, &branch.endpoint, client))
        .await
        .ok()?
        .ok()?;
    // The password would end up in the log of a job.
    if super::own_branch::is_own(client, &endpoint)
        .await
        .unwrap_or(false)
    {
        eprintln!(
            "`lakebed connection-string {}` prints its URL with the token's password",
            branch.name
        );
        return None;
    }
    portable::connection_string(&endpoint, Login::admin(&endpoint))
}

async fn set_password(
    target: EndpointTarget,
    role: Option<String>,
    from_stdin: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    let password = if from_stdin {
        super::secret::read("password", MAX_PASSWORD_BYTES)?
    } else {
        endpoints::random_password()?
    };
    let (_, mut controller) = controller(&target.client).await?;
    let endpoint = get(&mut controller, &target.name, &target.client).await?;
    let admin = Login::admin(&endpoint);
    let role = role.as_deref().unwrap_or(admin.role);
    controller
        .control_endpoint(endpoints::set_password(&target.name, role, &password))
        .await
        .map_err(told)?;
    // One that the user chose is not echoed.
    let shown = (!from_stdin).then_some(password.as_str());
    let connection = portable::connection_string(
        &endpoint,
        Login {
            role,
            password: shown,
            ..admin
        },
    );
    match (as_json, &connection, shown) {
        (true, ..) => println!(
            "{}",
            json!({ "role": role, "password": shown, "connection": connection })
        ),
        (false, Some(connection), _) => println!("connection: {connection}"),
        (false, None, Some(password)) => println!("password: {password}"),
        (false, None, None) => eprintln!("the password of {role} is set"),
    }
    Ok(())
}

async fn list(args: &crate::cli::ListArgs, as_json: bool) -> anyhow::Result<()> {
    let (mut controller, tenant, branch) = super::scope(args).await?;
    let all = listing::endpoints(&mut controller, &tenant, &branch)
        .await
        .map_err(told)?;
    let policies = policies_of(&args.client, if as_json { &all } else { &[] }).await?;
    let all = all
        .into_iter()
        .map(|endpoint| with_gateway(endpoint, &args.client));
    if as_json {
        output::list(all.map(|endpoint| portable::view(endpoint, &policies)));
        return Ok(());
    }
    let mut out = table(&[
        "NAME",
        "BRANCH",
        "MODE",
        "STATE",
        "AGENT",
        "IDLE TIMEOUT",
        "DETAIL",
    ]);
    for endpoint in all {
        let row = json_of(&endpoint);
        let status = endpoint.status.clone().unwrap_or_default();
        let detail = status
            .awake_because
            .first()
            .map_or(status.message.lines().next().unwrap_or("-"), String::as_str);
        let text = |column: &str| row[column].as_str().unwrap_or("-").to_owned();
        let branch = format!("{}/{}", endpoint.tenant_name, endpoint.branch);
        out.add_row([
            text("name"),
            branch,
            text("mode"),
            text("state"),
            text("agent"),
            Endpoint::from(endpoint).idle_timeout(),
            detail.to_owned(),
        ]);
    }
    println!("{out}");
    Ok(())
}

pub(super) fn json_of(endpoint: &v1::EndpointInfo) -> Value {
    json!(Endpoint::from(endpoint.clone()))
}

pub(super) async fn policies_of(
    client: &ClientArgs,
    endpoints: &[v1::EndpointInfo],
) -> anyhow::Result<Policies> {
    if endpoints.is_empty() {
        return Ok(Policies::default());
    }
    let controllers = Controllers::new(super::addresses(client)?.0);
    let fetched = Policies::fetch_from_any(&controllers, POLICY_TIMEOUT, endpoints).await;
    fetched
        .map_err(told)
        .context("the request succeeded, but the endpoint's options cannot be read")
}

async fn view(client: &ClientArgs, endpoint: &v1::EndpointInfo) -> anyhow::Result<Endpoint> {
    let policies = policies_of(client, std::slice::from_ref(endpoint)).await?;
    Ok(portable::view(endpoint.clone(), &policies))
}

fn show(endpoint: &v1::EndpointInfo, view: &Endpoint, as_json: bool) {
    let row = json!(view);
    if as_json {
        println!("{row}");
        return;
    }
    let status = endpoint.status.clone().unwrap_or_default();
    let field = |key: &str| row[key].as_str().unwrap_or_default().to_owned();
    let lag = status
        .lag_bytes
        .zip(status.lag_seconds)
        .map(|(bytes, seconds)| format!("{}, {seconds:.3} s", HumanBytes(bytes)));
    let mut lines = vec![
        ("endpoint", field("name")),
        ("branch", format!("{}/{}", endpoint.tenant_name, endpoint.branch)),
        ("mode", format!("{} {}", field("mode"), field("lsn"))),
        ("reader of", field("reader_of")),
        ("state", field("state")),
        ("message", field("message")),
        ("awake because", status.awake_because.join("; ")),
        ("lag", lag.unwrap_or_default()),
        ("agent", field("agent")),
    ];
    lines.extend(view.option_lines());
    lines.push(("connection", field("connection")));
    lines.push(("pooled connection", field("pooled_connection")));
    lines.push(("read-only connection", field("read_only_connection")));
    lines.push((
        "pooled read-only connection",
        field("pooled_read_only_connection"),
    ));
    for (label, value) in lines.iter().filter(|(_, value)| !value.is_empty()) {
        println!("{label}: {}", value.trim_end());
    }
    let notices = row["notices"].as_array().into_iter().flatten();
    for notice in notices
        .filter_map(|notice| notice.as_str())
        .chain(endpoint.gateway.is_none().then_some(NO_GATEWAY))
    {
        eprintln!("notice: {notice}");
    }
}
