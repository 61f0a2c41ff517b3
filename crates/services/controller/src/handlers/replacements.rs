//! A restore, reset or switch with the options that its released request has no field for.

use lakebed_control_client::operations::RequestId;
use lakebed_placement::RequestTag;
use lakebed_placement::operation::{Kind, Operation};
use lakebed_placement::records::names::MAX_TTL_SECONDS;
use lakebed_proto::v1;
use lakebed_proto::v1::replace_branch_request::Change;
use tonic::Status;

use super::{branch_import, restore, snapshots, upgrades};
use crate::base::controller::Controller;
use crate::base::{Answer, Result};
use crate::work::Log;
use crate::work::operations::Tag;

/// After how many seconds the previous state expires.
#[derive(Clone, Copy, Default)]
pub struct KeepFor(Option<u64>);

impl KeepFor {
    async fn checked(log: Log<'_>, seconds: Option<u64>) -> Result<KeepFor> {
        match seconds {
            Some(seconds) if !(1..=MAX_TTL_SECONDS).contains(&seconds) => Err(Status::invalid_argument(
                "a backup is kept for at least one second and at most 100 years",
            )),
            Some(_) if !log.begin_tables_if_possible().await? => Err(Status::failed_precondition(
                "not every controller is known to support a backup's expiry; upgrade, start or remove the others, and try again",
            )),
            _ => Ok(KeepFor(seconds)),
        }
    }

    /// Makes it one of the arguments that a repetition of the request must have.
    pub fn in_stored_tag(self, mut tag: RequestTag) -> RequestTag {
        if let Some(seconds) = self.0 {
            tag.arguments = crc32c::crc32c_append(tag.arguments, &seconds.to_be_bytes());
        }
        tag
    }

    /// As [`in_stored_tag`](Self::in_stored_tag).
    pub fn in_tag(self, tag: Option<Tag>) -> Option<Tag> {
        tag.map(|tag| Tag {
            stored: self.in_stored_tag(tag.stored),
            ..tag
        })
    }

    /// Adds it to the planned operation.
    pub async fn in_plan(self, plan: impl Future<Output = Result<Operation>>) -> Result<Operation> {
        let mut operation = plan.await?;
        operation.keep_for_seconds = self.0;
        if let Kind::Reset(new) = &mut operation.kind {
            new.discard &= self.0.is_none();
        }
        Ok(operation)
    }
}

pub async fn replace_branch(
    controller: &Controller,
    (request, id): (v1::ReplaceBranchRequest, Option<RequestId>),
) -> Answer<v1::RestoreBranchResponse> {
    let keep_for = KeepFor::checked(Log::of(controller), request.keep_for_seconds).await?;
    // The caller was authorised for this tenant.
    let tenant = request.tenant;
    match request.change {
        Some(Change::Restore(it)) => {
            let request = v1::RestoreBranchRequest { tenant, ..it };
            Box::pin(restore::restore_branch(controller, request, keep_for)).await
        }
        Some(Change::Reset(it)) => {
            let request = (v1::ResetBranchRequest { tenant, ..it }, id);
            Box::pin(restore::reset_branch(controller, None, request, keep_for)).await
        }
        Some(Change::Snapshot(it)) => {
            let request = (v1::RestoreSnapshotRequest { tenant, ..it }, id);
            Box::pin(snapshots::restore_snapshot(controller, request, keep_for)).await
        }
        Some(Change::Switch(it)) => {
            let request = (v1::SwitchBranchRequest { tenant, ..it }, id);
            Box::pin(branch_import::switch_branch(controller, request, keep_for)).await
        }
        _ => Err(Status::invalid_argument("the message lacks its field 'change'")),
    }
}

pub async fn upgrade_and_switch(
    controller: &Controller,
    (request, id): (v1::UpgradeAndSwitchRequest, Option<RequestId>),
) -> Result<v1::BranchUpgrade> {
    let mut upgrade = request.upgrade.unwrap_or_default();
    if request.keep_for_seconds.is_some() && !upgrade.in_place {
        return Err(Status::invalid_argument("only a switch keeps a previous state"));
    }
    upgrade.tenant = request.tenant;
    let keep_for = KeepFor::checked(Log::of(controller), request.keep_for_seconds).await?;
    upgrades::upgrade_branch(controller, (upgrade, id), keep_for, request.no_reindex).await
}
