//! `lakebed branch …`.

use std::time::Duration;

use anyhow::bail;
use indicatif::HumanBytes;
use lakebed_control_client::controller::Client;
use lakebed_control_client::listing;
use lakebed_controller::http::Branch;
use lakebed_input::Seconds;
use lakebed_input::rfc3339;
use lakebed_proto::reason::Topic;
use lakebed_proto::v1::{self, create_branch_request::At};
use lakebed_types::TimelineId;
use serde_json::{Value, json};

use super::tenant::window_text;
use super::{deletion, endpoint, in_time, point, reply, table, tier_named, tier_of, told};
use crate::cli::BranchCommand;
use crate::connection::Connection;
use crate::output;
use crate::progress::Progress;

/// The pause between two looks at something that takes longer.
const LOOK: Duration = Duration::from_millis(200);

/// Runs one of them.
pub async fn run(command: BranchCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        BranchCommand::Upgrade(args) => super::upgrade::run(args, as_json).await?,
        BranchCommand::Create {
            name,
            from,
            at,
            ttl,
            quiet,
            client,
        } => {
            // Either name may carry the tenant.
            let qualified = if name.contains('/') { &name } else { &from };
            let (mut controller, tenant, _) = tier_of(&client, qualified).await?;
            let (name, from) = (super::within(&tenant, &name)?, super::within(&tenant, &from)?);
            let connection = client
                .connect
                .as_deref()
                .map(str::parse::<Connection>)
                .transpose()?;
            if let Some(other) = connection
                .and_then(|connection| connection.branch)
                .filter(|other| *other != from)
            {
                eprintln!(
                    "warning: the parent is {from}, although the connection string names {other}; --from selects the parent"
                );
            }
            let at = point::optional(at.as_deref())?.unwrap_or(At::AtHead(v1::BranchAtHead {}));
            let request = v1::CreateBranchRequest {
                tenant: tenant.clone(),
                name,
                from: from.clone(),
                at: Some(at),
                ttl_seconds: ttl.map_or(0, |Seconds(seconds)| seconds),
                request_id: String::new(),
            };
            let created = in_time(controller.create_branch(request)).await?;
            let (branch, _) = super::restore::print_notices(created.map_err(told)?);
            if quiet && !as_json {
                return super::session::print_for_new(&client, &branch).await;
            }
            let connection = endpoint::connection_of(&mut controller, &branch, &client).await;
            show_with_connection(&branch, connection, as_json);
        }
        BranchCommand::Reset {
            name,
            from,
            keep_as,
            keep_for,
            client,
        } => super::restore::reset(&client, &name, from, keep_as, keep_for.map(|it| it.0), as_json).await?,
        BranchCommand::Show(target) => super::show::branch(target, as_json).await?,
        BranchCommand::Restore(args) => super::restore::run(args, as_json).await?,
        BranchCommand::List {
            tenant,
            deleted,
            client,
        } => {
            let tenant = tier_named(&client, tenant).await?.1;
            let entries = super::branch_tree::list(&client, &tenant, deleted).await?;
            match as_json {
                true if output::is_api() => output::list(entries.into_iter().map(Branch::from)),
                true => output::list(
                    entries
                        .iter()
                        .filter_map(|entry| entry.branch.as_ref())
                        .map(json_of),
                ),
                false => show(&super::branch_tree::for_people(entries), false),
            }
        }
        BranchCommand::Detach {
            branch,
            no_wait,
            client,
        } => {
            let (mut controller, tenant, branch) = tier_of(&client, &branch).await?;
            let branch = detach(&mut controller, &tenant, branch, !no_wait).await?;
            if as_json {
                show(&[branch], true);
            }
        }
        BranchCommand::Diff(args) => super::diff::run(args, as_json).await?,
        BranchCommand::Activate(target) => super::config::set_isolated(target, false, as_json).await?,
        BranchCommand::Isolate(target) => super::config::set_isolated(target, true, as_json).await?,
        BranchCommand::Delete {
            name,
            keep_children,
            how,
            client,
        } => deletion::delete_branch(&client, &name, how, keep_children, as_json).await?,
        BranchCommand::Rename { branch, name, client } => {
            super::branch_update::run(&client, &branch, Some(name), None, as_json).await?
        }
        BranchCommand::Expire { branch, ttl, client } => {
            super::branch_update::run(&client, &branch, None, Some(ttl), as_json).await?
        }
        BranchCommand::Undelete {
            name,
            new_name,
            client,
        } => {
            let (mut controller, tenant, branch) = tier_of(&client, &name).await?;
            let request = v1::UndeleteBranchRequest {
                name: super::within(&tenant, &new_name.unwrap_or_default())?,
                tenant,
                branch,
            };
            let undeleted = controller.undelete_branch(request).await.map_err(told)?;
            show(&[super::restore::print_notices(undeleted).0], as_json);
        }
        BranchCommand::Protect { name, off, client } => {
            let (mut controller, tenant, branch) = tier_of(&client, &name).await?;
            let request = v1::ProtectBranchRequest {
                tenant,
                branch,
                protected: !off,
            };
            show(&[reply(controller.protect_branch(request).await)?], as_json);
        }
    }
    Ok(())
}

