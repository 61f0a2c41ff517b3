//! Tells an agent which files of stopped computes it must delete.

use lakebed_placement::endpoint::Mode;
use lakebed_placement::{State, TenantState, TimelineState};
use lakebed_proto::convert;
use lakebed_proto::v1::{self, KeptVerdict, KeyState};
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::{Log, Result};
use crate::controller::Controller;
use crate::lock;

const MAX_TIMELINES: usize = 4096;

pub async fn check(controller: &Controller, request: v1::KeptTimelines) -> Result<v1::KeptVerdicts> {
    if request.timelines.len() > MAX_TIMELINES {
        return Err(Status::invalid_argument(format!(
            "a request may name at most {MAX_TIMELINES} timelines"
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
            response.push_verdicts(verdict(state, ids, &request.agent, worst_key_state(ids.0)));
        }
        Ok(response)
    });
    verdicts.await
}

fn verdict(state: &State, ids: (TenantId, TimelineId), agent: &str, key: Option<KeyState>) -> KeptVerdict {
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
        _ if !is_here => KeptVerdict::Moved,
        _ if tenant.encryption.is_none() => KeptVerdict::Plain,
        None | Some(KeyState::Unspecified) => KeptVerdict::Unspecified,
        Some(KeyState::Revoked) => KeptVerdict::Revoked,
        Some(KeyState::Available | KeyState::Cached | KeyState::Unavailable) => KeptVerdict::Encrypted,
    }
}
