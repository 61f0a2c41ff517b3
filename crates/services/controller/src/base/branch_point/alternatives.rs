//! What a user can ask for instead of a time or LSN that was refused.

use lakebed_placement::State;
use lakebed_placement::history::{History, Unavailable};
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::BranchPointError;
use crate::rfc3339;

/// The most alternatives of each kind.
const MAX_LISTED: usize = 5;

/// The error, with the times that can be read and the branch's backups and snapshots.
pub(crate) fn explain(
    error: BranchPointError,
    state: &State,
    (tenant, timeline): (TenantId, TimelineId),
    history: &History,
) -> Status {
    let mut text = error.to_string();
    let start = |micros: i64| rfc3339::format(micros.saturating_add(999_999));
    match (&error, history.spans().as_slice()) {
        (BranchPointError::NoState(Unavailable::ClockSkew { from, until }), _) => {
            text += &format!(
                "; use a time before {} or since {}",
                rfc3339::format(*from),
                start(*until)
            );
        }
        (BranchPointError::NoState(reason), [(since, None), earlier @ ..]) => {
            text += match reason {
                Unavailable::BeforeStart => ", which starts at ",
                Unavailable::Expired => ", which begins at ",
                _ => "; use a time since ",
            };
            text += &start(*since);
            let earlier = earlier.iter().filter_map(|(from, until)| {
                Some((start(*from), rfc3339::format(until.as_ref()?.saturating_sub(1))))
            });
            let earlier = earlier
                .filter(|(from, until)| from <= until)
                .map(|(from, until)| format!("{from} to {until}"));
            text += &list("earlier times that can be read", earlier);
        }
        (BranchPointError::BeyondEnd { .. } | BranchPointError::Ambiguous { .. }, _) => {}
        _ => return error.into(),
    }
    if let Some(tenant) = state.tenants.get(&tenant) {
        let live = tenant
            .branches
            .iter()
            .map(|(name, id)| (*id, format!("'{name}'")));
        let deleted = tenant
            .deleted_branches()
            .map(|(id, found)| (id, format!("'{}' (deleted)", found.name)));
        let mut all: Vec<_> = live.chain(deleted).collect();
        all.sort_by_key(|(id, _)| tenant.timelines.get(id).map(|found| found.created_unix_micros));
        let named = |label, is_listed: &dyn Fn(TimelineId) -> bool| {
            list(
                label,
                all.iter()
                    .rev()
                    .filter(|(id, _)| is_listed(*id))
                    .map(|(_, name)| name.clone()),
            )
        };
        text += &named("its previous states", &|id| state.backup_of(id) == Some(timeline));
        if let BranchPointError::NoState(reason) = error {
            text += &named("its snapshots", &|id| {
                state.snapshot(id).is_some_and(|found| found.of == timeline)
            });
            let oldest = history
                .periods()
                .last()
                .and_then(|period| tenant.timelines.get(&period.timeline));
            let parent = oldest
                .and_then(|found| found.parent)
                .filter(|_| reason == Unavailable::Unknown);
            text += &named("it descends from", &|id| Some(id) == parent);
        }
    }
    Status::new(Status::from(error).code(), text)
}

fn list(label: &str, items: impl Iterator<Item = String>) -> String {
    match items.take(MAX_LISTED).collect::<Vec<_>>().join(", ") {
        items if items.is_empty() => items,
        items => format!("; {label}: {items}"),
    }
}
