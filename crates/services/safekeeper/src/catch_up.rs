//! After a start: whether this node could stand in for another member in every quorum. Until then a rollout must not stop one.
//!
//! Only a timeline with a writer matters. The next writer of any other brings this node up to date before its first commit.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use lakebed_control_client::controller::Client;
use lakebed_control_client::controllers::Controllers;
use lakebed_proto::reason::{LabelledStatus, Topic};
use lakebed_proto::v1::{GetControllerStatusRequest, SafekeeperTimelineStatus as Status};
use lakebed_types::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::Response;

use crate::Safekeeper;
use crate::storage::data_dir::Name;

const INTERVAL: Duration = Duration::from_millis(500);
const CONCURRENT_TIMELINES: usize = 32;
/// How long a timeline counts if no other member reports on it. It may have been deleted, or the controllers, which know the
/// members' addresses, may be down.
const SILENCE_TIME: Duration = Duration::from_secs(60);
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(2);
/// An outage of the controllers must not stop a rollout.
const OUTAGE_TIME: Duration = Duration::from_secs(8);
/// Nor must a timeline that cannot be created, for example because its tenant has revoked its key.
const CREATION_TIME: Duration = Duration::from_secs(300);

/// The progress of a safekeeper that has started. Once it has caught up, that is final.
pub struct CatchUp(watch::Receiver<Option<String>>);

impl CatchUp {
    /// Waits for the timelines that it has missed, then compares each with its other members until it has caught up.
    pub fn watch(safekeeper: Arc<Safekeeper>, controllers: Vec<String>) -> CatchUp {
        let (problem, receiver) = watch::channel(Some(
            "starting: comparing its timelines with the other safekeepers".to_owned(),
        ));
        let ending = safekeeper.ending().clone();
        tokio::spawn(ending.run_until_cancelled_owned(async move {
            await_creations(safekeeper.config().node_id, controllers, &problem).await;
            follow(safekeeper, problem).await;
        }));
        CatchUp(receiver)
    }

    /// Why no other safekeeper may stop yet.
    pub fn problem(&self) -> Option<String> {
        self.0.borrow().clone()
    }
}

/// A quorum suffices to create a branch, so only the controllers know all of this node's timelines.
async fn await_creations(node: u64, controllers: Vec<String>, problem: &watch::Sender<Option<String>>) {
    let get = |mut client: Client| async move {
        let request = LabelledStatus::request(GetControllerStatusRequest {
            addresses_only: true,
            ..Default::default()
        });
        let response = client.get_status(request).await;
        response.map(LabelledStatus::decode).map(Response::new)
    };
    let (controllers, began, mut limit) = (Controllers::new(controllers), Instant::now(), OUTAGE_TIME);
    while began.elapsed() < limit {
        let asking = controllers.call_idempotent(CONTROLLER_TIMEOUT, get, |_| false);
        if let (_, Ok(status)) = asking.await {
            let Some(why) = status.waiting_for(&[Topic::Node(node)]).pop() else {
                return;
            };
            problem.send_replace(Some(format!("starting: {why}")));
            limit = CREATION_TIME;
        }
        sleep(INTERVAL).await;
    }
    tracing::warn!("no controller has confirmed that this safekeeper has all its timelines");
}

async fn follow(safekeeper: Arc<Safekeeper>, problem: watch::Sender<Option<String>>) {
    let began = Instant::now();
    let names = safekeeper.names(|_| true).into_iter();
    let mut pending: Vec<_> = names.map(|name| (name, Chase::default())).collect();
    while !pending.is_empty() {
        let checks =
            futures::stream::iter(pending).map(|(name, chase)| check(&safekeeper, name, chase, began));
        let behind: Vec<_> = checks
            .buffer_unordered(CONCURRENT_TIMELINES)
            .filter_map(std::future::ready)
            .collect()
            .await;
        if let Some(((_, timeline), _, why)) = behind.first() {
            let count = behind.len();
            problem.send_replace(Some(format!("starting: {count} of its timelines cannot spare another safekeeper yet; timeline {timeline}: {why}")));
            sleep(INTERVAL).await;
        }
        pending = behind.into_iter().map(|(name, chase, _)| (name, chase)).collect();
    }
    problem.send_replace(None);
}