/// Begins it, and waits for its end if wanted. What happens goes to standard error.
async fn detach(
    client: &mut Client,
    tenant: &str,
    name: String,
    wait: bool,
) -> anyhow::Result<v1::BranchInfo> {
    let request = v1::DetachBranchRequest {
        tenant: tenant.to_owned(),
        branch: name.clone(),
    };
    let begun = reply(client.detach_branch(request).await)?;
    if !begun.detaching {
        eprintln!("branch {name} has no parent");
        return Ok(begun);
    }
    if !wait {
        eprintln!(
            "branch {name} is being detached from {}; see `lakebed branch list`",
            begun.parent_name
        );
        return Ok(begun);
    }
    let progress = Progress::begin(format!("detaching branch {name}"));
    loop {
        tokio::time::sleep(LOOK).await;
        let now = match look(client, tenant, &begun).await {
            Ok(now) => now,
            // A controller that starts again goes on where it was.
            Err(error) => {
                progress.set(format!("{error:#}"));
                continue;
            }
        };
        let Some((branch, waiting_for)) = now else {
            bail!("branch {name} was deleted while it was being detached");
        };
        if !branch.detaching {
            drop(progress);
            eprintln!("branch {} is detached from {}", branch.name, begun.parent_name);
            return Ok(branch);
        }
        progress.set(waiting_for);
    }
}

/// A branch as it is now, whatever its name is, with what the controller says of its shards; none when it was deleted.
async fn look(
    client: &mut Client,
    tenant: &str,
    known: &v1::BranchInfo,
) -> anyhow::Result<Option<(v1::BranchInfo, String)>> {
    let found = listing::branches(client, tenant, false)
        .await
        .map_err(told)?
        .into_iter()
        .find(|branch| branch.timeline == known.timeline);
    let status = super::status::labelled(client).await?;
    let lines = timeline_of(known)
        .map(|id| status.waiting_for(&[Topic::Timeline(&id.to_string())]))
        .unwrap_or_default();
    Ok(found.map(|branch| (branch, lines.join("\n"))))
}

fn timeline_of(branch: &v1::BranchInfo) -> Option<TimelineId> {
    let names = branch.timeline.as_ref()?;
    TimelineId::from_slice(&names.timeline).ok()
}

/// The HTTP API's view of a branch, with the differences that `--json` was released with.
pub fn json_of(branch: &v1::BranchInfo) -> Value {
    let mut row = json!(Branch::from(branch.clone()));
    if let Some(fields) = row.as_object_mut() {
        fields.retain(|name, _| !["tenant", "parent_timeline", "safekeepers"].contains(&name.as_str()));
    }
    // An earlier release reports no time while all history is retained.
    if row["history_since"].is_null() {
        row["history_since"] = json!(rfc3339::format(branch.created_unix_micros));
    }
    row["created"] = json!(rfc3339::format(branch.created_unix_micros));
    row["window"] = json!(window_text(branch.retention.as_ref()));
    row
}

/// Prints a branch and its connection string.
pub fn show_with_connection(branch: &v1::BranchInfo, connection: Option<String>, as_json: bool) {
    if as_json {
        let mut row = json_of(branch);
        row["connection"] = json!(connection);
        output::one(Branch::from(branch.clone()), row);
        return;
    }
    show(std::slice::from_ref(branch), false);
    if let Some(connection) = connection {
        println!("connection: {connection}");
    }
}

fn shape(branch: &v1::BranchInfo) -> Value {
    output::shape(Branch::from(branch.clone()), json_of(branch))
}

/// Prints branches.
pub fn show(branches: &[v1::BranchInfo], as_json: bool) {
    let rows: Vec<Value> = branches.iter().map(json_of).collect();
    if as_json {
        for row in branches.iter().map(shape) {
            println!("{row}");
        }
        return;
    }
    let (last_header, last) = match branches.iter().any(|branch| branch.purge_unix_micros != 0) {
        true => ("RESTORABLE UNTIL", "restorable_until"),
        false => ("EXPIRES", "expires"),
    };
    let (second_header, second) = if last == "expires" {
        ("START", "start_lsn")
    } else {
        ("TIMELINE", "timeline")
    };
    let mut out = table(&[
        "NAME",
        "PARENT",
        second_header,
        "STATE",
        "SIZE",
        "CREATED",
        "HISTORY SINCE",
        last_header,
        "POSTGRES",
    ]);
    for row in &rows {
        let columns = [
            "name",
            "parent",
            second,
            "state",
            "logical_bytes",
            "created",
            "history_since",
            last,
            "postgres_version",
        ];
        out.add_row(columns.map(|column| cell(row, column)));
    }
    println!("{out}");
}

/// What a table for people shows of [`json_of`] a branch.
pub fn cell(row: &Value, column: &str) -> String {
    if column == "state" {
        // In a table, `active` would read as the result of `lakebed branch activate`.
        let state = match row[column].as_str() {
            Some("active") => "ready",
            state => state.unwrap_or("-"),
        };
        let marks = ["protected", "detaching"]
            .into_iter()
            .filter(|mark| row[*mark] == true);
        return [state].into_iter().chain(marks).collect::<Vec<_>>().join(", ");
    }
    if column == "postgres_version" && row[column].is_number() {
        return row[column].to_string();
    }
    if let Some(bytes) = row[column].as_u64() {
        return HumanBytes(bytes).to_string();
    }
    row[column].as_str().unwrap_or("-").to_owned()
}
