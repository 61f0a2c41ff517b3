//! `lakebed restore` and `lakebed branch reset`: a branch with other contents under the same name.

use anyhow::Context;
use lakebed_input::unix_micros;
use lakebed_proto::v1::{self, restore_branch_request::At};
use lakebed_types::Lsn;
use serde_json::json;

use super::branch;
use super::{Tier, in_time, tier_of, told};
use crate::cli::{ClientArgs, RestoreArgs};

/// Restores it and says under which name the former state is.
pub async fn run(args: RestoreArgs, as_json: bool) -> anyhow::Result<()> {
    let (
        Tier {
            mut controller,
            tenant,
        },
        name,
    ) = tier_of(&args.client, &args.branch).await?;
    let at = match args.at.parse::<Lsn>() {
        Ok(lsn) => At::AtLsn(lsn.0),
        Err(_) => At::AtUnixMicros(unix_micros(&args.at).context("--at is neither an LSN nor a time")?),
    };
    let request = v1::RestoreBranchRequest {
        tenant,
        branch: name,
        at: Some(at),
        keep_as: args.keep_as.unwrap_or_default(),
        request_id: String::new(),
    };
    let restored = in_time(controller.restore_branch(request)).await?;
    let v1::RestoreBranchResponse { branch, before } = print_notices(restored.map_err(told)?);
    let (branch, before) = (branch.unwrap_or_default(), before.unwrap_or_default());
    report_side_effects(&args.client, &branch, &before).await;
    if as_json {
        println!(
            "{}",
            json!({ "restored": branch::json_of(&branch), "before": branch::json_of(&before) })
        );
        return Ok(());
    }
    eprintln!(
        "restored branch {} to {}; its previous state is preserved as branch {}",
        branch.name,
        Lsn(branch.start_lsn),
        before.name
    );
    eprintln!(
        "both are isolated: `lakebed branch activate` turns on subscriptions, synchronous standbys and job schedulers"
    );
    branch::show(&[branch, before], false);
    Ok(())
}

/// Resets it and says what became of the former state.
pub async fn reset(
    client: &ClientArgs,
    name: &str,
    from: Option<String>,
    keep_as: Option<String>,
    as_json: bool,
) -> anyhow::Result<()> {
    let (
        Tier {
            mut controller,
            tenant,
        },
        name,
    ) = tier_of(client, name).await?;
    let from = from.unwrap_or_default();
    let from = from
        .strip_prefix(&format!("{tenant}/"))
        .unwrap_or(&from)
        .to_owned();
    let request = v1::ResetBranchRequest {
        tenant,
        branch: name,
        from,
        keep_as: keep_as.unwrap_or_default(),
    };
    let reset = in_time(controller.reset_branch(request)).await?;
    let v1::RestoreBranchResponse { branch, before } = print_notices(reset.map_err(told)?);
    let branch = branch.unwrap_or_default();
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
    let connection = super::endpoint::connection_of(&mut controller, &branch, client).await;
    branch::show_with_connection(&branch, connection, as_json);
    Ok(())
}

fn print_notices<T>(response: tonic::Response<T>) -> T {
    for notice in lakebed_controller::notices::of(&response) {
        eprintln!("notice: {notice}");
    }
    response.into_inner()
}

/// Reports what the restored branch lacks besides later data. The restore itself has succeeded.
async fn report_side_effects(client: &ClientArgs, restored: &v1::BranchInfo, before: &v1::BranchInfo) {
    let (name, previous) = (&restored.name, &before.name);
    if before.expires_unix_micros != 0 {
        eprintln!("notice: {name} does not expire; its TTL stays with {previous}");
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
