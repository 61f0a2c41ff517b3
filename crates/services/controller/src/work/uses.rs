//! Notes the use of a branch, which postpones its expiry.

use lakebed_controller_core::expiry::note_use;
use lakebed_placement::expiry::ExpiryChange;
use lakebed_placement::replicated::TableChange;
use lakebed_proto::{convert, v1};
use tonic::Status;

use super::Log;
use crate::base::Result;
use crate::base::controller::Controller;

/// Notes a use, and cancels an announced expiry. Returns false if the branch has expired first.
pub async fn note(controller: &Controller, timeline: Option<&v1::TimelineRef>) -> Result<bool> {
    let (tenant, id) =
        convert::timeline(timeline).map_err(|error| Status::invalid_argument(error.to_string()))?;
    // Under one lock of the state, so that a later announcement follows the note.
    let look = || {
        let state = controller.raft.state();
        let found = state
            .timeline(tenant, id)
            .filter(|found| found.deleted.is_none())?;
        if found.expires_unix_micros.is_some() {
            note_use(&mut controller.core(), id);
        }
        Some(controller.raft.tables().expiries().announcement(id).is_some())
    };
    match look() {
        Some(true) => {
            Log::of(controller)
                .propose_table(TableChange::Expiry(tenant, id, ExpiryChange::Cancel))
                .await?;
            Ok(look().is_some())
        }
        is_announced => Ok(is_announced.is_some()),
    }
}
