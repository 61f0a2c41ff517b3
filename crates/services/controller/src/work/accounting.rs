//! What each tenant and branch uses. Nothing here is stored, and nothing decides by these figures.
//!
//! ```text
//! state ─► layout ─┬─► tally ◄─ survey: the shards' inventories, then a listing of the store
//!                  │     └─► retainers ◄─ readers
//!                  └─► activity ◄─ meters: the nodes' counts
//! ```
//!
//! Only `survey`, `meters` and `metrics` do I/O.

pub(crate) mod meters;
pub(crate) mod metrics;
pub(crate) mod survey;

use lakebed_proto::v1;

use crate::base::accounting::activity::Activity;
use crate::base::accounting::layout::Layout;
use crate::base::accounting::shared::Survey;

pub(crate) const DEFAULT_HOURS: u32 = 24;

const MAX_GAPS: usize = 10;

/// Limits the memory for one node's response.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(crate) fn report(layout: &Layout, survey: &Survey, activity: &Activity) -> v1::TenantUsage {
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
fn failure(error: &crate::base::nodes::NodeError) -> &'static str {
    tracing::debug!(%error, "a node did not report usage");
    match error.is_unknown_call() {
        true => "is too old to report usage",
        false => "did not respond",
    }
}
