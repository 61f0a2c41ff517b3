//! Which safekeeper a feed goes to, and how long. The safekeepers here accept connections and never say a word, as frozen ones do,
//! but for the one of [`safekeeper`].

pub mod safekeeper;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lakebed_blobstore::BlobStore;
use lakebed_layer::ValueKind;
use lakebed_pageserver::manifest::{self, Cluster, Place};
use lakebed_pageserver::metrics::Metrics;
use lakebed_pageserver::node::{Node, wait_for};
use lakebed_pageserver::timeline::Changes;
use lakebed_redo::Managers;
use lakebed_types::{Generation, Lsn, PageKey, SlruKind};
use prometheus_client::registry::Registry;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::daemon::node::{TENANT, TIMELINE, attach_to, config, import, shard};

/// Less than the silence after which any feed looks elsewhere.
const SOON: Duration = Duration::from_secs(7);

struct Silent {
    listener: TcpListener,
    address: String,
}

impl Silent {
    async fn new() -> Silent {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        Silent { listener, address }
    }

    /// Waits for a connection, and keeps it.
    async fn connection(&self, why: &str) -> tokio::net::TcpStream {
        let accepted = tokio::time::timeout(SOON, self.listener.accept()).await;
        accepted.expect(why).unwrap().0
    }
}

async fn node_with_timeline(directory: &Path) -> (Arc<Node>, Cluster) {
    let cluster = lakebed_pgtest::Cluster::init();
    let config = config(directory);
    let store = BlobStore::open(&config.store).unwrap();
    let metrics = Metrics::register(&mut Registry::default());
    let node = Node::new(
        config,
        Managers::default(),
        store,
        metrics,
        CancellationToken::new(),
    );
    let cluster = import(&node, &cluster.data_dir()).await.cluster;
    (node, cluster)
}

async fn attach(node: &Arc<Node>, cluster: Cluster, safekeepers: &[&Silent]) {
    let safekeepers = safekeepers.iter().map(|one| one.address.clone());
    attach_to(node, cluster, safekeepers.collect()).await;
}

#[tokio::test]
async fn a_running_feed_goes_where_the_safekeepers_are_now() {
    let directory = tempfile::tempdir().unwrap();
    let (node, cluster) = node_with_timeline(directory.path()).await;
    let (old, new) = (Silent::new().await, Silent::new().await);
    attach(&node, cluster, &[&old]).await;
    let _kept = old.connection("the feed begins").await;
    attach(&node, cluster, &[&new]).await;
    let _kept = new.connection("the feed follows the new address").await;
}

#[tokio::test]
async fn a_waiting_reader_sends_the_feed_to_the_next_safekeeper() {
    let directory = tempfile::tempdir().unwrap();
    let (node, cluster) = node_with_timeline(directory.path()).await;
    let (frozen, other) = (Silent::new().await, Silent::new().await);
    attach(&node, cluster, &[&frozen, &other]).await;
    let _kept = frozen.connection("the feed begins").await;
    let timeline = node.timeline(TENANT, shard(), TIMELINE).unwrap();
    let reader = tokio::spawn(async move { wait_for(&timeline, Lsn::MAX, SOON).await });
    let _kept = other.connection("the feed tries the next one").await;
    reader.abort();
}

/// A commit has the ids of all its subtransactions: 16 million of them make 64 MiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_of_any_length_is_taken_in() {
    let directory = tempfile::tempdir().unwrap();
    let (node, cluster) = node_with_timeline(directory.path()).await;
    attach_to(&node, cluster, Vec::new()).await;
    let timeline = node.timeline(TENANT, shard(), TIMELINE).unwrap();
    let start = timeline.last_record();
    let end = Lsn(start.0 + (80 << 20));
    let address = safekeeper::with_record(start, end, 70 << 20).await;
    attach_to(&node, cluster, vec![address]).await;
    let mut last_record = timeline.watch_last_record();
    let reached = last_record.wait_for(|last| *last == end);
    let reached = tokio::time::timeout(Duration::from_secs(60), reached).await;
    assert!(reached.is_ok(), "{:?}", timeline.stopped());
}

/// The canned safekeeper answers `UNIMPLEMENTED` to watches, as released ones do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_safekeeper_without_watches_gets_a_feed() {
    let directory = tempfile::tempdir().unwrap();
    let (node, cluster) = node_with_timeline(directory.path()).await;
    attach_to(&node, cluster, Vec::new()).await;
    let timeline = node.timeline(TENANT, shard(), TIMELINE).unwrap();
    let start = timeline.last_record();
    let end = Lsn(start.0 + 1024);
    attach_to(
        &node,
        cluster,
        vec![safekeeper::with_record(start, end, 512).await],
    )
    .await;
    lakebed_pgtest::wait_until("the record, without a reader", || timeline.last_record() == end);
    assert!(!timeline.is_dormant());
}

/// What it takes in could never be stored, and would fill memory.
#[tokio::test]
async fn a_feed_ends_when_another_node_owns_the_shard() {
    let (directory, store) = (tempfile::tempdir().unwrap(), BlobStore::open("memory:").unwrap());
    let node = crate::daemon::deletion::node(&directory.path().join("1"), &store);
    let cluster = import(&node, &lakebed_pgtest::Cluster::init().data_dir())
        .await
        .cluster;
    let silent = Silent::new().await;
    attach(&node, cluster, &[&silent]).await;
    let mut connection = silent.connection("the feed begins").await;
    let place = Place::new(&store, TENANT, shard(), TIMELINE);
    manifest::claim(&place, Generation(2)).await.unwrap().unwrap();

    // Enough for a flush.
    let timeline = node.timeline(TENANT, shard(), TIMELINE).unwrap();
    let (end, mut changes) = (Lsn(timeline.last_record().0 + 8), Changes::default());
    for page in 0..200 {
        let kind = SlruKind::Clog;
        let key = PageKey::Slru { kind, page };
        changes.value(key, end, ValueKind::Image, |out| out.resize(out.len() + 8192, 1));
    }
    timeline.publish(changes, end);
    let closed = tokio::time::timeout(SOON, connection.read_to_end(&mut Vec::new())).await;
    assert!(closed.is_ok(), "the feed goes on");
}
