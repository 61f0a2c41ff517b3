//! Lists of tenants and branches, in pages. A page token is the sort key of the last item, so items that are added or
//! removed between pages shift nothing.

use std::collections::BTreeMap;

use lakebed_auth::Principal;
use lakebed_placement::{Name, Tenant};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::sizes::add_sizes;
use crate::base::nodes::Nodes;
use crate::base::{Result, wire};
use crate::work::{Log, Views};

/// A page ends after this many bytes, well below the 4 MiB that clients accept.
const MAX_PAGE_BYTES: usize = 2 << 20;

/// One page of `items`, which are sorted by their keys, and the token of the next.
pub fn page<I, T: prost::Message>(
    mut items: Vec<(String, I)>,
    size: u32,
    token: &str,
    render: impl Fn(I) -> T,
) -> (Vec<T>, String) {
    items.retain(|(key, _)| key.as_str() > token);
    items.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    first_page(items.into_iter(), size, |(key, item)| (key, render(item)))
}

/// As [`page`], for items that follow the token in order. `render` also returns an item's key.
pub fn first_page<I, T: prost::Message>(
    items: impl Iterator<Item = I>,
    size: u32,
    render: impl Fn(I) -> (String, T),
) -> (Vec<T>, String) {
    let (mut page, mut bytes, mut last) = (Vec::new(), 0, String::new());
    for item in items {
        if size != 0 && (page.len() >= size as usize || bytes >= MAX_PAGE_BYTES) {
            return (page, last);
        }
        let (key, item) = render(item);
        (bytes, last) = (bytes + item.encoded_len(), key);
        page.push(item);
    }
    (page, String::new())
}

pub fn check_token(token: &str) -> Result<()> {
    match token.is_empty()
        || token
            .rsplit_once(',')
            .is_some_and(|(_, id)| id.parse::<TenantId>().is_ok())
    {
        true => Ok(()),
        false => Err(Status::invalid_argument("page_token is not from this list")),
    }
}

/// Names of deleted items are not unique. The separator sorts before every character of a name.
pub fn key(name: &Name, id: impl std::fmt::Display) -> String {
    format!("{name},{id}")
}

pub async fn list_tenants(
    log: Log<'_>,
    views: Views<'_>,
    reader: &Principal,
    request: v1::ListTenantsRequest,
) -> Result<v1::ListTenantsResponse> {
    check_token(&request.page_token)?;
    log.look(|state| {
        let is_listed = |tenant: &Tenant| match request.deleted {
            true => tenant.is_restorable(),
            false => tenant.purge_unix_micros.is_none(),
        };
        let listed = state
            .tenants
            .iter()
            .filter(|(id, tenant)| is_listed(tenant) && reader.sees(Some(**id)));
        let items = listed
            .map(|(id, tenant)| (key(&tenant.name, id), (*id, tenant)))
            .collect();
        let (tenants, next_page_token) =
            page(items, request.page_size, &request.page_token, |(id, tenant)| {
                views.tenant_info(state, id, tenant)
            });
        Ok(v1::ListTenantsResponse {
            tenants,
            next_page_token,
        })
    })
    .await
}

pub async fn list_branches(
    log: Log<'_>,
    nodes: &Nodes,
    request: v1::ListBranchesRequest,
) -> Result<v1::ListBranchesResponse> {
    let v1::BranchTree {
        entries,
        next_page_token,
    } = branch_page(log, nodes, request, false).await?;
    let branches = entries.into_iter().filter_map(|entry| entry.branch).collect();
    Ok(v1::ListBranchesResponse {
        branches,
        next_page_token,
    })
}

pub async fn list_branch_tree(
    log: Log<'_>,
    nodes: &Nodes,
    request: v1::ListBranchesRequest,
) -> Result<v1::BranchTree> {
    let as_tree = !request.deleted;
    branch_page(log, nodes, request, as_tree).await
}

async fn branch_page(
    log: Log<'_>,
    nodes: &Nodes,
    request: v1::ListBranchesRequest,
    as_tree: bool,
) -> Result<v1::BranchTree> {
    check_token(&request.page_token)?;
    let listed = log.look(|state| {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        let live = || tenant.branches.iter().map(|(name, timeline)| (*timeline, name));
        let deleted = || {
            tenant
                .deleted_branches()
                .map(|(timeline, deleted)| (timeline, &deleted.name))
        };
        let names: BTreeMap<TimelineId, &Name> = live().chain(deleted()).collect();
        let backup_of = |timeline| names.get(&state.backup_of(timeline)?).filter(|_| as_tree);
        let item = |(timeline, name)| match backup_of(timeline) {
            // The tilde sorts after the ID in that branch's own key.
            Some(branch) => (format!("{branch},~{}", key(name, timeline)), timeline),
            None => (key(name, timeline), timeline),
        };
        let is_listed = |(timeline, _): &(TimelineId, _)| !as_tree || state.snapshot(*timeline).is_none();
        let items = match request.deleted {
            true => deleted().map(item).collect(),
            false => live().filter(is_listed).map(item).collect(),
        };
        let render = |timeline| {
            let source = as_tree.then(|| state.reset_source(id, timeline).ok()).flatten();
            let found = (timeline, &tenant.timelines[&timeline]);
            let info = wire::named_branch_info(state, (id, tenant), found, |of| names.get(&of).copied());
            v1::BranchTreeEntry {
                branch: Some(log.with_history(state, info)),
                source: source
                    .and_then(|of| names.get(&of))
                    .map(ToString::to_string)
                    .unwrap_or_default(),
                backup_of: backup_of(timeline).map(ToString::to_string).unwrap_or_default(),
            }
        };
        Ok(page(items, request.page_size, &request.page_token, render))
    });
    let (mut entries, next_page_token) = listed.await?;
    let mut branches: Vec<_> = entries
        .iter_mut()
        .filter_map(|entry| entry.branch.take())
        .collect();
    add_sizes(nodes, &mut branches).await;
    for (entry, branch) in entries.iter_mut().zip(branches) {
        entry.branch = Some(branch);
    }
    Ok(v1::BranchTree {
        entries,
        next_page_token,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_cover_every_item_once_and_stay_below_the_message_limit() {
        let items = || {
            (0..10u8)
                .rev()
                .map(|number| (format!("k{number}"), number))
                .collect::<Vec<_>>()
        };
        let large = |number: u8| v1::RaftChunk {
            data: vec![number; MAX_PAGE_BYTES / 4].into(),
        };
        for (size, expected) in [(0, vec![10]), (3, vec![3, 3, 3, 1]), (10, vec![4, 4, 2])] {
            let (mut seen, mut lengths, mut token) = (Vec::new(), Vec::new(), String::new());
            while lengths.is_empty() || !token.is_empty() {
                let (found, next) = page(items(), size, &token, large);
                lengths.push(found.len());
                seen.extend(found.iter().map(|chunk| chunk.data[0]));
                token = next;
            }
            assert_eq!((seen, lengths), ((0..10).collect(), expected));
        }
    }
}
