//! `lakebed snapshot …`.

use lakebed_control_client::operations::replace;
use lakebed_controller::http::{Snapshot, SnapshotRestored, SnapshotSchedule};
use lakebed_proto::v1;
use lakebed_proto::v1::replace_branch_request::Change;
use serde_json::{Value, json};

use super::branch_update::service;
use super::{
    branch, confirm, deletion, in_time, refused, repeat, restore, table, tier_named, tier_of, within,
};
use crate::cli::{ClientArgs, SnapshotCommand, SnapshotTarget};

/// Runs one of them.
pub async fn run(command: SnapshotCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        SnapshotCommand::Create { branch, name, client } => {
            let (_, tenant, branch) = tier_of(&client, &branch).await?;
            let name = within(&tenant, &name.unwrap_or_default())?;
            let request = v1::CreateSnapshotRequest { tenant, branch, name };
            let created = in_time(service(&client).await?.create_snapshot(request)).await?;
            let row = json!(Snapshot::from(created.map_err(refused)?.into_inner()));
            match as_json {
                true => println!("{row}"),
                false => print_table(&[row]),
            }
        }
        SnapshotCommand::List {
            branch,
            tenant,
            client,
        } => {
            let rows = list(&client, tenant, branch).await?;
            match as_json {
                true => crate::output::list(rows),
                false => print_table(&rows),
            }
        }
        SnapshotCommand::Restore {
            target,
            keep_as,
            keep_for,
        } => restore(&target, keep_as, keep_for.map(|it| it.0), as_json).await?,
        SnapshotCommand::Delete(target) => {
            let (_, tenant, name) = tier_of(&target.client, &target.snapshot).await?;
            if !target.yes && !as_json {
                confirm::ask(&format!("Delete snapshot {tenant}/{name}?"))?;
            }
            let undo = format!("lakebed branch undelete {tenant}/{name}");
            let request = v1::DeleteSnapshotRequest { tenant, name };
            let deleted = service(&target.client).await?.delete_snapshot(request).await;
            match deletion::until(deleted.map_err(refused)?.get_ref().purge_unix_micros) {
                until if as_json => println!("{}", json!({ "restorable_until": until })),
                Some(until) => eprintln!("deleted the snapshot; until {until}, `{undo}` restores it"),
                None => eprintln!("deleted the snapshot"),
            }
        }
        SnapshotCommand::Schedule {
            branch,
            daily,
            weekly,
            monthly,
            client,
        } => {
            let (_, tenant, branch) = tier_of(&client, &branch).await?;
            let mut service = service(&client).await?;
            let schedule = if daily.or(weekly).or(monthly).is_some() {
                let request = v1::SetSnapshotScheduleRequest {
                    tenant,
                    branch,
                    daily,
                    weekly,
                    monthly,
                };
                service.set_snapshot_schedule(request).await
            } else {
                let request = v1::GetSnapshotScheduleRequest { tenant, branch };
                service.get_snapshot_schedule(request).await
            };
            let kept = schedule.map_err(refused)?.into_inner();
            match as_json {
                true => println!("{}", json!(SnapshotSchedule::from(kept))),
                false => println!(
                    "snapshots kept: {} daily, {} weekly, {} monthly",
                    kept.daily, kept.weekly, kept.monthly
                ),
            }
        }
    }
    Ok(())
}

/// For hints alone, so it is also false if the snapshots cannot be listed.
pub(super) async fn is_listed(client: &ClientArgs, tenant: &str, name: &str) -> bool {
    let rows = list(client, Some(tenant.to_owned()), None).await;
    rows.is_ok_and(|rows| rows.iter().any(|row| row["name"] == name))
}

async fn list(
    client: &ClientArgs,
    tenant: Option<String>,
    branch: Option<String>,
) -> anyhow::Result<Vec<Value>> {
    let (tenant, branch) = match (tenant, branch) {
        (_, Some(branch)) => tier_of(client, &branch)
            .await
            .map(|(_, tenant, branch)| (tenant, branch))?,
        (Some(tenant), None) => (tenant, String::new()),
        (None, None) => (tier_named(client, None).await?.1, String::new()),
    };
    let mut request = v1::ListSnapshotsRequest {
        tenant,
        branch,
        page_size: 1000,
        page_token: String::new(),
    };
    let (mut service, mut rows) = (service(client).await?, Vec::new());
    loop {
        let page = service
            .list_snapshots(request.clone())
            .await
            .map_err(refused)?
            .into_inner();
        rows.extend(page.snapshots.into_iter().map(|info| json!(Snapshot::from(info))));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(rows);
        }
    }
}

async fn restore(
    target: &SnapshotTarget,
    keep_as: Option<String>,
    keep_for: Option<u64>,
    as_json: bool,
) -> anyhow::Result<()> {
    let (_, tenant, name) = tier_of(&target.client, &target.snapshot).await?;
    let keep_as = within(&tenant, &keep_as.unwrap_or_default())?;
    if !target.yes && !as_json {
        restore::confirm(&format!("snapshot {tenant}/{name}"), true)?;
    }
    let point = format!("snapshot {name}");
    let request = v1::RestoreSnapshotRequest {
        tenant,
        name,
        keep_as,
    };
    let response = repeat::until_answered(&target.client, async |channel, id| {
        replace(channel, Change::Snapshot(request.clone()), keep_for, id).await
    });
    let response = in_time(response).await??.map_err(refused)?;
    if as_json {
        println!("{}", json!(SnapshotRestored::from(response)));
        return Ok(());
    }
    let (v1::RestoreBranchResponse { branch, before }, _) = restore::print_notices(response);
    restore::report(
        &branch.unwrap_or_default(),
        &before.unwrap_or_default(),
        &point,
        true,
    );
    Ok(())
}

fn print_table(rows: &[Value]) {
    let mut out = table(&["NAME", "BRANCH", "PERIOD", "CREATED", "LSN", "STATE"]);
    for row in rows {
        out.add_row(
            ["name", "branch", "period", "created", "lsn", "state"].map(|column| branch::cell(row, column)),
        );
    }
    println!("{out}");
}
