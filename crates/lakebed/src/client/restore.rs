//! `lakebed restore` and `lakebed branch reset`: a branch with other contents under the same name.

use lakebed_control_client::operations::replace;
use lakebed_controller::http::Branch;
use lakebed_controller::restored::{Target, effects};
use lakebed_proto::v1::replace_branch_request::Change;
use lakebed_proto::v1::{self, restore_branch_request::At};
use lakebed_types::Lsn;
use serde_json::json;

use super::branch;
use super::{in_time, point, repeat, tier_of, told, within};
use crate::cli::{ClientArgs, RestoreArgs};
use crate::output;

/// Asks a person whether to restore `what`.
pub(super) fn confirm(what: &str, isolated: bool) -> anyhow::Result<()> {
    super::confirm::ask(&format!(
        "A restore ends the branch's sessions, and keeps its present state as a backup.\n{}\nRestore {what}?",
        effects(isolated)
    ))
}

/// Reports a restore to `point`, for people.
pub(super) fn report(branch: &v1::BranchInfo, before: &v1::BranchInfo, point: &str, isolated: bool) {
    let (tenant, name) = (&branch.tenant_name, &branch.name);
    eprintln!(
        "restored branch {name} to {point}; its previous state is preserved as branch {}",
        before.name
    );
    eprintln!("{}", effects(isolated));
    if isolated {
        eprintln!(
            "To activate it, run `lakebed branch activate {tenant}/{name}`, and restart its endpoint if that has started."
        );
    }
}

/// Restores it and says under which name the former state is.
pub async fn run(args: RestoreArgs, as_json: bool) -> anyhow::Result<()> {
    let (mut controller, tenant, name) = tier_of(&args.client, &args.branch).await?;
    let at = point::parse(&args.at, At::AtLsn, At::AtUnixMicros)?;
    let keep_as = within(&tenant, &args.keep_as.unwrap_or_default())?;
    if !args.yes && !as_json {
        let point = match at {
            At::AtLsn(lsn) => Lsn(lsn).to_string(),
            At::AtUnixMicros(micros) => lakebed_input::rfc3339::format(micros),
        };
        confirm(&format!("{tenant}/{name} to {point}"), !args.activate)?;
    }
    let request = v1::RestoreBranchRequest {
        tenant,
        branch: Target::encode(&name, None, args.activate).map_err(told)?,
        at: Some(at),
        keep_as,
        request_id: String::new(),
    };
    // A cluster with nodes of the first release refuses request IDs. It has no state version, and no limited credentials.
    let status = super::status::get(&mut controller).await?;
    let takes_id = status.state.is_some() || status.limited;
    let keep_for = args.keep_for.map(|it| it.0);
    let restored = repeat::until_answered(&args.client, async |channel, id| {
        let request = v1::RestoreBranchRequest {
            request_id: if takes_id { id.text } else { String::new() },
            ..request.clone()
        };
        replace(channel, Change::Restore(request), keep_for, "").await
    });
    let restored = in_time(restored).await??;
    let (v1::RestoreBranchResponse { branch, before }, notices) = print_notices(restored.map_err(told)?);
    let (branch, before) = (branch.unwrap_or_default(), before.unwrap_or_default());
    report_side_effects(&args.client, &branch, &before).await;
    if as_json {
        let released = json!({ "restored": branch::json_of(&branch), "before": branch::json_of(&before) });
        let api = json!({
            "branch": Branch::from(branch),
            "before": Branch::from(before),
            "isolated": !args.activate,
            "effects": effects(!args.activate),
            "notices": notices,
        });
        output::one(api, released);
        return Ok(());
    }
    report(
        &branch,
        &before,
        &Lsn(branch.start_lsn).to_string(),
        !args.activate,
    );
    let mut entries = Vec::new();
    for info in [branch, before] {
        // The restore has succeeded, even if this fails.
        let entry = super::branch_tree::entry_of(&args.client, &info).await;
        entries.push(v1::BranchTreeEntry {
            branch: Some(info),
            ..entry.unwrap_or_default()
        });
    }
    branch::show(&super::branch_tree::for_people(entries), false);
    Ok(())
}

