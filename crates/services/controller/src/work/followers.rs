//! What the handlers, the operations and the leader's task share for [followers](lakebed_controller_core::followers).

pub(crate) mod freshness;
pub(crate) mod sources;
pub(crate) mod steps;
pub(crate) mod trial;

use lakebed_controller_core::Leader;
use lakebed_controller_core::followers::{info, task};
use lakebed_placement::State;
use lakebed_placement::branch_point::family;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::followers::{Follower, FollowerChange, STALE};
use lakebed_placement::replicated::{TableChange, Tables};
use lakebed_proto::v1;
use tonic::Status;

use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::raft_node::ProposeError;
use crate::base::{Result, wire};

/// How many ancestors a feed may compare its source with.
pub(crate) const MAX_ANCESTORS: usize = 8;

/// Runs the core on the applied state, which the caller must not have locked.
pub(crate) fn decide<T>(
    controller: &Controller,
    decide: impl FnOnce(&mut Leader, &State, &Tables) -> T,
) -> T {
    let state = controller.raft.state();
    let tables = controller.raft.tables();
    decide(&mut controller.core(), &state, &tables)
}

/// All followers, except those of deleted branches whose slot is dropped.
pub(crate) fn list(controller: &Controller) -> Vec<v1::FollowerInfo> {
    decide(controller, |core, state, tables| {
        let shown = tables
            .followers()
            .all()
            .filter(|row| row.is_live(state) || !row.is_cleaned_up);
        shown
            .map(|row| info::describe(&core.feeds, state, tables, row))
            .collect()
    })
}

pub(crate) fn get(controller: &Controller, id: u64) -> Result<Follower> {
    let row = controller.raft.tables().followers().get(id).cloned();
    row.ok_or_else(|| Status::aborted("the follower was deleted"))
}

/// The state must have tables. A stale change is `ABORTED`.
pub(crate) async fn propose(controller: &Controller, change: FollowerChange) -> Result<()> {
    controller.active().await?;
    let entry = |at_unix_micros| LogEntry::Tables {
        at_unix_micros,
        change: TableChange::Follower(change),
    };
    match controller.raft.propose_entry(None, entry, PROPOSE_TIMEOUT).await {
        Err(ProposeError::Rejected(rejection)) if rejection == STALE => {
            Err(Status::aborted(rejection.to_string()))
        }
        result => result.map(drop).map_err(wire::not_proposed),
    }
}

/// A follower as its agent gets it, with the password.
pub(crate) async fn feed(controller: &Controller, row: &Follower) -> Result<v1::Feed> {
    Ok(v1::Feed {
        source: Some(sources::open(controller, row).await?),
        ..feed_without_source(controller, row)
    })
}

pub(crate) fn feed_without_source(controller: &Controller, row: &Follower) -> v1::Feed {
    let (state, id) = (controller.raft.state(), row.branch.tenant);
    let tenant = state.tenants.get(&id);
    let mut lineage = tenant
        .into_iter()
        .flat_map(|tenant| family(tenant, row.written()).map(move |member| (tenant, member)))
        .map(|(tenant, member)| wire::branch_info(&state, (id, tenant), member));
    let primary = tenant
        .filter(|_| row.is_live(&state))
        .and_then(|tenant| tenant.timelines.get(&row.branch.timeline)?.primary());
    let endpoint = primary.and_then(|name| controller.find_endpoint(&state, name.as_str()).ok());
    v1::Feed {
        id: row.id,
        epoch: row.epoch,
        task: task(row).unwrap_or_default().into(),
        source: None,
        options: Some(info::options(&row.options)),
        branch: lineage.next(),
        ancestors: lineage.take(MAX_ANCESTORS).collect(),
        endpoint: endpoint.map(|found| controller.describe(found)),
        end_lsn: row.end_lsn.0,
        demoted_lsn: row.demoted_lsn.0,
    }
}
