//! Removes a timeline that a recovery's backup lacked from the safekeepers.
//!
//! A timeline is logged before any node learns its ID, and IDs are never reused. So no later state has a timeline that the
//! current one lacks, and a deletion that arrives late needs no fencing token.

use std::time::Duration;

use lakebed_placement::recovery::aftermath;
use lakebed_placement::{NodeRole, State};
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{convert, epoch, v1};
use lakebed_types::{Epoch, NodeId, TenantId, TimelineId};
use tonic::Status;

use crate::base::Result;
use crate::base::environment::unix_micros;
use crate::base::nodes::Nodes;
use crate::work::Log;

const TIMEOUT: Duration = Duration::from_secs(15);

pub async fn discard_wal(
    log: Log<'_>,
    nodes: &Nodes,
    request: v1::DiscardWalRequest,
) -> Result<v1::DiscardWalResponse> {
    let (Ok(tenant), Ok(timeline)) = (
        request.tenant_id.parse::<TenantId>(),
        request.timeline_id.parse::<TimelineId>(),
    ) else {
        return Err(Status::invalid_argument(
            "tenant_id and timeline_id must have 32 hexadecimal digits each",
        ));
    };
    let safekeepers = log
        .look(|state| holders(state, tenant, timeline, unix_micros()))
        .await?;
    let in_epoch = Epoch::new(request.epoch);
    let deletions = safekeepers.into_iter().map(|(node, address)| async move {
        let request = v1::DeleteTimelineRequest {
            timeline: Some(convert::timeline_ref(tenant, timeline)),
            node_id: node.0,
        };
        let delete = async |channel| {
            SafekeeperClient::new(channel)
                .delete_timeline(epoch::request(request, in_epoch))
                .await
        };
        let deleted = nodes.call(&address, TIMEOUT, delete).await;
        deleted.map_err(|error| Status::unavailable(format!("safekeeper {node}: {error}")))
    });
    for deleted in futures::future::join_all(deletions).await {
        deleted?;
    }
    Ok(v1::DiscardWalResponse::default())
}

/// The safekeepers that may have the timeline, with their addresses. Fails if it may still be needed.
fn holders(
    state: &State,
    tenant: TenantId,
    timeline: TimelineId,
    now_unix_micros: i64,
) -> Result<Vec<(NodeId, String)>> {
    let refuse = |why: &str| {
        Err(Status::failed_precondition(format!(
            "cannot discard timeline {timeline}: {why}"
        )))
    };
    if state.timeline(tenant, timeline).is_some() {
        return refuse("it belongs to a branch");
    }
    if aftermath::left_out(state).any(|(id, _)| id == tenant) {
        return refuse("its tenant is not recovered yet");
    }
    if aftermath::held_until(state, now_unix_micros).is_some() {
        return refuse("a recovery's hold is in force");
    }
    let all = state
        .nodes
        .iter()
        .filter(|(_, node)| node.role == NodeRole::Safekeeper && !node.address.is_empty());
    Ok(all.map(|(id, node)| (*id, node.address.clone())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_timeline_that_cannot_return_is_discarded() {
        let fixture = include_bytes!("../../../../../tests/fixtures/controller-state-3.json");
        let mut state = State::decode(fixture).unwrap();
        let (&tenant, found) = state.tenants.iter().next().unwrap();
        let (known, unknown) = (*found.timelines.keys().next().unwrap(), TimelineId([0x77; 16]));
        aftermath::hold(&mut state, 10);
        holders(&state, tenant, unknown, 5).unwrap_err();
        assert!(!holders(&state, tenant, unknown, 20).unwrap().is_empty());
        holders(&state, tenant, known, 20).unwrap_err();
        aftermath::leave_out(&mut state, &[tenant].into());
        holders(&state, tenant, known, 20).unwrap_err();
    }
}
