//! A shard moves between nodes: the former owner releases it, and a secondary has its hot layers.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lakebed_blobstore::{BlobStore, paths};
use lakebed_pageserver::config::PageserverConfig;
use lakebed_pageserver::daemon::{Managers, status_json};
use lakebed_pageserver::metrics::Metrics;
use lakebed_pageserver::node::{Attachment, Node, NodeError, TimelineSpec};
use lakebed_pgtest::wait_until;
use lakebed_types::{Generation, PageKey, SlruKind};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::daemon::deletion::{Family, node};
use crate::daemon::node::{TENANT, TIMELINE as ROOT, config, shard};

const HOT_PAGE: PageKey = PageKey::Slru {
    kind: SlruKind::Clog,
    page: 0,
};

fn attachment(generation: u64, timelines: &[TimelineSpec]) -> Attachment {
    Attachment {
        tenant: TENANT,
        shard: shard(),
        generation: Generation(generation),
        timelines: timelines.to_vec(),
        retired: false,
    }
}

/// A node that polls every second.
fn secondary(directory: &Path, store: &BlobStore, disk_budget_bytes: Option<u64>) -> Arc<Node> {
    std::fs::create_dir_all(directory).unwrap();
    let config = PageserverConfig {
        idle_s: 1,
        disk_budget_bytes,
        ..config(directory)
    };
    let metrics = Metrics::register(&mut Registry::default());
    let stop = CancellationToken::new();
    let node = Node::new(config, Managers::default(), store.clone(), metrics, stop);
    node.keep_secondaries_warm();
    node
}

fn has_files(node: &Node) -> bool {
    let shards = std::fs::read_dir(node.config.data_dir.join("shards"));
    shards.is_ok_and(|mut shards| shards.next().is_some())
}

async fn objects(store: &BlobStore) -> Vec<String> {
    store.list(&paths::shard(TENANT, shard())).await.unwrap()
}

async fn read_hot_page(node: &Node) -> bytes::Bytes {
    let timeline = node.timeline(TENANT, shard(), ROOT).unwrap();
    let read = || timeline.page_with(&node.pages, &HOT_PAGE, timeline.last_record());
    timeline.obtaining(read).await.unwrap().0
}

async fn delete_objects(store: &BlobStore, part: &str) {
    for path in objects(store).await {
        if path.contains(part) {
            store.delete(&path).await.unwrap();
        }
    }
}

