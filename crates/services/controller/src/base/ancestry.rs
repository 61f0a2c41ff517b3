//! A resolved branch's source, and the branch whose backup it is. They are gRPC metadata, so that `BranchInfo` keeps its fields.

use lakebed_proto::metadata::{BACKUP_OF, SOURCE};
use lakebed_proto::v1;
use lakebed_types::TimelineId;
use tonic::Response;

use super::raft_node::Applied;

const HEADERS: [&str; 2] = [SOURCE, BACKUP_OF];

pub(crate) fn respond(state: &Applied<'_>, branch: v1::BranchInfo) -> Response<v1::BranchInfo> {
    let timeline = branch
        .timeline
        .as_ref()
        .and_then(|ids| TimelineId::from_slice(&ids.timeline).ok());
    let found = state.find_tenant(&branch.tenant_name).zip(timeline);
    let mut response = Response::new(branch);
    if let Some(((id, tenant), timeline)) = found {
        let name = |of| {
            tenant
                .name_of(of)
                .or_else(|| Some(&tenant.timelines.get(&of)?.deleted.as_ref()?.name))
        };
        let related = [state.reset_source(id, timeline).ok(), state.backup_of(timeline)];
        for (header, of) in HEADERS.into_iter().zip(related) {
            if let Some(value) = of.and_then(|of| name(of)?.as_str().parse().ok()) {
                response.metadata_mut().insert(header, value);
            }
        }
    }
    response
}

/// A response of `ResolveBranch`, as a list has it.
pub fn of(response: Response<v1::BranchInfo>) -> v1::BranchTreeEntry {
    let text = |header: &str| Some(response.metadata().get(header)?.to_str().ok()?.to_owned());
    let [source, backup_of] = HEADERS.map(|header| text(header).unwrap_or_default());
    v1::BranchTreeEntry {
        branch: Some(response.into_inner()),
        source,
        backup_of,
    }
}
