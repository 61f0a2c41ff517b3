//! The options that an endpoint takes from the primary whose data it serves, so that the same application works there.
//!
//! Access rules are inherited by the state machine itself.

use lakebed_placement::endpoint::{Endpoint, EndpointChange, EndpointName, Options};
use lakebed_placement::{State, TimelineState};
use lakebed_proto::settings::ALLOWED_WORKERS;
use lakebed_types::{TenantId, TimelineId};

use crate::operations::compat::is_reserved;

/// Settings that go with the size of a compute, or that two computes must not share.
const NOT_INHERITED: [&str; 12] = [
    ALLOWED_WORKERS,
    "autovacuum_work_mem",
    "effective_cache_size",
    "huge_page_size",
    "huge_pages",
    "log_directory",
    "logical_decoding_work_mem",
    "maintenance_work_mem",
    "min_dynamic_shared_memory",
    "shared_buffers",
    "wal_buffers",
    "work_mem",
];

/// The primary endpoint of a timeline that is not deleted.
pub fn primary_of(state: &State, tenant: TenantId, timeline: TimelineId) -> Option<(EndpointName, Endpoint)> {
    let timeline = state.timeline(tenant, timeline);
    // A deleted branch has given up its endpoints' names.
    let timeline =
        timeline.filter(|found| found.deleted.is_none() && found.state != TimelineState::Deleting)?;
    let name = timeline.primary()?;
    Some((name.clone(), timeline.endpoints[name].clone()))
}

/// The options of a timeline's primary endpoint, or the defaults. A snapshot has those of its branch.
pub fn options_of(state: &State, tenant: TenantId, timeline: TimelineId) -> Options {
    state
        .endpoint_donor(tenant, timeline)
        .and_then(|donor| primary_of(state, tenant, donor))
        .map(|(_, endpoint)| endpoint.options())
        .unwrap_or_default()
}

/// As [`options_of`], also for a source that was deleted after a request had named it.
pub(crate) fn last_options_of(state: &State, tenant: TenantId, timeline: TimelineId) -> Options {
    let options = || {
        let donor = state.endpoint_donor(tenant, timeline)?;
        let found = state.timeline(tenant, donor)?;
        Some(found.endpoints[found.primary()?].options())
    };
    options().unwrap_or_default()
}

/// Adds the Postgres settings that `own` does not have.
pub fn settings(mut own: Options, source: Options) -> Options {
    for (name, value) in source.settings {
        if !NOT_INHERITED.contains(&name.as_str())
            && !is_reserved(&name)
            && !crate::hidden_settings::is_hidden(&name)
        {
            own.settings.entry(name).or_insert(value);
        }
    }
    own
}

/// For a new endpoint: the settings, and how clients' connections are treated.
pub fn behaviour(own: Options, source: Options) -> Options {
    fn either<T: Clone + Default + PartialEq>(own: &T, source: &T) -> T {
        if *own == T::default() { source } else { own }.clone()
    }
    Options {
        idle_policy: either(&own.idle_policy, &source.idle_policy),
        pool_size: either(&own.pool_size, &source.pool_size),
        custom_settings: either(&own.custom_settings, &source.custom_settings),
        ..settings(own, source)
    }
}

/// The change that edits the options of a timeline's primary, unless it has none or they stay the same.
pub fn edit_primary(
    state: &State,
    tenant: TenantId,
    timeline: TimelineId,
    edit: impl FnOnce(&mut Options),
) -> Option<EndpointChange> {
    let (name, endpoint) = primary_of(state, tenant, timeline)?;
    let before = Box::new(endpoint.options());
    let mut options = before.clone();
    edit(&mut options);
    (options != before).then_some(EndpointChange::Configure {
        name,
        before,
        options,
    })
}

/// The change that gives the primary of a branch that is being created the behaviour of its source's.
pub fn for_new_branch(state: &State, tenant: TenantId, timeline: TimelineId) -> Option<EndpointChange> {
    let found = state.timeline(tenant, timeline)?;
    // The endpoint that is created with a timeline takes its ID from it, unlike one that a restore has moved there.
    let is_new = found
        .endpoints
        .values()
        .any(|endpoint| timeline.0.starts_with(&endpoint.id.to_be_bytes()));
    let source = state
        .created_from(tenant, timeline)
        .filter(|_| is_new && found.state == TimelineState::Creating)?;
    edit_primary(state, tenant, timeline, |options| {
        *options = behaviour(options.clone(), last_options_of(state, tenant, source))
    })
}

#[cfg(test)]
mod tests;
