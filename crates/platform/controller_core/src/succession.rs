//! Which timelines a branch has had, so that a reset follows a parent that was restored, reset or switched.
//!
//! Each is recorded, before the branch leaves it, as a hidden setting of the primary endpoint. The record takes effect
//! when the endpoint moves.

use lakebed_placement::endpoint::Options;
use lakebed_placement::{Name, State, Tenant, Timeline};
use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

/// The start of the setting's name, which ends with the previous timeline's ID.
pub const PREFIX: &str = "lakebed.previous_";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Record {
    V1 {
        /// A controller of an earlier release may copy the setting to other endpoints.
        endpoint: u64,
        until_unix_micros: i64,
    },
}

/// Notes in the options of its primary endpoint that a branch is about to leave `timeline`.
/// Earlier timelines without children are forgotten.
pub fn record(state: &State, tenant: TenantId, timeline: TimelineId, options: &mut Options) {
    let Some(tenant) = state.tenants.get(&tenant) else {
        return;
    };
    let has_child = |id| tenant.timelines.values().any(|other| other.parent == Some(id));
    options.settings.retain(|name, _| {
        name.strip_prefix(PREFIX)
            .is_none_or(|id| id.parse::<TimelineId>().is_ok_and(has_child))
    });
    let found = tenant.timelines.get(&timeline);
    if let Some(primary) = found.and_then(|found| found.endpoints.get(found.primary()?)) {
        let record = Record::V1 {
            endpoint: primary.id,
            until_unix_micros: state.clock_unix_micros,
        };
        options.settings.insert(
            format!("{PREFIX}{timeline}"),
            serde_json::json!(record).to_string(),
        );
    }
}

/// When the branch that is now on `current` left `previous`. An unreadable record counts as older than any branch.
fn left(current: &Timeline, previous: TimelineId) -> Option<i64> {
    let primary = &current.endpoints[current.primary()?];
    let text = primary
        .options
        .as_ref()?
        .settings
        .get(&format!("{PREFIX}{previous}"))?;
    match serde_json::from_str(text) {
        Ok(Record::V1 {
            endpoint,
            until_unix_micros,
        }) => (endpoint == primary.id).then_some(until_unix_micros),
        Err(_) => Some(i64::MIN),
    }
}

/// Recognizes a previous state without a record: one from an earlier release, or of a branch without a primary endpoint.
fn looks_replaced(tenant: &Tenant, id: TimelineId) -> bool {
    let is_successor = |other: &Timeline| {
        other.request.as_ref().is_some_and(|tag| tag.replaced == Some(id))
            // A default endpoint takes its ID from its first timeline.
            || other.endpoints.values().any(|endpoint| id.0.starts_with(&endpoint.id.to_be_bytes()))
    };
    tenant.name_of(id).is_some_and(|name| is_generated(name.as_str()))
        || tenant
            .timelines
            .iter()
            .any(|(other, found)| *other != id && is_successor(found))
}

fn is_generated(name: &str) -> bool {
    name.rsplit_once("-before-")
        .is_some_and(|(_, time)| time.chars().filter(char::is_ascii_digit).count() >= 14)
}

/// The present timeline of the branch that the branch on `timeline` was created from.
///
/// # Errors
/// It has none, or that is uncertain. The reason continues a sentence about the branch.
pub fn reset_source(
    state: &State,
    (id, tenant): (TenantId, &Tenant),
    timeline: TimelineId,
) -> Result<TimelineId, String> {
    let (own, mut first) = (&tenant.timelines[&timeline], timeline);
    // After a restore or a switch, a branch descends from its own previous states.
    let parent = loop {
        match tenant.timelines[&first].parent.ok_or("has no parent")? {
            previous if left(own, previous).is_some() => first = previous,
            parent => break parent,
        }
    };
    let name = |id| tenant.name_of(id).map_or("(deleted)", Name::as_str);
    if state.cluster_of(id, first) != state.cluster_of(id, parent) {
        return Err(format!("is an upgrade of '{}'", name(parent)));
    }
    let others = tenant.timelines.iter().filter(|(other, _)| **other != parent);
    let successors: Vec<_> = others
        .filter_map(|(other, found)| Some((*other, left(found, parent)?)))
        .collect();
    let created = tenant.timelines[&first].created_unix_micros;
    match successors[..] {
        [] if !looks_replaced(tenant, parent) => Ok(parent),
        [(current, until)] if created <= until && tenant.name_of(current).is_some() => Ok(current),
        // It was created either from that state by name, or from the branch at an earlier time.
        [(current, _)] => Err(format!(
            "descends from '{}', a previous state of '{}'",
            name(parent),
            name(current)
        )),
        _ => Err(format!(
            "descends from '{}', a previous state of a branch",
            name(parent)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_keeps_its_format() {
        let golden = include_str!("../../../../tests/fixtures/succession-1.json").trim();
        let record = Record::V1 {
            endpoint: 7,
            until_unix_micros: 9,
        };
        assert_eq!(serde_json::json!(record).to_string(), golden);
        assert_eq!(serde_json::from_str::<Record>(golden).unwrap(), record);
    }

    #[test]
    fn only_a_timestamp_makes_a_name_generated() {
        assert!(is_generated("main-before-20261228T011340Z"));
        assert!(!is_generated("main-before-launch-2026"));
    }
}
