//! `lakebed compute start|stop|status`.

use anyhow::{Context, bail};
use lakebed_agent::layout;
use lakebed_agent::target::Target;
use lakebed_input::Seconds;
use lakebed_input::rfc3339;
use lakebed_placement::Name;
use lakebed_proto::v1::create_branch_request::At;
use lakebed_proto::v1::supervisor_client::SupervisorClient;
use lakebed_proto::{connect, v1};
use lakebed_types::Lsn;
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

use super::{controller, in_time, point, reply, table, told, with_slash_hint};
use crate::cli::{ClientArgs, ComputeCommand};
use crate::progress::Progress;

async fn supervisor(args: &ClientArgs) -> anyhow::Result<SupervisorClient<Channel>> {
    if args.connect.is_some() && args.dir.is_none() {
        bail!(
            "this command manages the computes of a local `lakebed up`: select it with --dir. On a cluster, use \
             `lakebed endpoint list`, `lakebed endpoint start NAME` and `lakebed endpoint suspend NAME --force`, or run a \
             compute without an agent with `lakebed compute --connect URL`"
        );
    }
    let directory = layout::directory(args.dir.as_deref())?;
    let address = layout::read_for_client(&directory)?.supervisor();
    super::install_local_credentials(args, &directory)?;
    let channel = connect(&address).await;
    let channel = channel.with_context(|| {
        format!(
            "cannot connect to `lakebed up` for {} (is it running?)",
            directory.display()
        )
    })?;
    Ok(SupervisorClient::new(channel))
}

/// Runs one of them.
pub async fn run(command: ComputeCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        ComputeCommand::Start {
            branch,
            port,
            pg_bin,
            at,
            ttl,
            read_only,
            client,
        } => {
            if super::local_public(&client)?.is_some() {
                bail!(
                    "a compute's own port would ask for no password; on a public tier, use `lakebed connection-string {branch}`"
                );
            }
            let at = point::optional(at.as_deref())?;
            check_exists(&branch, &client).await?;
            let read_only = read_only || at.is_some();
            let branch = match at {
                Some(at) => branch_at(&branch, at, ttl, &client).await?,
                None => branch,
            };
            // The supervisor may have another working directory.
            let pg_bin = pg_bin.map(std::path::absolute).transpose()?.unwrap_or_default();
            let request = v1::StartComputeRequest {
                branch,
                port: port.into(),
                pg_bin: pg_bin.display().to_string(),
                read_only,
            };
            let progress = Progress::begin("starting Postgres");
            let info = reply(supervisor(&client).await?.start_compute(request).await)?;
            drop(progress);
            print_notices(&info);
            match as_json {
                true => println!("{}", json_of(&info)),
                false => println!("connection: {}", info.connection),
            }
        }
        ComputeCommand::Stop { branch, client } => {
            let request = v1::StopComputeRequest { branch };
            let progress = Progress::begin("stopping Postgres");
            let info = reply(supervisor(&client).await?.stop_compute(request).await)?;
            drop(progress);
            // Not an error: scripts stop a compute after deleting its branch.
            if info.port == 0
                && let Err(error) = check_exists(&info.branch, &client).await
            {
                eprintln!("warning: {error:#}");
            }
            match as_json {
                true => println!("{}", json_of(&info)),
                false => eprintln!("the compute of branch {} is stopped", info.branch),
            }
        }
        ComputeCommand::Status { branch, client } => {
            let mut computes = list(&client).await?;
            if let Some(branch) = branch {
                let branch = branch.parse::<Target>()?.to_string();
                computes.retain(|compute| compute.branch == branch);
                if computes.is_empty() {
                    if let Err(error) = check_exists(&branch, &client).await {
                        eprintln!("warning: {error:#}");
                    }
                    let mut none = v1::ComputeInfo {
                        branch,
                        ..Default::default()
                    };
                    none.set_state(v1::ComputeState::Stopped);
                    computes.push(none);
                }
            }
            show(&computes, as_json);
        }
    }
    Ok(())
}

/// Refuses an unknown branch, which would otherwise be listed as a failed compute.
async fn check_exists(branch: &str, client: &ClientArgs) -> anyhow::Result<()> {
    let target: Target = branch.parse()?;
    // The compute itself waits for a controller that is restarting.
    let Ok((_, mut controller)) = controller(client).await else {
        return Ok(());
    };
    let request = v1::ResolveBranchRequest {
        tenant: target.tenant().to_owned(),
        branch: target.branch().to_owned(),
        ..Default::default()
    };
    match controller.resolve_branch(request).await {
        Err(status) if status.code() == Code::NotFound => Err(with_slash_hint(status, branch)),
        Ok(found) if found.get_ref().state() == v1::BranchState::Importing => bail!(
            "the import of {branch} has not finished; if it was interrupted, run `lakebed tenant create` again"
        ),
        _ => Ok(()),
    }
}

