//! Watches of dormant shards: when they fire, and that they count as progress.

use lakebed_proto::{convert, v1};
use lakebed_safekeeper::backup::archive::Archive;
use lakebed_types::{Lsn, TimelineId};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::daemon::backup::{backed_up, config};
use crate::daemon::driver::Driver;
use crate::daemon::node::{Nodes, TENANT, TIMELINE, create_request, eventually, soon};
use crate::daemon::sample::sample;

struct Watcher {
    requests: mpsc::Sender<v1::WatchTimelinesRequest>,
    responses: Streaming<v1::WatchTimelinesResponse>,
}

/// The only shard of a timeline, with everything before `at` in layers.
fn watch(id: u64, timeline: TimelineId, generation: u64, at: Lsn, slots: Lsn) -> v1::TimelineWatch {
    v1::TimelineWatch {
        id,
        start: Some(v1::FeedStart {
            timeline: Some(convert::timeline_ref(TENANT, timeline)),
            shard_index: 0,
            shard_count: 1,
            shard_generation: generation,
            from_lsn: at.0,
        }),
        progress: Some(v1::ShardProgress {
            shard_index: 0,
            last_record_lsn: at.0,
            disk_consistent_lsn: at.0,
            remote_consistent_lsn: at.0,
            slots_lsn: slots.0,
        }),
    }
}

impl Watcher {
    async fn start(nodes: &Nodes, id: u64) -> Watcher {
        let (requests, outbound) = mpsc::channel(4);
        let mut client = nodes.client(id).await;
        let opened = client.watch_timelines(ReceiverStream::new(outbound)).await;
        let responses = opened.unwrap().into_inner();
        Watcher { requests, responses }
    }

    async fn send(&self, watches: Vec<v1::TimelineWatch>, cancelled: Vec<u64>) {
        let request = v1::WatchTimelinesRequest { watches, cancelled };
        self.requests.send(request).await.unwrap();
    }

    /// The IDs of the next response.
    async fn fired(&mut self) -> Result<Vec<u64>, Status> {
        let response = soon("a watch to fire", self.responses.message()).await?;
        Ok(response.unwrap().fired.iter().map(|fired| fired.id).collect())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_fires_once_when_there_is_wal_after_it() {
    const LATER: TimelineId = TimelineId([9; 16]);
    let nodes = Nodes::start(1).await;
    let (start, middle, none) = (sample().start, sample().at_percent(2), Lsn::INVALID);
    let mut watcher = Watcher::start(&nodes, 1).await;
    let at = |id, generation, lsn| watch(id, TIMELINE, generation, lsn, none);
    let watches = vec![
        at(1, 2, start),
        at(2, 2, middle),
        at(3, 2, start),
        at(4, 1, start),
    ];
    watcher.send(watches, Vec::new()).await;
    // The last one is behind, so it shows that all before it have arrived.
    let (absent, behind) = (watch(5, LATER, 1, Lsn(8), none), at(6, 2, Lsn(8)));
    watcher.send(vec![absent, behind], vec![3]).await;
    assert_eq!(watcher.fired().await.unwrap(), [6]);
    assert!(nodes.status(1).await.shard_reports[0].fed);

    // Neither the cancelled one nor that of a superseded owner.
    let driver = Driver::start(&nodes.addresses, 1, 0);
    driver.commit(middle).await;
    assert_eq!(watcher.fired().await.unwrap(), [1]);
    driver.commit(sample().at_percent(3)).await;
    assert_eq!(watcher.fired().await.unwrap(), [2]);
    assert!(!nodes.status(1).await.shard_reports[0].fed);

    let request = v1::CreateSafekeeperTimelineRequest {
        timeline: Some(convert::timeline_ref(TENANT, LATER)),
        ..create_request(&[1])
    };
    nodes.client(1).await.create_timeline(request).await.unwrap();
    assert_eq!(watcher.fired().await.unwrap(), [5]);
    assert_eq!(nodes.load(1), (2, 0));

    watcher.send(vec![v1::TimelineWatch::default()], Vec::new()).await;
    assert_eq!(watcher.fired().await.unwrap_err().code(), Code::InvalidArgument);
}

/// No feed and no proposer has connected since the last start when WAL is removed locally and then expires.
#[tokio::test(flavor = "multi_thread")]
async fn wal_of_a_dormant_timeline_is_removed_and_expires() {
    // All of its WAL is within `local_segments`.
    let mut nodes = Nodes::start_with(3, config(100, 8)).await;
    let (start, end) = (sample().start, sample().end());
    let driver = Driver::start(&nodes.addresses, 3, 0);
    driver.commit(sample().at_percent(99)).await;
    backed_up(&nodes, &[1, 2, 3], sample().at_percent(99)).await;
    driver.commit(end).await;
    backed_up(&nodes, &[1, 2, 3], end).await;
    drop(driver);
    let mut watchers = Vec::new();
    for id in 1..=3 {
        nodes.down(id).await;
        nodes.up(id).await;
        let watcher = Watcher::start(&nodes, id).await;
        watcher
            .send(vec![watch(1, TIMELINE, 1, end, start)], Vec::new())
            .await;
        watchers.push(watcher);
    }
    for id in 1..=3 {
        eventually("local WAL to be removed", async || {
            nodes.status(id).await.truncate_lsn > start.0
        })
        .await;
    }
    let archive = Archive::new(nodes.store(), (TENANT, TIMELINE));
    let has_start = async || {
        archive
            .list()
            .await
            .unwrap()
            .iter()
            .any(|(object, _)| object.begin == start)
    };
    assert!(has_start().await, "a replication slot needs it");
    for watcher in &watchers {
        watcher
            .send(vec![watch(1, TIMELINE, 1, end, Lsn::INVALID)], Vec::new())
            .await;
    }
    eventually("the oldest object to expire", async || !has_start().await).await;
}
