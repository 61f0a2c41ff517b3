//! Whether the store has the controllers' state at a stop. They accept changes while their backup fails.

use std::time::Duration;

use lakebed_control_client::controller::connect_any;
use lakebed_proto::v1;

/// Covers an election, and several attempts of the backup.
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(100);

/// Waits until the present state is backed up. Returns the error for the user if that takes too long.
pub async fn failure(controllers: &[String]) -> Option<&'static str> {
    let stored = async {
        let mut goal = None;
        loop {
            if let Some((revision, stored)) = revisions(controllers).await
                && stored >= *goal.get_or_insert(revision)
            {
                break;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout(TIMEOUT, stored).await.is_err().then_some(
        "object storage may lack the newest branches and settings, so keep the data directory; a start stores them \
         once the cause is removed, which the controller's log names",
    )
}

/// The revisions of the leader's state and of its newest backup.
async fn revisions(controllers: &[String]) -> Option<(u64, u64)> {
    let (_, mut client) = connect_any(controllers).await.ok()?;
    let status = client.get_status(v1::GetControllerStatusRequest::default()).await;
    let status = status.ok()?.into_inner();
    (status.leader_id == status.node_id).then_some((status.state?.revision, status.stored_revision))
}