/// Name of the branch on which `branch` is read as of a position: the same for the same position.
fn name_at(branch: &str, at: &At) -> anyhow::Result<String> {
    let position = match at {
        At::AtLsn(lsn) => Lsn(*lsn).to_string().replace('/', "-"),
        At::AtUnixMicros(micros) => {
            let second = rfc3339::format(*micros).replace(|c: char| !c.is_ascii_alphanumeric(), "");
            match micros.rem_euclid(1_000_000) {
                0 => second,
                fraction => format!("{}.{fraction:06}Z", second.trim_end_matches('Z')),
            }
        }
        At::AtHead(_) => "head".to_owned(),
    };
    Ok(branch
        .parse::<Name>()?
        .with_suffix(&format!("-at-{position}"))?
        .into())
}

/// A branch at a position of `branch`: a new one, or the one that was made for this position before.
async fn branch_at(branch: &str, at: At, ttl: Seconds, client: &ClientArgs) -> anyhow::Result<String> {
    let target: Target = branch.parse()?;
    let (_, mut controller) = controller(client).await?;
    let name = name_at(target.branch(), &at)?;
    let request = v1::CreateBranchRequest {
        tenant: target.tenant().to_owned(),
        name: name.clone(),
        from: target.branch().to_owned(),
        at: Some(at),
        ttl_seconds: ttl.0,
        request_id: String::new(),
    };
    let made = match in_time(controller.create_branch(request)).await? {
        Ok(made) => made.into_inner(),
        Err(status) if status.code() == Code::AlreadyExists => {
            let request = v1::ResolveBranchRequest {
                tenant: target.tenant().to_owned(),
                branch: name.clone(),
                ..Default::default()
            };
            let found = reply(controller.resolve_branch(request).await)?;
            let is_child = match at {
                At::AtUnixMicros(micros) => {
                    super::branch_tree::is_child_at(client, &found, target.branch(), micros).await?
                }
                _ => found.parent_name == target.branch(),
            };
            if !is_child {
                bail!(
                    "branch {name} already exists and is not a child of {branch}: delete it or choose \
                     another time or LSN"
                );
            }
            found
        }
        Err(status) => return Err(told(status)),
    };
    let until = match made.expires_unix_micros {
        0 => "does not expire".to_owned(),
        micros => format!(
            "expires at {} and is deleted once its compute has stopped",
            rfc3339::format(micros)
        ),
    };
    eprintln!(
        "reading {branch} at {} through branch {name}, which {until}",
        Lsn(made.start_lsn)
    );
    Ok(Target::new(target.tenant(), &name).to_string())
}

/// All computes of a machine.
pub async fn list(args: &ClientArgs) -> anyhow::Result<Vec<v1::ComputeInfo>> {
    let mut supervisor = supervisor(args).await?;
    Ok(reply(supervisor.list_computes(v1::ListComputesRequest {}).await)?.computes)
}

/// One compute as JSON.
pub fn json_of(info: &v1::ComputeInfo) -> Value {
    let text = |text: &String| (!text.is_empty()).then(|| text.clone());
    json!({
        "branch": info.branch,
        "state": info.state().as_str_name().trim_start_matches("COMPUTE_STATE_").to_lowercase(),
        "port": (info.port != 0).then_some(info.port),
        "connection": text(&info.connection),
        "admin": text(&info.admin),
        "message": text(&info.message),
        "read_only": info.read_only,
        "notices": info.notices,
    })
}

/// Prints computes.
pub fn show(computes: &[v1::ComputeInfo], as_json: bool) {
    if as_json {
        return crate::output::list(computes.iter().map(json_of));
    }
    let mut out = table(&["BRANCH", "STATE", "CONNECTION", "ADMIN", "MESSAGE"]);
    for compute in computes {
        let row = json_of(compute);
        let text = |column: &str| row[column].as_str().unwrap_or("-").to_owned();
        out.add_row(["branch", "state", "connection", "admin", "message"].map(text));
    }
    println!("{out}");
    computes.iter().for_each(print_notices);
}

/// Prints what a compute holds off or does not apply.
pub fn print_notices(info: &v1::ComputeInfo) {
    for notice in &info.notices {
        eprintln!("notice: {}: {notice}", info.branch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_has_one_name() {
        let of = |lsn: Option<&str>, time: Option<&str>| {
            let at = point::optional(lsn.or(time)).unwrap();
            name_at("main", &at.unwrap()).unwrap()
        };
        assert_eq!(of(Some("1/554DA68"), None), "main-at-1-554DA68");
        for (time, name) in [
            ("2026-11-21T11:20:00+01:00", "main-at-20261121T102000Z"),
            ("2026-11-21T10:20:00.5Z", "main-at-20261121T102000.500000Z"),
        ] {
            assert_eq!(of(None, Some(time)), name);
        }
    }
}
