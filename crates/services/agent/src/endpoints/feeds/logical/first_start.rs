//! The first primary of a logical follower's branch, or of the promoted follower.

use std::sync::Arc;
use std::time::Duration;

use lakebed_proto::reason::Reason;
use lakebed_proto::v1;
use tonic::{Code, Status};

use super::{Order, destination};
use crate::computes::{Key, Process, as_user};
use crate::endpoints::Agent;

const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes inherited subscriptions and sets the sequences, before any gateway is attached. Stops the compute if that fails.
pub(in crate::endpoints) async fn detach(
    agent: &Agent,
    tenant: &str,
    process: &Arc<Process>,
) -> Result<(), Status> {
    let marker = process
        .directory
        .join("data")
        .join(lakebed_pghost::LOGICAL_MARKER_FILE);
    if !matches!(process.key, Key::Branch(_)) || marker.symlink_metadata().is_err() {
        return Ok(());
    }
    let detached = async {
        let destination = destination(&process.access);
        if let Some(id) = lakebed_logical::followed(&destination).await? {
            let request = v1::ListFollowersRequest {
                tenant: tenant.to_owned(),
            };
            let found = agent
                .feeds
                .call(CONTROLLER_TIMEOUT, async |mut client| {
                    client.find_feeds(request).await
                })
                .await;
            let feed = found
                .unwrap_or_default()
                .feeds
                .into_iter()
                .find(|feed| feed.id == id);
            let order = feed
                .map(|feed| Order::new(agent, &feed, Default::default()))
                .transpose()?;
            for finding in
                lakebed_logical::detach(&destination, order.as_ref().map(|order| &order.source)).await?
            {
                tracing::warn!(directory = %process.directory.display(), "{}", finding.message);
                process.add_notice(finding.message);
            }
        }
        anyhow::Ok(as_user(process.access.owner, || std::fs::remove_file(&marker))??)
    };
    if let Err(error) = Box::pin(detached).await {
        agent.computes.stop(&process.key, Some(process)).await;
        return Err(Reason::BranchNeedsRepair.status(
            Code::Aborted,
            format!("cannot detach the branch from its follower's source: {error:#}"),
        ));
    }
    Ok(())
}
