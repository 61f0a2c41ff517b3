//! The options that an endpoint takes from the primary whose data it serves, so that the same application works there.
//!
//! Access rules are inherited by the state machine itself.

use lakebed_placement::endpoint::Located;
use lakebed_placement::endpoint::{Endpoint, EndpointChange, EndpointName, Options};
use lakebed_placement::policies::{Policy, PolicyChange};
use lakebed_placement::replicated::Tables;
use lakebed_placement::{State, TimelineState};
use lakebed_proto::resources::is_minimum;
use lakebed_proto::settings::ALLOWED_WORKERS;
use lakebed_types::{TenantId, TimelineId};

use crate::hidden_settings::Minimum;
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

/// The timeline from which a branch inherits, while it is being created.
fn source_of_new(state: &State, tenant: TenantId, timeline: TimelineId) -> Option<TimelineId> {
    let found = state.timeline(tenant, timeline)?;
    // The endpoint that is created with a timeline takes its ID from it, unlike one that a restore has moved there.
    let is_new = found
        .endpoints
        .values()
        .any(|endpoint| timeline.0.starts_with(&endpoint.id.to_be_bytes()));
    state
        .created_from(tenant, timeline)
        .filter(|_| is_new && found.state == TimelineState::Creating)
}

/// The change that gives the primary of a branch that is being created the behaviour of its source's.
pub fn for_new_branch(state: &State, tenant: TenantId, timeline: TimelineId) -> Option<EndpointChange> {
    let source = source_of_new(state, tenant, timeline)?;
    edit_primary(state, tenant, timeline, |options| {
        *options = behaviour(options.clone(), last_options_of(state, tenant, source))
    })
}

fn locate_primary(state: &State, id: TenantId, timeline: TimelineId) -> Option<Located<'_>> {
    let found = state.timeline(id, timeline)?;
    let (name, endpoint) = found.endpoints.get_key_value(found.primary()?)?;
    Some(Located {
        name,
        endpoint,
        tenant: (id, state.tenants.get(&id)?),
        timeline: (timeline, found),
        lake: state.lake(),
    })
}

/// The limit on the local files of a new endpoint with the data of `source`: that of its primary, or else the tenant's default.
pub fn local_disk(state: &State, tables: &Tables, tenant: TenantId, source: TimelineId) -> u64 {
    let donor = state
        .endpoint_donor(tenant, source)
        .and_then(|id| locate_primary(state, tenant, id));
    let own = donor.map(|found| tables.policies().of(found).local_disk_bytes);
    own.filter(|bytes| *bytes > 0)
        .unwrap_or(tables.limits().of(tenant).local_disk_bytes)
}

/// Gives a new endpoint its tenant's default size, unless it has a size, a limit or a minimum.
pub fn default_size(tables: &Tables, tenant: TenantId, options: &mut Options, policy: &mut Policy) {
    let has_own = policy.sized
        || options.cpu_millis != 0
        || options.memory_bytes != 0
        || options.settings.keys().any(|name| is_minimum(name));
    let Some(size) = tables.limits().of(tenant).size.filter(|_| !has_own) else {
        return;
    };
    (options.cpu_millis, options.memory_bytes) = (size.top[0] as u32, size.top[1]);
    (policy.sized, policy.autosize) = (true, size.bottom.is_some());
    for (part, amount) in [Minimum::CpuMillis, Minimum::MemoryBytes]
        .into_iter()
        .zip(size.bottom.into_iter().flatten())
    {
        let (name, value) = part.encode(Some(amount));
        options.settings.extend(value.map(|value| (name, value)));
    }
}

/// The change that gives a branch that is being created its [`local_disk`] and its [`default_size`].
pub fn policy_for_new_branch(
    state: &State,
    tables: &Tables,
    tenant: TenantId,
    timeline: TimelineId,
) -> Option<PolicyChange> {
    let bytes = local_disk(state, tables, tenant, source_of_new(state, tenant, timeline)?);
    // A deleted branch has given up its endpoints' names.
    let found = locate_primary(state, tenant, timeline)
        .filter(|it| it.timeline.1.deleted.is_none() && it.tenant.1.purge_unix_micros.is_none())?;
    let (present, before) = (tables.policies().of(found), Box::new(found.endpoint.options()));
    let (mut policy, mut options) = (present, before.clone());
    if policy.local_disk_bytes == 0 {
        policy.local_disk_bytes = bytes;
    }
    default_size(tables, tenant, &mut options, &mut policy);
    let name = found.name.clone();
    (policy != present).then(|| {
        PolicyChange::new(
            EndpointChange::Configure {
                name,
                before,
                options,
            },
            None,
            policy,
        )
    })
}

#[cfg(test)]
mod tests;
