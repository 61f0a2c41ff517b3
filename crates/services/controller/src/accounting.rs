//! What each tenant and branch uses. Nothing here is stored, and nothing decides by these figures.
//!
//! ```text
//! state ─► layout ─┬─► tally ◄─ survey: the shards' inventories, then a listing of the store
//!                  │     └─► retainers ◄─ readers
//!                  └─► activity ◄─ meters: the nodes' counts
//! ```
//!
//! Only `survey`, `meters` and `metrics` do I/O.

mod activity;
mod layout;
mod meters;
pub(crate) mod metrics;
mod readers;
mod retainers;
mod schedule;
mod series;
pub(crate) mod shared;
mod survey;
mod tally;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures::future::join_all;
use lakebed_auth::Principal;
use lakebed_meter::MAX_HOURS;
use lakebed_proto::v1;
use tonic::Status;

use crate::controller::Controller;
use crate::service::{Log, lists};
use crate::wire;
use activity::Activity;
pub(crate) use activity::known;
use layout::Layout;
use shared::Survey;

const DEFAULT_HOURS: u32 = 24;
/// Each takes a listing.
const TENANTS_IN_A_PAGE: usize = 32;
const MAX_GAPS: usize = 10;
/// Limits the memory for one node's response.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(crate) async fn list_usage(
    controller: &Arc<Controller>,
    reader: &Principal,
    request: v1::ListUsageRequest,
) -> Result<v1::UsageList, Status> {
    lists::check_token(&request.page_token)?;
    let hours = match request.hours {
        0 => DEFAULT_HOURS,
        1..=MAX_HOURS => request.hours,
        _ => {
            return Err(Status::invalid_argument(format!(
                "the period must be at most {MAX_HOURS} hours"
            )));
        }
    };
    let page_size = match request.page_size as usize {
        size @ 1..=TENANTS_IN_A_PAGE => size,
        _ => TENANTS_IN_A_PAGE,
    };
    controller.active().await?;
    let mut list = v1::UsageList::default();
    let layouts = Log::of(controller).look(|state| {
        let selected = match request.tenant.as_str() {
            "" => state.tenants.iter().map(|(id, tenant)| (*id, tenant)).collect(),
            name => vec![wire::tenant(state, name)?],
        };
        let mut page: Vec<_> = selected
            .into_iter()
            .map(|(id, tenant)| (lists::key(&tenant.name, id), id, tenant))
            .filter(|(key, id, _)| *key > request.page_token && reader.sees(Some(*id)))
            .collect();
        page.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        if page.len() > page_size {
            page.truncate(page_size);
            list.next_page_token.clone_from(&page[page_size - 1].0);
        }
        let tables = controller.raft.tables();
        let layouts = page
            .into_iter()
            .map(|(_, id, tenant)| Layout::of(state, tables.ancestry(), id, tenant));
        Ok(layouts.collect::<Vec<_>>())
    });
    let layouts = layouts.await?;
    if layouts.is_empty() {
        return Ok(list);
    }
    let tenants: Vec<_> = layouts.iter().map(|layout| layout.tenant).collect();
    let surveys = join_all(tenants.iter().map(|tenant| survey::refresh(controller, *tenant)));
    let (activity, are_current) = tokio::join!(meters::read(controller, &tenants, hours), surveys);
    for (layout, is_current) in layouts.iter().zip(are_current) {
        let mut usage = report(layout, &controller.accounting.survey(layout.tenant), &activity);
        if !is_current {
            let gap = "the sizes are still being measured, so they are missing or old; retry later";
            usage.gaps.insert(0, gap.to_owned());
        }
        if request.tenant.is_empty() {
            (usage.branches, usage.retainers) = Default::default();
        }
        list.tenants.push(usage);
    }
    Ok(list)
}

fn report(layout: &Layout, survey: &Survey, activity: &Activity) -> v1::TenantUsage {
    let mut usage = v1::TenantUsage::default();
    usage.name.clone_from(&layout.name);
    usage.tenant = layout.tenant.0.to_vec().into();
    usage.deleted = layout.is_deleted;
    usage.measured_unix_micros = survey.unix_micros;
    usage.since_unix_micros = activity.since;
    usage.retainers.clone_from(&survey.retainers);
    let created = layout
        .branches
        .values()
        .map(|branch| branch.created)
        .min()
        .unwrap_or(0);
    usage.total = Some(activity.add_to(survey.total, (layout.tenant, None), created));
    for (id, branch) in &layout.branches {
        let (mut row, sizes) = (v1::BranchUsage::default(), survey.branches.get(id).copied());
        row.name.clone_from(&branch.name);
        row.timeline = id.0.to_vec().into();
        row.kind = branch.kind.as_str().to_owned();
        row.figures = Some(activity.add_to(
            sizes.unwrap_or_default(),
            (layout.tenant, Some(*id)),
            branch.created,
        ));
        usage.branches.push(row);
    }
    usage.branches.sort_by(|a, b| a.name.cmp(&b.name));
    let mut gaps = survey.gaps.iter().chain(activity.gaps(created));
    usage.gaps = gaps.by_ref().take(MAX_GAPS).cloned().collect();
    if let more @ 1.. = gaps.count() {
        usage
            .gaps
            .push(format!("{more} more nodes or shards are affected"));
    }
    usage
}

/// Why a node gave no figures. It has no address, since a tenant's viewers read it.
fn failure(error: &crate::nodes::NodeError) -> &'static str {
    tracing::debug!(%error, "a node did not report usage");
    match error.is_unknown_call() {
        true => "is too old to report usage",
        false => "did not respond",
    }
}
