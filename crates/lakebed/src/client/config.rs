//! `lakebed config` and `lakebed branch activate|isolate`: a branch's stored configuration, without a compute.

use std::io::Write as _;
use std::path::Path;

use anyhow::Context as _;
use lakebed_compute::isolation::Isolation;
use lakebed_controller::http::shapes;
use lakebed_page_client::configuration::Stored;
use lakebed_proto::v1;
use serde_json::json;

use super::{controller, follow, qualify, refused, reply, table, told};
use crate::cli::{BranchTarget, ClientArgs, ConfigCommand};
use crate::output;

/// Runs one subcommand.
pub async fn run(command: ConfigCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        ConfigCommand::Show(target) => read(target).await.map(|stored| show(stored, as_json)),
        ConfigCommand::Set { target, settings } => edit(target, &settings, &[], as_json).await,
        ConfigCommand::Unset { target, settings } => edit(target, &[], &settings, as_json).await,
        ConfigCommand::Hba { target, file } => rules(target, file.as_deref(), as_json).await,
    }
}

async fn rules(target: BranchTarget, file: Option<&Path>, as_json: bool) -> anyhow::Result<()> {
    if let Some(file) = file {
        let mut request = v1::AccessRulesRequest::default();
        request.rules = std::fs::read(file)
            .with_context(|| format!("cannot read {}", file.display()))?
            .into();
        (request.tenant, request.branch) = qualify(&target.client, &target.branch).await?;
        let changed = follow::tasks(&target.client)
            .await?
            .set_access_rules(request)
            .await;
        let name = changed.map_err(refused)?.into_inner().branch;
        eprintln!("replaced pg_hba.conf of branch {name}; the rules apply at its next start");
    }
    let stored = read(target).await?;
    let rules = stored
        .configuration
        .files
        .iter()
        .find(|file| file.path == "pg_hba.conf");
    let rules = &rules.context("the branch has no pg_hba.conf")?.content;
    if as_json {
        println!(
            "{}",
            json!({ "branch": stored.branch.name, "rules": String::from_utf8_lossy(rules) })
        );
    } else if file.is_none() {
        std::io::stdout().write_all(rules)?;
    }
    Ok(())
}

/// Warns if rules that a branch has brought from another server need TLS, and no gateway has it.
pub async fn warn_of_tls_rules(client: &ClientArgs, branch: String) {
    let needs_gateway = async {
        let (client, branch) = (client.clone(), branch.clone());
        let gateways = super::status::get(&mut super::controller(&client).await?.1)
            .await?
            .gateways;
        let files = read(BranchTarget { branch, client }).await?.configuration.files;
        let is_for_tls = |line: &str| line.split_whitespace().next() == Some("hostssl");
        let has_rule = |content: &[u8]| String::from_utf8_lossy(content).lines().any(is_for_tls);
        anyhow::Ok(!gateways.iter().any(|it| it.tls) && files.iter().any(|file| has_rule(&file.content)))
    };
    match needs_gateway.await {
        Ok(false) => {}
        Ok(true) => eprintln!(
            "warning: the `hostssl` rules of its pg_hba.conf admit nobody, because no gateway has TLS. Start `lakebed up` with \
             `--public HOST`, give the gateways of a cluster a certificate, or replace the rules with `lakebed config hba {branch} FILE`"
        ),
        Err(error) => eprintln!("warning: cannot check the access rules of {branch}: {error:#}"),
    }
}

/// Isolates or activates a branch.
pub async fn set_isolated(target: BranchTarget, isolated: bool, as_json: bool) -> anyhow::Result<()> {
    let (name, _) = change(&target, &[], &[], Some(isolated)).await?;
    let state = if isolated { "isolated" } else { "activated" };
    match as_json {
        true if output::is_api() => show(read(target).await?, true),
        true => println!("{}", json!({ "branch": name, "isolated": isolated })),
        false => eprintln!(
            "branch {name} is {state} from the next start of its compute; restart one that is running"
        ),
    }
    if !isolated && !as_json {
        eprintln!(
            "on a new branch, that start deactivates and lists any pg_cron jobs for other hosts, which may be the parent"
        );
    }
    Ok(())
}

/// Paths of the configuration files that differ between two branches.
pub async fn differing_files(
    client: &ClientArgs,
    a: &v1::BranchInfo,
    b: &v1::BranchInfo,
) -> anyhow::Result<Vec<String>> {
    let files = async |branch: &v1::BranchInfo| {
        let target = BranchTarget {
            branch: format!("{}/{}", branch.tenant_name, branch.name),
            client: client.clone(),
        };
        anyhow::Ok(read(target).await?.configuration.files)
    };
    let (a, b) = (files(a).await?, files(b).await?);
    let differing = a
        .iter()
        .chain(&b)
        .filter(|file| !(a.contains(file) && b.contains(file)));
    let mut paths: Vec<String> = differing.map(|file| file.path.clone()).collect();
    paths.sort();
    paths.dedup();
    Ok(paths)
}

async fn read(target: BranchTarget) -> anyhow::Result<Stored> {
    let (tenant, name) = qualify(&target.client, &target.branch).await?;
    Stored::read(controller(&target.client).await?.1, &tenant, &name)
        .await
        .map_err(told)
}

/// Returns the branch's full name, and the files that changed.
async fn change(
    target: &BranchTarget,
    set: &[String],
    unset: &[String],
    isolated: Option<bool>,
) -> anyhow::Result<(String, Vec<String>)> {
    let ((tenant, branch), (_, mut controller)) = (
        qualify(&target.client, &target.branch).await?,
        controller(&target.client).await?,
    );
    let request = v1::ChangeSettingsRequest {
        tenant,
        branch,
        set: set.to_vec(),
        unset: unset.to_vec(),
        isolated,
    };
    let changed = reply(controller.change_settings(request).await)?;
    Ok((changed.branch, changed.changed_files))
}

fn show(stored: Stored, as_json: bool) {
    let ((settings, problems), name) = (stored.settings(), &stored.branch.name);
    let isolation = Isolation::of(&stored.branch, &stored.configuration);
    if as_json {
        let released =
            json!({ "branch": name, "settings": settings, "problems": problems, "isolation": isolation });
        return output::one(shapes::settings(stored), released);
    }
    let mut out = table(&["NAME", "VALUE", "SOURCE", "NOT APPLIED BECAUSE"]);
    for setting in settings {
        out.add_row([
            setting.name,
            setting.value,
            setting.source,
            setting.not_applied.unwrap_or_default(),
        ]);
    }
    println!("{out}");
    for problem in problems {
        eprintln!("warning: {problem}");
    }
    if isolation.isolated {
        eprintln!(
            "branch {name} is isolated: subscriptions, synchronous standbys and job schedulers are off"
        );
    }
}

async fn edit(target: BranchTarget, set: &[String], unset: &[String], as_json: bool) -> anyhow::Result<()> {
    let (name, changed) = change(&target, set, unset, None).await?;
    match as_json {
        true if output::is_api() => show(read(target).await?, true),
        true => println!("{}", json!({ "branch": name, "changed_files": changed })),
        false if changed.is_empty() => eprintln!("branch {name} already has these settings"),
        false => eprintln!(
            "changed {} of branch {name}; the settings apply at its next start",
            changed.join(", ")
        ),
    }
    Ok(())
}
