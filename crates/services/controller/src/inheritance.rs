//! The options that an endpoint takes from the primary whose data it serves, so that the same application works there.
//!
//! Access rules are inherited by the state machine itself.

use lakebed_control_client::workers::ALLOWED_WORKERS;
use lakebed_placement::endpoint::{Endpoint, EndpointChange, EndpointName, Options};
use lakebed_placement::{Rejection, State, TimelineState};
use lakebed_proto::resources::is_minimum;
use lakebed_types::{TenantId, TimelineId};

use crate::controller::{Controller, PROPOSE_TIMEOUT};
use crate::handover;
use crate::raft_node::ProposeError;

/// How often an edit is tried while others change the same endpoint.
const MAX_ATTEMPTS: usize = 10;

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

pub(crate) fn primary_of(
    state: &State,
    tenant: TenantId,
    timeline: TimelineId,
) -> Option<(EndpointName, Endpoint)> {
    let timeline = state.tenants.get(&tenant)?.timelines.get(&timeline);
    // A deleted branch has given up its endpoints' names.
    let timeline =
        timeline.filter(|found| found.deleted.is_none() && found.state != TimelineState::Deleting)?;
    let name = timeline.primary()?;
    Some((name.clone(), timeline.endpoints[name].clone()))
}

/// The options of a timeline's primary endpoint, or the defaults. A snapshot has those of its branch.
pub(crate) fn options_of(state: &State, tenant: TenantId, timeline: TimelineId) -> Options {
    state
        .endpoint_donor(tenant, timeline)
        .and_then(|donor| primary_of(state, tenant, donor))
        .map(|(_, endpoint)| endpoint.options())
        .unwrap_or_default()
}

/// Adds the Postgres settings that `own` does not have.
pub(crate) fn settings(mut own: Options, source: Options) -> Options {
    for (name, value) in source.settings {
        if !NOT_INHERITED.contains(&name.as_str()) && !handover::is_reserved(&name) && !is_minimum(&name) {
            own.settings.entry(name).or_insert(value);
        }
    }
    own
}

/// For a new endpoint: the settings, and how clients' connections are treated.
pub(crate) fn behaviour(own: Options, source: Options) -> Options {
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

impl Controller {
    /// Atomically changes the options of a timeline's primary endpoint, if it has one.
    pub(crate) async fn edit_primary(
        &self,
        tenant: TenantId,
        timeline: TimelineId,
        edit: impl Fn(&State, &mut Options),
    ) -> Result<(), ProposeError> {
        for _ in 0..MAX_ATTEMPTS {
            let change = {
                let state = self.raft.state();
                let Some((name, endpoint)) = primary_of(&state, tenant, timeline) else {
                    return Ok(());
                };
                let before = Box::new(endpoint.options());
                let mut options = before.clone();
                edit(&state, &mut options);
                if options == before {
                    return Ok(());
                }
                EndpointChange::Configure {
                    name,
                    before,
                    options,
                }
            };
            match self.raft.propose(change.into(), PROPOSE_TIMEOUT).await {
                Err(ProposeError::Rejected(Rejection::EndpointChanged(_) | Rejection::NoEndpoint(_))) => {}
                outcome => return outcome.map(drop),
            }
        }
        Err(ProposeError::Busy)
    }

    /// Has a new branch's endpoint inherit from its parent's. The branch becomes active only after this.
    pub(crate) async fn inherit_from_parent(
        &self,
        tenant: TenantId,
        timeline: TimelineId,
    ) -> Result<(), ProposeError> {
        self.edit_primary(tenant, timeline, |state, options| {
            let found = &state.tenants[&tenant].timelines[&timeline];
            // The endpoint that is created with a timeline takes its ID from it, unlike one that a restore has moved there.
            let is_new = found
                .endpoints
                .values()
                .any(|endpoint| timeline.0.starts_with(&endpoint.id.to_be_bytes()));
            if let (TimelineState::Creating, true, Some(parent)) = (found.state, is_new, found.parent) {
                *options = behaviour(options.clone(), options_of(state, tenant, parent));
            }
        })
        .await
    }
}
