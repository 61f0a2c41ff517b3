//! Usage as a limited number of series.

use std::collections::BTreeMap;

use lakebed_admin::metrics::{OTHER_TENANTS, largest_tenants};
use lakebed_proto::v1;

use super::activity::known;
use super::layout::Kind;

/// Deleted tenants and branches share a label, because their names are free.
const DELETED: &str = "(deleted)";

pub(crate) struct Series {
    pub name: String,
    pub labels: Vec<(&'static str, String)>,
    pub value: f64,
}

type Values = Vec<(&'static str, Option<u64>)>;

/// The end of a metric's name, the divisor of its values, and those by kind with whether they are lower bounds.
type Figure = (&'static str, f64, fn(&v1::UsageFigures) -> (Values, bool));

const FIGURES: [Figure; 4] = [
    ("database_bytes", 1.0, |it| (vec![("", it.database_bytes)], false)),
    ("bucket_bytes", 1.0, |it| {
        let kinds = vec![
            ("current", it.current_bytes),
            ("history", it.history_bytes),
            ("wal", it.wal_bytes),
            ("awaiting_deletion", it.awaiting_deletion_bytes),
        ];

        (kinds, false)
    }),
    ("store_requests", 1.0, |it| {
        let sum = it.counts.unwrap_or_default();
        let kinds = [
            ("read", sum.reads),
            ("write", sum.writes),
            ("list", sum.lists),
            ("delete", sum.deletes),
        ];
        counted(&kinds, it.requests_partial)
    }),
    ("compute_seconds", 1e6, |it| {
        let sum = it.counts.unwrap_or_default();
        counted(
            &[("running", sum.compute_micros), ("cpu", sum.cpu_micros)],
            it.compute_partial,
        )
    }),
];

fn counted(kinds: &[(&'static str, u64)], is_partial: bool) -> (Values, bool) {
    (
        kinds
            .iter()
            .map(|(kind, count)| (*kind, known(*count, is_partial)))
            .collect(),
        is_partial,
    )
}

pub(crate) fn of(usages: &[v1::TenantUsage]) -> Vec<Series> {
    let (mut tenants, mut branches) = (Vec::new(), Vec::new());
    for usage in usages {
        let tenant = if usage.deleted { DELETED } else { &usage.name };
        tenants.push(([tenant, ""], usage.total.unwrap_or_default()));
        for row in &usage.branches {
            let is_deleted = usage.deleted
                || [Kind::Deleted, Kind::Ancestor]
                    .iter()
                    .any(|kind| kind.as_str() == row.kind);
            branches.push((
                [tenant, if is_deleted { DELETED } else { &row.name }],
                row.figures.unwrap_or_default(),
            ));
        }
    }
    let mut all = Vec::new();
    for figure @ (name, _, read) in FIGURES {
        all.extend(largest(figure, &["tenant"], &tenants));
        all.extend(largest(figure, &["tenant", "branch"], &branches));
        let is_incomplete = |(values, is_partial): &(Values, bool)| {
            *is_partial || values.iter().any(|(_, value)| value.is_none())
        };
        all.push(Series {
            name: "lakebed_usage_incomplete_tenants".to_owned(),
            labels: vec![("figure", name.to_owned())],
            value: tenants
                .iter()
                .map(|(_, figures)| read(figures))
                .filter(is_incomplete)
                .count() as f64,
        });
    }
    all
}

fn largest(
    (figure, divisor, read): Figure,
    labels: &[&'static str],
    rows: &[([&str; 2], v1::UsageFigures)],
) -> Vec<Series> {
    let values = || {
        rows.iter().flat_map(|(owner, figures)| {
            read(figures)
                .0
                .into_iter()
                .filter_map(|(kind, value)| Some((*owner, kind, value?)))
        })
    };
    let (mut totals, mut sums) = (BTreeMap::<_, u64>::new(), BTreeMap::<_, u64>::new());
    values().for_each(|(owner, _, value)| *totals.entry(owner).or_default() += value);
    let named: BTreeMap<_, _> = largest_tenants(totals).0.into_iter().collect();
    for (owner, kind, value) in values() {
        let owner = if named.contains_key(&owner) {
            owner
        } else {
            [OTHER_TENANTS; 2]
        };
        *sums.entry((owner, kind)).or_default() += value;
    }
    let name = format!("lakebed_usage_{}_{figure}", labels[labels.len() - 1]);
    let series = sums.into_iter().map(|((owner, kind), value)| {
        let labels = labels
            .iter()
            .copied()
            .zip(owner)
            .chain((!kind.is_empty()).then_some(("kind", kind)));
        Series {
            name: name.clone(),
            labels: labels.map(|(label, text)| (label, text.to_owned())).collect(),
            value: value as f64 / divisor,
        }
    });
    series.collect()
}