/// `None` once the timeline has caught up or was deleted.
async fn check(
    safekeeper: &Safekeeper,
    name: Name,
    mut chase: Chase,
    began: Instant,
) -> Option<(Name, Chase, &'static str)> {
    let (timeline, node) = (safekeeper.timeline(name).ok()?, safekeeper.config().node_id);
    let mut others = members(&timeline.status());
    others.retain(|member| *member != node);
    let reports = join_all(
        others
            .into_iter()
            .map(|member| safekeeper.peers().prompt_status(NodeId(member), name)),
    )
    .await;
    let reports: Vec<Status> = reports.into_iter().flatten().collect();
    let why = chase.obstacle(node, &timeline.status(), &reports, began.elapsed())?;
    Some((name, chase, why))
}

fn members(status: &Status) -> Vec<u64> {
    let sets = status.membership.iter();
    sets.flat_map(|sets| sets.current.iter().chain(&sets.next))
        .copied()
        .collect()
}

/// One timeline's way to the other members.
#[derive(Default)]
struct Chase {
    /// Their commit LSN at the previous check. Under load, the slowest member never has the present one.
    target: Option<u64>,
    heard: Duration,
}

impl Chase {
    fn obstacle(
        &mut self,
        node: u64,
        own: &Status,
        others: &[Status],
        now: Duration,
    ) -> Option<&'static str> {
        let generation = |status: &&Status| status.membership.as_ref().map(|sets| sets.generation);
        let members = members(others.iter().chain([own]).max_by_key(generation)?);
        if !members.contains(&node) || members == [node] {
            return None;
        }
        if others.is_empty() {
            return (now < self.heard + SILENCE_TIME).then_some("no other member responds");
        }
        self.heard = now;
        // WAL of an earlier term may be longer and still differ.
        let term = |status: &Status| status.history.last().map(|start| start.term);
        let writer = others
            .iter()
            .filter(|other| other.proposers > 0)
            .map(term)
            .max()?;
        let commit = others.iter().map(|other| other.commit_lsn).max()?;
        let target = self.target.replace(commit).unwrap_or(commit);
        if !own.stopped_reason.is_empty() {
            Some("it is stopped here; see /healthz")
        } else if own.proposers == 0 || term(own) < writer {
            Some("its compute has not connected")
        } else {
            (own.flush_lsn < target).then_some("its WAL is behind")
        }
    }
}

#[cfg(test)]
mod tests {
    use lakebed_proto::v1;

    use super::*;

    fn status(proposers: u32, term: u64, lsn: u64) -> Status {
        Status {
            membership: Some(v1::Membership {
                generation: 1,
                current: vec![1, 2, 3],
                next: Vec::new(),
            }),
            history: vec![v1::TermStart { term, start_lsn: 0 }],
            proposers,
            commit_lsn: lsn,
            flush_lsn: lsn,
            ..Status::default()
        }
    }

    #[test]
    fn a_timeline_with_a_writer_must_be_connected_and_current() {
        let mut moved = status(1, 2, 90);
        moved.membership = Some(v1::Membership {
            generation: 3,
            current: vec![2, 3, 4],
            next: Vec::new(),
        });
        for (case, own, others, second, is_ready) in [
            ("idle", status(0, 1, 10), vec![status(0, 2, 90)], 0, true),
            (
                "not reached",
                status(0, 2, 90),
                vec![status(1, 2, 90)],
                999,
                false,
            ),
            ("old term", status(1, 1, 99), vec![status(1, 2, 90)], 0, false),
            (
                "behind",
                status(1, 2, 80),
                vec![status(0, 2, 70), status(1, 2, 90)],
                0,
                false,
            ),
            ("current", status(1, 2, 90), vec![status(1, 2, 90)], 0, true),
            ("replaced", status(0, 1, 10), vec![moved], 0, true),
            ("silence", status(0, 1, 10), vec![], 59, false),
            ("long silence", status(0, 1, 10), vec![], 60, true),
        ] {
            let obstacle = Chase::default().obstacle(1, &own, &others, Duration::from_secs(second));
            assert_eq!(obstacle.is_none(), is_ready, "{case}");
        }
        let mut chase = Chase::default();
        let under_load = [(10, 100), (90, 200), (150, 300), (390, 400)].map(|(own, other)| {
            chase
                .obstacle(1, &status(1, 2, own), &[status(1, 2, other)], Duration::ZERO)
                .is_none()
        });
        assert_eq!(under_load, [false, false, false, true]);
    }
}
