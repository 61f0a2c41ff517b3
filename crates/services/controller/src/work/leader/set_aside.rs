//! Deletes what recoveries have set aside, once their hold has ended.

use std::sync::Arc;
use std::time::Duration;

use lakebed_control_client::recoveries::{self, InUse};
use lakebed_placement::recovery::aftermath;
use tokio::time::{Instant, sleep};

use super::history::Clock;
use crate::base::controller::Controller;

const POLL: Duration = Duration::from_secs(2);

const RETRY: Duration = Duration::from_secs(60);

/// An earlier site may write at any time, so the deletion is repeated.
const REPEAT: Duration = Duration::from_secs(86_400);

/// Runs while this member manages the cluster.
pub(super) async fn run(controller: Arc<Controller>) {
    let (clock, mut due) = (Clock::new(), Instant::now());
    loop {
        sleep(POLL).await;
        let found = {
            let state = controller.raft.state();
            if aftermath::held_until(&state, clock.now()).is_some() {
                due = Instant::now();
                continue;
            }
            if Instant::now() < due {
                continue;
            }
            controller.recorded_store(&state).zip(InUse::of(&state))
        };
        due = Instant::now() + RETRY;
        let Some((address, used)) = found else {
            continue;
        };
        due = Instant::now() + REPEAT;
        let delete = async { recoveries::delete_unused(&controller.open_store(&address)?, &used).await };
        if let Err(error) = delete.await {
            tracing::warn!("cannot delete objects that a recovery may have set aside; retrying: {error:#}");
            due = Instant::now() + RETRY;
        }
    }
}
