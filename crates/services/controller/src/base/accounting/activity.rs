//! Sums the nodes' meters, and knows which sums are only lower bounds.
//!
//! Any node may have served any branch, so a sum is complete only if all nodes have counted since the period or the branch began.

use std::collections::BTreeMap;

use lakebed_input::rfc3339;
use lakebed_meter::Account;
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    /// Safekeepers and pageservers count requests.
    Storage,
    /// Agents count compute time.
    Agent,
}

#[derive(Default)]
pub(crate) struct Activity {
    /// The start of the period.
    pub since: i64,
    /// A tenant's own account includes its branches.
    sums: BTreeMap<Account, v1::MeteredCounts>,
    stamps: BTreeMap<TenantId, i64>,
    complete_since: BTreeMap<Source, i64>,
    gaps: Vec<(i64, String)>,
}

impl Activity {
    pub fn since(since: i64) -> Activity {
        Activity {
            since,
            ..Activity::default()
        }
    }

    /// Notes that counts before `until` may be missing.
    pub fn add_gap(&mut self, source: Source, until: i64, reason: &str) {
        if until > self.since {
            let known = self.complete_since.entry(source).or_default();
            *known = until.max(*known);
            let figure = match source {
                Source::Storage => "store requests",
                Source::Agent => "compute time",
            };
            self.gaps
                .push((until, format!("{figure} may be too low: {reason}")));
        }
    }

    pub fn add(&mut self, source: Source, node: &str, reading: &v1::MeterReading) {
        let since = reading.complete_since_unix_micros;
        let time = rfc3339::format(since - since % 1_000_000);
        self.add_gap(source, since, &format!("{node} has counts only since {time}"));
        if source == Source::Agent && !reading.counts_sizes && !reading.rows.is_empty() {
            let text = format!("size-hours may be too low: {node} is too old to count them");
            self.gaps.push((i64::MAX, text));
        }
        let mut changed = BTreeMap::<TenantId, i64>::new();
        for row in &reading.rows {
            let (Ok(tenant), Some(counts)) = (TenantId::from_slice(&row.tenant), row.counts) else {
                continue;
            };
            let last = changed.entry(tenant).or_default();
            *last = row.changed_unix_micros.max(*last);
            for timeline in TimelineId::from_slice(&row.timeline)
                .into_iter()
                .map(Some)
                .chain([None])
            {
                let sum = self.sums.entry((tenant, timeline)).or_default();
                sum.reads += counts.reads;
                sum.writes += counts.writes;
                sum.lists += counts.lists;
                sum.deletes += counts.deletes;
                sum.compute_micros += counts.compute_micros;
                sum.cpu_micros += counts.cpu_micros;
                sum.size_micros += counts.size_micros;
            }
        }
        for (tenant, last) in changed {
            let stamp = self.stamps.entry(tenant).or_default();
            *stamp = stamp.wrapping_add(last);
        }
    }

    /// Changes when any node writes or deletes an object of the tenant. No two clocks are compared.
    pub fn stamp(&self, tenant: TenantId) -> i64 {
        self.stamps.get(&tenant).copied().unwrap_or(0)
    }

    /// Completes the figures of a tenant or branch that exists since `created`.
    pub fn add_to(&self, mut figures: v1::UsageFigures, account: Account, created: i64) -> v1::UsageFigures {
        let is_partial = |source| {
            self.complete_since
                .get(&source)
                .is_some_and(|since| *since > created)
        };
        figures.counts = Some(self.sums.get(&account).copied().unwrap_or_default());
        figures.requests_partial = is_partial(Source::Storage);
        figures.compute_partial = is_partial(Source::Agent);
        figures
    }

    pub fn gaps(&self, created: i64) -> impl Iterator<Item = &String> {
        self.gaps
            .iter()
            .filter(move |(until, _)| *until > created)
            .map(|(_, text)| text)
    }
}

/// A lower bound of zero says nothing.
pub(crate) fn known(count: u64, is_partial: bool) -> Option<u64> {
    (count > 0 || !is_partial).then_some(count)
}
