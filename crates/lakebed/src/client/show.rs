//! `lakebed branch show` and `lakebed tenant show`.

use lakebed_control_client::{listing, lookup};
use lakebed_controller::http::{Branch, Tenant};
use lakebed_proto::v1;
use serde_json::json;

use super::{branch, controller, diff, encryption, endpoint, reply, tenant, tier_named, told};
use crate::cli::{BranchTarget, ClientArgs};
use crate::output;

/// The most names on one line.
const MAX_NAMES: usize = 20;
/// The most lines of a branch's history.
const MAX_EVENTS: usize = 20;

/// Prints a branch.
pub async fn branch(target: BranchTarget, as_json: bool) -> anyhow::Result<()> {
    let mut info = diff::resolve(&target.client, &target.branch).await?;
    // Scripts test with this command whether a name is taken. Only computes need a former name to resolve.
    let given = super::split(&target.branch)?.1;
    if given != info.name && given.parse::<lakebed_types::TimelineId>().is_err() {
        return Err(output::failure(
            tonic::Code::NotFound,
            format!("branch '{given}' was renamed to '{}'", info.name),
        ));
    }
    let mut entry = super::branch_tree::entry_of(&target.client, &info).await?;
    let logical_bytes = unless_denied(logical_bytes(&target.client, &info).await)?;
    for shown in entry.branch.iter_mut().chain([&mut info]) {
        shown.logical_bytes = logical_bytes;
    }
    let row = branch::json_of(&info);
    let events = super::branch_tree::events_of(&target.client, &info).await?;
    if as_json {
        let mut shown = output::shape(Branch::from(entry), row);
        if !events.is_empty() {
            shown["history"] = json!(events);
        }
        println!("{shown}");
        return Ok(());
    }
    let (_, mut controller) = controller(&target.client).await?;
    let endpoints = listing::endpoints(&mut controller, &info.tenant_name, &info.name)
        .await
        .map_err(told)?;
    let describe = |found: &v1::EndpointInfo| {
        let row = endpoint::json_of(found);
        let [mode, state] = ["mode", "state"].map(|field| row[field].as_str().unwrap_or("-"));
        format!("{} ({mode}, {state})", found.name)
    };
    let connection = endpoint::connection_of(&mut controller, &info, &target.client).await;
    let parent = unless_denied(parent(&target.client, &info, &entry).await)?;
    let mut kind = String::new();
    if info.endpoint.is_empty()
        && super::snapshot::is_listed(&target.client, &info.tenant_name, &info.name).await
    {
        kind = "snapshot (read-only)".to_owned();
        entry.source.clear();
    }
    let cell = |column| branch::cell(&row, column);
    print(&[
        ("branch", format!("{}/{}", info.tenant_name, info.name)),
        ("kind", kind),
        ("state", cell("state")),
        ("parent", parent),
        ("resets to", entry.source),
        ("backup of", entry.backup_of),
        ("size", cell("logical_bytes")),
        ("start", cell("start_lsn")),
        ("postgres", cell("postgres_version")),
        ("created", cell("created")),
        ("expires", cell("expires")),
        ("history since", cell("history_since")),
        ("timeline", cell("timeline")),
        ("endpoints", abridged(endpoints.iter().map(describe))),
        ("connection", connection.unwrap_or_default()),
    ]);
    if !events.is_empty() {
        println!("history:");
    }
    for event in events.iter().take(MAX_EVENTS) {
        println!("  {event}");
    }
    if events.len() > MAX_EVENTS {
        println!("  and {} earlier ones; see --json", events.len() - MAX_EVENTS);
    }
    Ok(())
}

/// A compute's token may show its branch, but not list branches.
fn unless_denied<T: Default>(result: anyhow::Result<T>) -> anyhow::Result<T> {
    match result {
        Err(error) if output::code_of(&error) == tonic::Code::PermissionDenied => Ok(T::default()),
        result => result,
    }
}

/// Only lists have sizes, so this requests a page of one branch.
async fn logical_bytes(client: &ClientArgs, info: &v1::BranchInfo) -> anyhow::Result<Option<u64>> {
    let request = v1::ListBranchesRequest {
        tenant: info.tenant_name.clone(),
        page_size: 1,
        // The list is sorted by name and ID, and continues after its token.
        page_token: format!("{},{}", info.name, lakebed_types::TimelineId([0; 16])),
        deleted: false,
    };
    let page = controller(client).await?.1.list_branches(request).await;
    let mut listed = reply(page)?.branches.into_iter();
    Ok(listed
        .find(|row| row.timeline == info.timeline)
        .and_then(|row| row.logical_bytes))
}

/// The parent that `branch list` shows.
async fn parent(
    client: &ClientArgs,
    info: &v1::BranchInfo,
    entry: &v1::BranchTreeEntry,
) -> anyhow::Result<String> {
    if !entry.backup_of.is_empty() {
        return Ok(String::new());
    }
    if !entry.source.is_empty() || info.parent_name.is_empty() {
        return Ok(entry.source.clone());
    }
    // The physical parent may be a snapshot or the branch's own backup.
    let listed = super::branch_tree::list(client, &info.tenant_name, false).await?;
    let mut rows = super::branch_tree::for_people(listed).into_iter();
    // A snapshot is not listed.
    let row = rows.find(|row| row.timeline == info.timeline);
    Ok(row.map_or_else(|| info.parent_name.clone(), |row| row.parent_name))
}

/// Prints a tenant.
pub async fn tenant(client: &ClientArgs, name: Option<String>, as_json: bool) -> anyhow::Result<()> {
    let (mut controller, name) = tier_named(client, name).await?;
    let info = reply(lookup::tenant(&mut controller, &name).await)?;
    let view = json!(Tenant::from(info.clone()));
    if as_json {
        output::one(view, tenant::json_of(&info));
        return Ok(());
    }
    let branches = super::branch_tree::list(client, &name, false).await?;
    let cell = |column| branch::cell(&view, column);
    print(&[
        ("tenant", cell("name")),
        ("id", cell("id")),
        ("state", view["state"].as_str().unwrap_or_default().to_owned()),
        ("protected", if info.protected { "yes" } else { "no" }.to_owned()),
        ("postgres", cell("postgres_version")),
        ("shards", info.shards.len().to_string()),
        ("retention", tenant::window_text(info.retention.as_ref())),
        (
            "encryption",
            info.encryption
                .as_ref()
                .map(encryption::summary)
                .unwrap_or_default(),
        ),
        (
            "branches",
            abridged(branches.into_iter().filter_map(|entry| Some(entry.branch?.name))),
        ),
    ]);
    Ok(())
}

fn abridged(mut names: impl Iterator<Item = String>) -> String {
    let first = names.by_ref().take(MAX_NAMES).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn print(lines: &[(&str, String)]) {
    for (label, value) in lines
        .iter()
        .filter(|(_, value)| !value.is_empty() && value != "-")
    {
        println!("{label}: {value}");
    }
}
