//! Branches as their users see them: under the branch that they came from, even if that was restored since.

use std::collections::BTreeMap;

use lakebed_control_client::listing::branch_tree_page;
use lakebed_control_client::lookup;
use lakebed_controller::http::HistoryEvent;
use lakebed_proto::v1;
use lakebed_proto::v1::branch_histories_client::BranchHistoriesClient;

use super::{channel, controller, reply, told};
use crate::cli::ClientArgs;

/// A tenant's branches, without its snapshots.
pub async fn list(
    client: &ClientArgs,
    tenant: &str,
    deleted: bool,
) -> anyhow::Result<Vec<v1::BranchTreeEntry>> {
    let channel = channel(client).await?;
    let (mut all, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = v1::ListBranchesRequest {
            tenant: tenant.to_owned(),
            page_size: 1000,
            page_token,
            deleted,
        };
        let page = branch_tree_page(channel.clone(), request).await.map_err(told)?;
        all.extend(page.entries);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(all);
        }
    }
}

/// The rows of a table: `main` and its backups first, and each branch's source in place of its physical parent.
pub fn for_people(mut entries: Vec<v1::BranchTreeEntry>) -> Vec<v1::BranchInfo> {
    let name = |entry: &v1::BranchTreeEntry| {
        entry
            .branch
            .as_ref()
            .map(|info| info.name.clone())
            .unwrap_or_default()
    };
    entries.sort_by_cached_key(|entry| name(entry) != "main" && entry.backup_of != "main");
    let owners: BTreeMap<_, _> = entries
        .iter()
        .map(|entry| (name(entry), entry.backup_of.clone()))
        .collect();
    let row = |entry: v1::BranchTreeEntry| {
        let mut branch = entry.branch.unwrap_or_default();
        // A parent that is not listed is a snapshot, unless this is the list of deleted branches.
        let is_own_past = owners
            .get(&branch.parent_name)
            .map_or(branch.purge_unix_micros == 0, |owner| *owner == branch.name);
        if !entry.backup_of.is_empty() {
            branch.parent_name = format!("(backup of {})", entry.backup_of);
        } else if !entry.source.is_empty() || is_own_past {
            branch.parent_name = entry.source;
        }
        branch
    };
    entries.into_iter().map(row).collect()
}

/// A branch with its source, and the branch whose backup it is.
pub async fn entry_of(client: &ClientArgs, branch: &v1::BranchInfo) -> anyhow::Result<v1::BranchTreeEntry> {
    let (_, mut controller) = controller(client).await?;
    let resolved = lookup::branch(&mut controller, &branch.tenant_name, &branch.name).await;
    Ok(lakebed_controller::ancestry::of(resolved.map_err(told)?))
}

/// The branch that a reset would take, or else the physical parent. None if that is deleted: another branch may have its name.
pub async fn source_of(client: &ClientArgs, branch: &v1::BranchInfo) -> anyhow::Result<Option<String>> {
    let source = entry_of(client, branch).await?.source;
    if !source.is_empty() {
        return Ok(Some(source));
    }
    let (_, mut controller) = controller(client).await?;
    let named = match lookup::branch(&mut controller, &branch.tenant_name, &branch.parent_name).await {
        Err(status) if status.code() == tonic::Code::NotFound => return Ok(None),
        resolved => reply(resolved)?,
    };
    let is_parent = named.timeline.is_some_and(|ids| ids.timeline == branch.parent);
    Ok(is_parent.then_some(named.name))
}

/// A branch's restores, resets and upgrades, newest first. A leader of an earlier release reports none.
pub async fn events_of(client: &ClientArgs, branch: &v1::BranchInfo) -> anyhow::Result<Vec<HistoryEvent>> {
    let mut request = v1::GetBranchHistoryRequest::default();
    (request.tenant, request.branch) = (branch.tenant_name.clone(), branch.name.clone());
    let mut histories = BranchHistoriesClient::new(channel(client).await?);
    match histories.get_branch_history(request).await {
        Ok(history) => Ok(history.into_inner().events.into_iter().map(Into::into).collect()),
        // A compute's token may show its branch, but not other branches' names.
        Err(status)
            if matches!(
                status.code(),
                tonic::Code::Unimplemented | tonic::Code::PermissionDenied
            ) =>
        {
            Ok(Vec::new())
        }
        Err(status) => Err(told(status)),
    }
}

/// Whether `child` starts on the timeline that served `branch` at a time.
pub async fn is_child_at(
    client: &ClientArgs,
    child: &v1::BranchInfo,
    branch: &str,
    unix_micros: i64,
) -> anyhow::Result<bool> {
    let mut request = v1::ResolveTimeRequest::default();
    (request.tenant, request.branch, request.unix_micros) =
        (child.tenant_name.clone(), branch.to_owned(), unix_micros);
    let mut histories = BranchHistoriesClient::new(channel(client).await?);
    match histories.resolve_time(request).await {
        Ok(resolved) => {
            let holder = resolved.into_inner().holder.and_then(|holder| holder.timeline);
            Ok(holder.is_some_and(|holder| holder.timeline == child.parent))
        }
        // The child outlives the retention period.
        Err(status)
            if matches!(
                status.code(),
                tonic::Code::Unimplemented | tonic::Code::OutOfRange
            ) =>
        {
            Ok(child.parent_name == branch)
        }
        Err(status) => Err(told(status)),
    }
}
