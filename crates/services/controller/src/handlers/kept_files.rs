//! Tells an agent which files of stopped computes it must delete.

use std::collections::BTreeSet;

use lakebed_placement::endpoint::Mode;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::{State, TenantState, TimelineState};
use lakebed_proto::convert;
use lakebed_proto::v1::{self, KeptVerdict, KeyState};
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use crate::base::Result;
use crate::base::controller::Controller;
use crate::lock;
use crate::work::Log;

const MAX_TIMELINES: usize = 4096;

pub async fn check(controller: &Controller, request: v1::KeptTimelines) -> Result<v1::KeptVerdicts> {
    if request.timelines.len().max(request.logs.len()) > MAX_TIMELINES {
        return Err(Status::invalid_argument(format!(
            "a request may name at most {MAX_TIMELINES} timelines or logs"
        )));
    }
    let worst_key_state = |tenant| {
        let reports = lock(&controller.keys.reports);
        let held = reports.get(&tenant)?.values();
        held.filter_map(|held| Some(held.condition.as_ref()?.state()))
            .max()
    };
    let verdicts = Log::of(controller).look(|state| {
        let mut response = v1::KeptVerdicts::default();
        for timeline in &request.timelines {
            let ids = convert::timeline(Some(timeline))
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            let stands_by = controller
                .raft
                .tables()
                .policies()
                .standby(ids.1)
                .is_some_and(|it| it.as_str() == request.agent);
            response.push_verdicts(verdict(
                state,
                ids,
                &request.agent,
                stands_by,
                worst_key_state(ids.0),
            ));
        }
        response.purged_logs = purged(state, request.logs);
        Ok(response)
    });
    verdicts.await
}

fn purged(state: &State, mut logs: Vec<v1::KeptLog>) -> Vec<v1::KeptLog> {
    // A tenant that a recovery has left out may return.
    if aftermath::held_until(state, crate::base::environment::unix_micros()).is_some() {
        return Vec::new();
    }
    let mut known = BTreeSet::new();
    for id in BTreeSet::from_iter(
        logs.iter()
            .filter_map(|log| TenantId::from_slice(&log.tenant).ok()),
    ) {
        let endpoints = state.timelines_of(id).flat_map(|(_, it)| &it.endpoints);
        known.extend(endpoints.map(|(name, it)| (id, it.id, name.as_str())));
    }
    // An undelete adds a suffix to a name that was taken meanwhile.
    let exists = |key: (TenantId, u64, &str)| {
        known
            .range(key..)
            .next()
            .is_some_and(|next| (next.0, next.1) == (key.0, key.1) && next.2.starts_with(key.2))
    };
    logs.retain(|log| {
        TenantId::from_slice(&log.tenant).is_ok_and(|id| !exists((id, log.endpoint_id, &log.endpoint)))
    });
    logs
}

fn verdict(
    state: &State,
    ids: (TenantId, TimelineId),
    agent: &str,
    stands_by: bool,
    key: Option<KeyState>,
) -> KeptVerdict {
    let tenant = state.tenants.get(&ids.0);
    let Some((tenant, timeline)) = tenant.and_then(|tenant| Some((tenant, tenant.timelines.get(&ids.1)?)))
    else {
        return KeptVerdict::Deleted;
    };
    let is_deleted = tenant.state == TenantState::Deleting
        || tenant.is_restorable()
        || timeline.state == TimelineState::Deleting
        || timeline.deleted.is_some();
    let is_here = timeline.endpoints.values().any(|endpoint| {
        endpoint.mode == Mode::Primary && endpoint.agent.as_ref().is_none_or(|name| name.as_str() == agent)
    });
    match key {
        _ if is_deleted => KeptVerdict::Deleted,
        _ if !is_here && !stands_by => KeptVerdict::Moved,
        _ if tenant.encryption.is_none() => KeptVerdict::Plain,
        None | Some(KeyState::Unspecified) => KeptVerdict::Unspecified,
        Some(KeyState::Revoked) => KeptVerdict::Revoked,
        Some(KeyState::Available | KeyState::Cached | KeyState::Unavailable) => KeptVerdict::Encrypted,
    }
}