/// Resets it and says what became of the former state.
pub async fn reset(
    client: &ClientArgs,
    name: &str,
    from: Option<String>,
    keep_as: Option<String>,
    keep_for: Option<u64>,
    as_json: bool,
) -> anyhow::Result<()> {
    let (_, tenant, name) = tier_of(client, name).await?;
    let from = within(&tenant, &from.unwrap_or_default())?;
    let keep_as = within(&tenant, &keep_as.unwrap_or_default())?;
    let request = v1::ResetBranchRequest {
        tenant,
        branch: name,
        from,
        keep_as,
    };
    let reset = repeat::until_answered(client, async |channel, id| {
        replace(channel, Change::Reset(request.clone()), keep_for, id).await
    });
    let reset = in_time(reset).await??;
    let (v1::RestoreBranchResponse { branch, before }, notices) = print_notices(reset.map_err(told)?);
    let branch = branch.unwrap_or_default();
    if output::is_api() {
        let (branch, before) = (Branch::from(branch), before.map(Branch::from));
        println!(
            "{}",
            json!({ "branch": branch, "before": before, "notices": notices })
        );
        return Ok(());
    }
    let previous = match before {
        None => "is deleted".to_owned(),
        Some(before) if before.purge_unix_micros == 0 => format!("is preserved as branch {}", before.name),
        Some(before) => format!(
            "is deleted; `lakebed branch undelete {}/{}` restores it",
            before.tenant_name, before.name
        ),
    };
    eprintln!(
        "reset branch {} to {} at {}; its previous state {previous}",
        branch.name,
        branch.parent_name,
        Lsn(branch.start_lsn)
    );
    eprintln!(
        "it is isolated: `lakebed branch activate` turns on subscriptions, synchronous standbys and job schedulers"
    );
    let connection = connection_after(client, &branch).await;
    branch::show_with_connection(&branch, connection, as_json);
    Ok(())
}

/// A branch's connection string after an operation, which may have outlived the first controller.
pub(super) async fn connection_after(client: &ClientArgs, branch: &v1::BranchInfo) -> Option<String> {
    let (_, mut controller) = super::controller(client).await.ok()?;
    super::endpoint::connection_of(&mut controller, branch, client).await
}

/// Prints the notices of a response, and returns its parts.
pub(super) fn print_notices<T>(response: tonic::Response<T>) -> (T, Vec<String>) {
    let notices = lakebed_controller::notices::of(&response);
    for notice in &notices {
        eprintln!("notice: {notice}");
    }
    (response.into_inner(), notices)
}

/// Reports what the restored branch lacks besides later data. The restore itself has succeeded.
async fn report_side_effects(client: &ClientArgs, restored: &v1::BranchInfo, before: &v1::BranchInfo) {
    let (name, previous) = (&restored.name, &before.name);
    let time = lakebed_input::rfc3339::format;
    match (restored.expires_unix_micros, before.expires_unix_micros) {
        (0, 0) => {}
        (0, at) => eprintln!(
            "notice: {name} does not expire; {previous} expires at {}",
            time(at)
        ),
        (at, _) => eprintln!(
            "notice: {name} still expires at {}; `lakebed branch expire` changes that",
            time(at)
        ),
    }
    match super::config::differing_files(client, restored, before).await {
        Ok(files) if files.is_empty() => {}
        Ok(files) => eprintln!(
            "notice: the restore also rewound {}; `lakebed config show {previous}` shows the later settings",
            files.join(", ")
        ),
        Err(error) => {
            eprintln!("warning: cannot compare the configuration of {name} and {previous}: {error:#}")
        }
    }
}
