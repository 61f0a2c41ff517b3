//! Completion of names. The shell scripts pass the line up to the cursor to this program, and use clap's completion of
//! commands and options if it fails.

mod line;

use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use clap_complete::Shell;
use lakebed_control_client::listing;
use lakebed_proto::v1::{self, branches_client::BranchesClient};
use lakebed_transport::connect_lazy;

use self::line::{Kind, Request};
use crate::cli::ClientArgs;
use crate::client::{self, lake};
use crate::context::{Contexts, Environment, LOCAL, choose};

/// The longest that a shell waits for names.
const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_NAMES: usize = 1000;

/// Adds the completion of names to clap's script.
pub fn with_names(shell: Shell, script: &str) -> String {
    match shell {
        Shell::Bash => [script, include_str!("completion/names.bash")].join("\n"),
        Shell::Fish => [script, include_str!("completion/names.fish")].join("\n"),
        // zsh autoloads the function that has the file's name.
        Shell::Zsh => script.replacen(
            "_lakebed() {",
            concat!(include_str!("completion/names.zsh"), "\n_lakebed_options() {"),
            1,
        ),
        _ => script.to_owned(),
    }
}

/// Prints the candidates, if a completion script has started this process.
pub fn run_if_requested() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    arguments.next().filter(|first| first == "__complete")?;
    let Some(request) = Request::of(&arguments.next()?.to_string_lossy()) else {
        return Some(ExitCode::FAILURE);
    };
    let (prefix, (sender, receiver)) = (request.prefix.clone(), mpsc::channel());
    // A thread, because name resolution and file reads cannot be cancelled.
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        anyhow::Ok(sender.send(runtime.block_on(names(request))?)?)
    });
    let names = receiver.recv_timeout(TIMEOUT).unwrap_or_default();
    // bash inserts a candidate without quoting it.
    let is_plain = |name: &str| {
        name.chars()
            .all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c))
    };
    for name in names
        .iter()
        .filter(|name| name.starts_with(&prefix) && is_plain(name))
        .take(MAX_NAMES)
    {
        println!("{name}");
    }
    Some(ExitCode::SUCCESS)
}

/// The cluster that the command itself would use.
fn cluster(mut typed: ClientArgs) -> anyhow::Result<ClientArgs> {
    let environment = Environment::read();
    if let Some(choice) = choose(&typed, &environment, Contexts::load)? {
        return choice.context.enter(&choice.name);
    }
    typed.connect = typed
        .connect
        .or(environment.connect.filter(|_| typed.dir.is_none()));
    typed.credentials = typed.credentials.or(environment.credentials);
    Ok(typed)
}

async fn names(
    Request {
        kind,
        prefix,
        typed,
        tenant,
    }: Request,
) -> anyhow::Result<Vec<String>> {
    if kind == Kind::Context {
        return Ok(Contexts::load()?
            .contexts
            .into_keys()
            .chain([LOCAL.to_owned()])
            .collect());
    }
    let args = cluster(typed)?;
    let (address, controller) = &mut client::controller(&args).await?;
    Ok(match (kind, prefix.split_once('/')) {
        (Kind::Branch | Kind::Endpoint, Some((tenant, _))) => {
            let branches = listing::branches(controller, tenant, false).await?;
            branches
                .iter()
                .map(|branch| format!("{tenant}/{}", branch.name))
                .collect()
        }
        (Kind::Branch, None) => {
            let mut names = Vec::new();
            if let Ok((_, tenant)) = client::tier_named(&args, tenant).await {
                let branches = listing::branches(controller, &tenant, false).await;
                names.extend(branches.into_iter().flatten().map(|branch| branch.name));
            }
            // `default/` must not get in the way of `dev`.
            if !names.iter().any(|name| name.starts_with(&prefix)) {
                let tenants = listing::tenants(controller, false).await?;
                names.extend(tenants.into_iter().map(|tenant| tenant.name + "/"));
            }
            names
        }
        (Kind::Endpoint, None) => {
            let endpoints = listing::endpoints(controller, "", "").await?;
            endpoints.into_iter().map(|endpoint| endpoint.name).collect()
        }
        (Kind::Snapshot, parts) => {
            let tenant = parts.map(|(tenant, _)| tenant.to_owned());
            let qualifier = tenant
                .as_ref()
                .map(|tenant| format!("{tenant}/"))
                .unwrap_or_default();
            let request = v1::ListSnapshotsRequest {
                tenant: client::tier_named(&args, tenant).await?.1,
                page_size: MAX_NAMES as u32,
                ..Default::default()
            };
            let page = BranchesClient::new(connect_lazy(address)?)
                .list_snapshots(request)
                .await?;
            let snapshots = page
                .into_inner()
                .snapshots
                .into_iter()
                .filter_map(|info| info.snapshot);
            snapshots
                .map(|snapshot| format!("{qualifier}{}", snapshot.name))
                .collect()
        }
        (Kind::Job, _) => lake::names_of(controller, "", "").await,
        _ => {
            let tenants = listing::tenants(controller, false).await?;
            tenants.into_iter().map(|tenant| tenant.name).collect()
        }
    })
}