/// An owner at generation 2 with nothing to compact or prefetch. Either would download layers that no test has read.
async fn idle_owner(family: &Family) -> Arc<Node> {
    let imported = family.node.timeline(TENANT, shard(), ROOT).unwrap();
    family.node.stop().await;
    imported.compact().await.unwrap();
    delete_objects(&family.store, "/recent").await;
    let owner = node(&family.home.path().join("owner"), &family.store);
    owner.attach(attachment(2, &family.timelines)).await.unwrap();
    owner
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_shard_is_forgotten_and_its_objects_stay() {
    let family = Family::new().await;
    let (owner, key) = (&idle_owner(&family).await, (TENANT, shard()));
    read_hot_page(owner).await;
    let before = objects(&family.store).await;

    owner.release_shard(key, Generation(1)).await.unwrap();
    assert_eq!(owner.held_shards(), HashMap::from([(key, Generation(2))]));
    assert!(has_files(owner) && owner.load() == (2, 0));
    for _ in 0..2 {
        owner.release_shard(key, Generation(2)).await.unwrap();
        assert!(owner.held_shards().is_empty() && !has_files(owner));
    }
    // The owner may store objects until the release, but not afterwards.
    let stored = objects(&family.store).await;
    assert!(
        before.iter().all(|object| stored.contains(object)),
        "{before:?} {stored:?}"
    );
    let read = owner.find(TENANT, shard(), ROOT).await;
    assert!(matches!(read, Err(NodeError::NotAttached { .. })));
    assert!(owner.attach(attachment(2, &family.timelines)).await.is_err());
    owner.stop().await;
    assert_eq!(objects(&family.store).await, stored);

    let again = node(&owner.config.data_dir, &family.store);
    again.resume(Duration::ZERO);
    assert!(again.held_shards().is_empty());
    again.attach(attachment(3, &family.timelines)).await.unwrap();
    again.release_shard(key, Generation(3)).await.unwrap();
    again.attach(attachment(4, &family.timelines)).await.unwrap();
    read_hot_page(&again).await;
    again.stop().await;

    // A shard that is still waiting to be resumed is listed and released too.
    let last = node(&owner.config.data_dir, &family.store);
    last.resume(Duration::from_secs(3600));
    assert_eq!(last.held_shards(), HashMap::from([(key, Generation(4))]));
    last.release_shard(key, Generation(5)).await.unwrap();
    assert!(last.held_shards().is_empty() && last.still_opening() == 0);
    last.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secondary_serves_hot_pages_without_a_download() {
    let family = Family::new().await;
    let key = (TENANT, shard());
    let owner = idle_owner(&family).await;
    let page = read_hot_page(&owner).await;
    owner.stop().await;
    let stored = objects(&family.store).await;

    let directory = family.home.path().join("secondary");
    let is_warm = |node: &Node| {
        let status = &status_json(node)["secondaries"][0];
        status["local_layers"].as_u64() > Some(0) && status["local_layers"] == status["hot_layers"]
    };
    let first = secondary(&directory, &family.store, None);
    first.set_secondaries(HashSet::from([key]));
    wait_until("the hot layers to be local", || is_warm(&first));
    let hot = first.secondaries()[0].hot_layers;
    let all = owner.timeline(TENANT, shard(), ROOT).unwrap().sizes().layers;
    assert!(hot < all, "{hot} of {all} layers were read");
    wait_until("the metric", || first.metrics.secondary_bytes.get() > 0);
    first.stop().await;
    assert_eq!(objects(&family.store).await, stored);

    // The copies survive a restart, and a removal from the set just before the attach.
    let second = secondary(&directory, &family.store, None);
    second.set_secondaries(HashSet::from([key]));
    wait_until("the hot layers to be found", || is_warm(&second));
    second.set_secondaries(HashSet::new());
    second.attach(attachment(3, &family.timelines)).await.unwrap();
    assert_eq!(read_hot_page(&second).await, page);
    assert_eq!(second.disk.metrics.downloads.get(), 0);
    assert_eq!(second.disk.used().layers, hot, "each file is counted once");

    second.set_secondaries(HashSet::from([key]));
    second.release_shard(key, Generation(3)).await.unwrap();
    assert!(has_files(&second));
    // Other tenants come and go meanwhile.
    wait_until("the copies to be deleted", || {
        let other = lakebed_types::TenantId(rand::random());
        second.set_secondaries(HashSet::from([(other, shard())]));
        !has_files(&second)
    });
    second.stop().await;

    let full = secondary(&directory, &family.store, Some(1));
    full.set_secondaries(HashSet::from([key]));
    wait_until("a poll", || full.secondaries()[0].hot_layers > 0);
    full.stop().await;
    assert_eq!(full.disk.metrics.downloads.get(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_newest_owner_reports_a_missing_layer_as_lost() {
    let family = Family::new().await;
    let former = idle_owner(&family).await;
    let owner = node(&family.home.path().join("newest"), &family.store);
    let superseded = former.timeline(TENANT, shard(), ROOT).unwrap();
    owner.attach(attachment(3, &family.timelines)).await.unwrap();
    delete_objects(&family.store, "/layers/").await;
    let newest = owner.timeline(TENANT, shard(), ROOT).unwrap();
    for (node, timeline, is_lost) in [(former, superseded, false), (owner, newest, true)] {
        let read = || timeline.page_with(&node.pages, &HOT_PAGE, timeline.last_record());
        assert!(timeline.obtaining(read).await.is_err());
        assert!(node.disk.metrics.download_failures.get() > 0);
        assert_eq!(node.disk.metrics.repair_failures.get() > 0, is_lost);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_layer_that_is_deleted_before_a_secondary_has_it_is_no_corruption() {
    let family = Family::new().await;
    let owner = idle_owner(&family).await;
    read_hot_page(&owner).await;
    owner.stop().await;
    delete_objects(&family.store, "/layers/").await;
    let node = secondary(&family.home.path().join("secondary"), &family.store, None);
    node.set_secondaries(HashSet::from([(TENANT, shard())]));
    wait_until("the secondary to give the layers up", || {
        node.disk.metrics.download_failures.get() > 0 && node.secondaries()[0].hot_layers == 0
    });
    node.stop().await;
    assert_eq!(node.disk.metrics.repair_failures.get(), 0);
}
