//! The timeline and the private compute of a logical feed.

use std::fs::{self, File};
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use lakebed_control_client::bootstrap::{DataDirectory, ImportSource, ImportTarget};
use lakebed_control_client::controller::told;
use lakebed_control_client::endpoint::FEED_EPOCH_VARIABLE;
use lakebed_logical::{Destination, Plan, Survey};
use lakebed_pghost::ADMIN_ROLE_VARIABLE;
use lakebed_pghost::initdb::Initial;
use lakebed_placement::takeovers::Assignment;
use lakebed_proto::{convert, v1};
use lakebed_transport::Security;
use tokio_util::sync::CancellationToken;

use super::{ADMIN_ROLE, Directory, destination};
use crate::computes::{ASSIGNMENT_VARIABLE, Key};
use crate::endpoints::Agent;
use crate::target::Target;

const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(120);
/// The way back needs logical slots. A subscription's first attempt precedes the relay, and should be repeated soon.
/// The copy's `pg_hba.conf` may trust loopback, so a TCP port would admit every process of the host as a superuser.
/// Under other values of the first two, a subscription would misread rows.
const SETTINGS: [&str; 5] = [
    "array_nulls=on",
    "xmloption=content",
    "wal_level=logical",
    "wal_retrieve_retry_interval=1s",
    "listen_addresses=",
];

/// Imports an empty cluster as the timeline of a new copy.
pub(super) async fn create_timeline(
    agent: &Agent,
    feed: v1::FeedRef,
    survey: &Survey,
    plan: &Plan,
) -> anyhow::Result<v1::BranchInfo> {
    let parent = std::path::absolute(agent.computes.common.directory.with_file_name("copies"))?;
    lakebed_fs::permissions::create_traversable(&parent)?;
    let (home, owner, pg_bin) = (
        parent.join(format!("{:x}", feed.epoch)),
        agent.computes.shared_owner,
        survey.pg_bin.clone(),
    );
    let initial = tokio::task::spawn_blocking(move || Initial::make(&pg_bin, home, owner)).await??;
    crate::computes::as_user(owner, || {
        let mut settings = File::options()
            .append(true)
            .open(initial.data().join("postgresql.conf"))?;
        if !plan.only_copies {
            settings.write_all(survey.configuration().as_bytes())?;
            fs::write(initial.data().join(lakebed_pghost::LOGICAL_MARKER_FILE), "")?;
        }
        if let Some(rules) = survey.rules() {
            fs::write(initial.data().join("pg_hba.conf"), rules)?;
        }
        settings.write_all(survey.settings().as_bytes())
    })??;
    let directory = DataDirectory::open(&initial.data(), None)?;
    let branch = agent.feeds.begin_copy(feed).await?;
    let (tenant, timeline) = convert::timeline(branch.timeline.as_ref())?;
    let target = ImportTarget {
        tenant,
        timeline: timeline.0.to_vec().into(),
        shards: branch.shards.clone(),
    };
    let finish = v1::FinishFeedCopyRequest {
        feed: Some(feed),
        branch: Some(branch),
        imported: Some(directory.import(&target).await?),
    };
    agent
        .feeds
        .call(CONTROLLER_TIMEOUT, async |mut client| {
            client.finish_feed_copy(finish).await
        })
        .await
        .map_err(told)
}

/// Runs `work` on a primary that no gateway knows, and stops that cleanly. Must be polled to its end, which `stop` hastens.
pub(super) async fn with_compute<T, F: Future<Output = anyhow::Result<T>>>(
    agent: &Arc<Agent>,
    feed: v1::FeedRef,
    branch: &v1::BranchInfo,
    stop: &CancellationToken,
    work: impl FnOnce(Destination) -> F,
) -> anyhow::Result<T> {
    let credentials = Directory::create(agent)?;
    credentials.renew_token(agent, feed).await?;
    // The controllers confirm the assignment only for the timeline that this epoch writes.
    let (key, target) = (
        Key::Feed(feed.epoch),
        Target::new(&branch.tenant_name, &branch.name),
    );
    let start = agent
        .computes
        .start_as(key.clone(), &target, None, None, Default::default(), |recipe| {
            recipe
                .arguments
                .extend(SETTINGS.map(|setting| format!("--set={setting}")));
            recipe.arguments.extend(
                Security::for_connecting().map(|_| format!("--credentials={}", credentials.path().display())),
            );
            recipe.environment.extend([
                (
                    ASSIGNMENT_VARIABLE,
                    Assignment::new(feed.id, feed.epoch, &agent.info.name).to_string(),
                ),
                (FEED_EPOCH_VARIABLE, feed.epoch.to_string()),
                (ADMIN_ROLE_VARIABLE, ADMIN_ROLE.to_owned()),
            ]);
        });
    let cancel = async {
        stop.cancelled().await;
        loop {
            agent.computes.cancel_start(&key);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let process = tokio::select! {
        started = start => started.map_err(|status| anyhow!(status.message().to_owned())).context("cannot start the feed's compute")?,
        never = cancel => never,
    };
    let renew = async {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            // The old token lasts for days.
            let _ = credentials.renew_token(agent, feed).await;
        }
    };
    let result = tokio::select! {
        result = work(destination(&process.access)) => result,
        () = process.ended.cancelled() => Err(anyhow!("the feed's compute has exited: {}", process.info().message)),
        () = stop.cancelled() => Err(anyhow!("the feed was stopped")),
        never = renew => never,
    };
    agent.computes.stop(&key, Some(&process)).await;
    agent.computes.forget(&key);
    result
}
