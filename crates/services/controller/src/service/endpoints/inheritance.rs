//! The options that an endpoint takes from the primary whose data it serves, so that the same application works there.
//!
//! Access rules are inherited by the state machine itself.

use lakebed_placement::endpoint::{Endpoint, EndpointChange, EndpointName, Options};
use lakebed_placement::{Name, State, TimelineState};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use crate::service::Service;
use crate::wire::endpoints;

/// Settings that go with the size of a compute, or that two computes must not share.
const NOT_INHERITED: [&str; 11] = [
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

pub(super) fn primary_of(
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

/// Adds the Postgres settings that `own` does not have.
pub(in crate::service) fn settings(mut own: Options, source: Options) -> Options {
    for (name, value) in source.settings {
        if !NOT_INHERITED.contains(&name.as_str()) {
            own.settings.entry(name).or_insert(value);
        }
    }
    own
}

/// For a new endpoint: the settings, and how clients' connections are treated.
pub(in crate::service) fn behaviour(own: Options, source: Options) -> Options {
    Options {
        idle_policy: source.idle_policy,
        pool_size: source.pool_size,
        custom_settings: source.custom_settings.clone(),
        ..settings(own, source)
    }
}

impl Service {
    /// Has the primary endpoint of `heir` inherit from that of `source`, if both exist.
    pub(in crate::service) async fn inherit(
        &self,
        what: fn(Options, Options) -> Options,
        tenant: TenantId,
        source: TimelineId,
        heir: TimelineId,
    ) -> Result<(), Status> {
        let found = {
            let state = self.0.raft.state();
            primary_of(&state, tenant, source).zip(primary_of(&state, tenant, heir))
        };
        let Some(((_, source), (name, heir))) = found else {
            return Ok(());
        };
        let options = what(heir.options(), source.options());
        if options != heir.options() {
            let options = Box::new(endpoints::changed(options, v1::EndpointChange::default())?);
            let before = Box::new(heir.options());
            self.commit(EndpointChange::Configure {
                name,
                before,
                options,
            })
            .await?;
        }
        Ok(())
    }

    /// For a repeated request to create a branch: the first may have been interrupted before its endpoint inherited.
    pub(in crate::service) async fn finish_inheriting(
        &self,
        tenant: TenantId,
        from: &Name,
        heir: TimelineId,
    ) -> Result<(), Status> {
        let source = self.0.raft.state().tenants.get(&tenant).and_then(|tenant| {
            let timeline = tenant.timelines.get(&heir)?;
            let is_unchanged =
                timeline.endpoints[timeline.primary()?].options() == timeline.inherited_options();
            tenant.branches.get(from).copied().filter(|_| is_unchanged)
        });
        match source {
            Some(source) => self.inherit(behaviour, tenant, source, heir).await,
            None => Ok(()),
        }
    }
}
