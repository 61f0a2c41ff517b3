//! `lakebed branch show` and `lakebed tenant show`.

use lakebed_control_client::listing;
use lakebed_controller::http::{Branch, Tenant};
use lakebed_proto::v1;
use serde_json::json;

use super::{branch, controller, diff, encryption, endpoint, tenant, tier_named, told};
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
    // A compute's token may not list branches, and a snapshot is not listed.
    let listed = super::branch_tree::list(&target.client, &info.tenant_name, false).await;
    let mut listed = super::branch_tree::for_people(listed.unwrap_or_default()).into_iter();
    let listed = listed
        .find(|row| row.timeline == info.timeline)
        .unwrap_or_else(|| info.clone());
    for shown in entry.branch.iter_mut().chain([&mut info]) {
        shown.logical_bytes = listed.logical_bytes;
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
    let cell = |column| branch::cell(&row, column);
    print(&[
        ("branch", format!("{}/{}", info.tenant_name, info.name)),
        ("state", cell("state")),
        (
            "parent",
            if entry.backup_of.is_empty() {
                listed.parent_name
            } else {
                String::new()
            },
        ),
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

/// Prints a tenant.
pub async fn tenant(client: &ClientArgs, name: Option<String>, as_json: bool) -> anyhow::Result<()> {
    let mut tier = tier_named(client, name).await?;
    let request = v1::GetTenantRequest {
        tenant: tier.tenant.clone(),
    };
    let info = tier
        .controller
        .get_tenant(request)
        .await
        .map_err(told)?
        .into_inner();
    let view = json!(Tenant::from(info.clone()));
    if as_json {
        output::one(view, tenant::json_of(&info));
        return Ok(());
    }
    let branches = super::branch_tree::list(client, &tier.tenant, false).await?;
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
