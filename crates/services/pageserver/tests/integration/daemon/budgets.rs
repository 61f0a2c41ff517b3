//! What a node spends on memory and on requests to object storage.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lakebed_blobstore::BlobStore;
use lakebed_crypto::Keyring;
use lakebed_layer::ValueKind;
use lakebed_pageserver::catalogue::Entry;
use lakebed_pageserver::config::{PageserverConfig, PageserverLimits};
use lakebed_pageserver::manifest::{Parent, Place};
use lakebed_pageserver::metrics::Metrics;
use lakebed_pageserver::node::{Attachment, Node, Taken};
use lakebed_pageserver::service::PageService;
use lakebed_pageserver::timeline::history::Kept;
use lakebed_pageserver::timeline::{Changes, Timeline};
use lakebed_pgtest::wait_until;
use lakebed_proto::v1::pageserver_server::Pageserver;
use lakebed_proto::{convert, v1};
use lakebed_redo::Managers;
use lakebed_types::{Generation, Lsn, PageKey, SlruKind, Term, TimelineId};
use prometheus_client::registry::Registry;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Request;

use crate::daemon::deletion::{node, spec};
use crate::daemon::feed::safekeeper::with_pages;
use crate::daemon::node::{TENANT, TIMELINE, attach_to, config, import, shard};
use crate::timelines::model::faulty::Faulty;

const MINUTE: Duration = Duration::from_secs(60);

/// A node with the smallest budget, and its timeline.
async fn start(directory: &Path, store: &BlobStore) -> (Arc<Node>, Arc<Timeline>, Taken) {
    let config = PageserverConfig {
        flush_bytes: 64 << 20,
        lease_s: 0,
        ..config(directory)
    };
    let mut limits = PageserverLimits::default();
    limits.memory_budget_bytes = Some(256 << 20);
    let (metrics, stop) = (
        Metrics::register(&mut Registry::default()),
        CancellationToken::new(),
    );
    let (managers, keyring) = (Managers::default(), Keyring::default());
    let node = Node::with_limits(config, &limits, managers, store.clone(), metrics, stop, keyring);
    let taken = import(&node, &lakebed_pgtest::Cluster::init().data_dir()).await;
    attach_to(&node, taken.cluster, Vec::new()).await;
    let timeline = node.timeline(TENANT, shard(), TIMELINE).unwrap();
    (node, timeline, taken)
}

/// The requests so far that are billed at the higher price.
fn puts_and_lists(store: &BlobStore) -> u64 {
    let (mut registry, mut text) = (Registry::default(), String::new());
    store.metrics().register(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let attempts = text
        .lines()
        .filter(|line| line.starts_with("blobstore_attempts_total"));
    let billed = attempts.filter(|line| line.contains("put") || line.contains("list"));
    billed
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

fn commit(timeline: &Timeline) {
    let (end, mut changes) = (Lsn(timeline.last_record().0 + 128), Changes::default());
    let (kind, page) = (SlruKind::Clog, 0);
    changes.value(PageKey::Slru { kind, page }, end, ValueKind::Image, |out| {
        out.extend([1; 8192])
    });
    changes.entries.push((end, Entry::Time(1)));
    timeline.publish(changes, end);
}

fn expire(timeline: &Timeline, horizon: Lsn) {
    timeline.allow(Kept {
        horizon,
        ..Kept::default()
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_share_one_budget_during_an_outage_and_catch_up_after_it() {
    let (home, faulty) = (
        tempfile::tempdir().unwrap(),
        Faulty::new(&Arc::default(), 1, None),
    );
    let (node, quiet, taken) = start(home.path(), &faulty.store()).await;
    let attach_writers = async |safekeepers: Vec<String>| {
        let (timeline, lsn) = (TIMELINE, taken.start);
        let writer = |number| {
            let mut spec = spec(
                TimelineId([number; 16]),
                Some(Parent { timeline, lsn }),
                taken.cluster,
            );
            spec.safekeepers.clone_from(&safekeepers);
            spec
        };
        let attachment = Attachment {
            tenant: TENANT,
            shard: shard(),
            generation: Generation(1),
            timelines: (10..18).map(writer).collect(),
            retired: false,
        };
        node.attach(attachment).await.unwrap();
    };
    attach_writers(Vec::new()).await;
    faulty.faults.lock().unwrap().dead = true;
    // 128 MiB in all, for 60 MiB of write buffers.
    let (address, end) = with_pages(taken.start, 2048).await;
    attach_writers(vec![address]).await;
    let caught_up = || {
        let used = node.memory_use();
        assert!(used.write_buffer_bytes <= 60 << 20, "{used:?}");
        node.timelines()
            .iter()
            .filter(|one| one.last_record() == end)
            .count()
    };
    wait_until("all writers to wait", || {
        let used = node.memory_use();
        caught_up() + used.feeds_waiting == 8 && used.write_buffer_bytes > 40 << 20
    });

    let (address, quiet_end) = with_pages(taken.start, 2).await;
    attach_to(&node, taken.cluster, vec![address]).await;
    wait_until("the quiet timeline to ingest", || {
        quiet.last_record() == quiet_end
    });
    assert!(caught_up() < 8);
    faulty.faults.lock().unwrap().dead = false;
    wait_until("all writers to catch up", || caught_up() == 8);
}

#[tokio::test(start_paused = true)]
async fn a_trickle_of_commits_costs_a_few_requests_an_hour() {
    let (home, store) = (tempfile::tempdir().unwrap(), BlobStore::open("memory:").unwrap());
    let (node, timeline, taken) = start(home.path(), &store).await;
    let service = PageService::new(node);
    timeline.publish(Changes::default(), Lsn(taken.start.0 + (1 << 20)));
    sleep(10 * MINUTE).await;
    let before = puts_and_lists(&store);
    for minute in 1..=8 * 60 {
        commit(&timeline);
        sleep(MINUTE).await;
        if minute % 10 == 0 {
            expire(&timeline, Lsn(taken.start.0 + minute * 128));
            let request = v1::PutFileRequest {
                timeline: Some(convert::timeline_ref(TENANT, TIMELINE)),
                path: "pg_stat/lakebed.prewarm".to_owned(),
                content: minute.to_string().into(),
                ..Default::default()
            };
            service.put_file(Request::new(request)).await.unwrap();
        }
        assert!(timeline.last_record().0 - timeline.disk_consistent().0 <= 62 * 128);
    }
    let requests = puts_and_lists(&store) - before;
    println!("{requests} requests in eight hours");
    assert!((8..=8 * 10).contains(&requests), "{requests}");
}

#[tokio::test(start_paused = true)]
async fn a_limit_on_replay_flushes_early_while_it_lasts() {
    let (home, store) = (tempfile::tempdir().unwrap(), BlobStore::open("memory:").unwrap());
    let (node, timeline, _) = start(home.path(), &store).await;
    let unflushed_after = async |mib: u64| {
        timeline.publish(Changes::default(), Lsn(timeline.last_record().0 + (mib << 20)));
        sleep(Duration::from_secs(2)).await;
        (timeline.last_record().0 - timeline.disk_consistent().0) >> 20
    };
    node.limit_replay(HashSet::from([(TENANT, TimelineId([0xee; 16]))]));
    assert_eq!(unflushed_after(40).await, 40);
    node.limit_replay(HashSet::from([(TENANT, TIMELINE)]));
    assert_eq!(unflushed_after(0).await, 0);
    assert_eq!(unflushed_after(30).await, 30);
    assert_eq!(unflushed_after(10).await, 0);
    node.limit_replay(HashSet::new());
    assert_eq!(unflushed_after(40).await, 40);
}

#[tokio::test(start_paused = true)]
async fn files_and_expired_history_are_flushed_promptly() {
    let (home, store) = (tempfile::tempdir().unwrap(), BlobStore::open("memory:").unwrap());
    let (node, timeline, _) = start(home.path(), &store).await;
    for cause in [
        "a file",
        "a new compute",
        "the horizon",
        "a short retention period",
    ] {
        commit(&timeline);
        sleep(MINUTE).await;
        assert!(timeline.disk_consistent() < timeline.last_record());
        match cause {
            "a file" => timeline.compute_term(Term(1)).unwrap(),
            "a new compute" => {
                let request = v1::LeaseHistoryRequest {
                    shard: Some(convert::shard_ref(TENANT, shard())),
                    timeline: TIMELINE.0.to_vec().into(),
                    lsn: timeline.last_record().0,
                    holder: cause.to_owned(),
                    ..Default::default()
                };
                let service = PageService::new(node.clone());
                service.lease_history(Request::new(request)).await.unwrap();
            }
            "the horizon" => expire(&timeline, timeline.last_record()),
            _ => {
                let request = v1::FindHorizonRequest {
                    timeline: Some(convert::timeline_ref(TENANT, TIMELINE)),
                    window_seconds: Some(1),
                    now_unix_micros: i64::MAX,
                    ..Default::default()
                };
                let service = PageService::new(node.clone());
                service.find_horizon(Request::new(request)).await.unwrap();
            }
        }
        sleep(MINUTE / 2).await;
        assert_eq!(timeline.disk_consistent(), timeline.last_record(), "{cause}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_of_files_count_as_memory_until_they_expire() {
    let (home, store) = (tempfile::tempdir().unwrap(), BlobStore::open("memory:").unwrap());
    let (node, timeline, _) = start(home.path(), &store).await;
    for version in 0..4 {
        commit(&timeline);
        let content = vec![version; 1 << 20];
        timeline
            .put_file("model".to_owned(), Some(content.into()))
            .unwrap();
    }
    timeline.flush().await.unwrap();
    assert_eq!(node.memory_use().metadata_bytes >> 20, 4);
    expire(&timeline, timeline.last_record());
    wait_until("old versions to be freed", || {
        node.memory_use().metadata_bytes >> 20 == 1
    });
}

#[tokio::test(start_paused = true)]
async fn a_secondary_rarely_lists_an_idle_shard() {
    let (home, store) = (tempfile::tempdir().unwrap(), BlobStore::open("memory:").unwrap());
    let secondary = node(home.path(), &store);
    secondary.keep_secondaries_warm();
    secondary.set_secondaries(HashSet::from([(TENANT, shard())]));
    sleep(60 * MINUTE).await;
    let before = puts_and_lists(&store);
    sleep(60 * MINUTE).await;
    // Three are the node's listings of epochs.
    let requests = puts_and_lists(&store) - before;
    assert!((4..=6).contains(&requests), "{requests}");
}

#[tokio::test(start_paused = true)]
async fn a_timeline_is_swept_while_its_compaction_never_ends() {
    let (home, store) = (tempfile::tempdir().unwrap(), BlobStore::open("memory:").unwrap());
    let config = PageserverConfig {
        rewind_s: 0,
        ..config(home.path())
    };
    let metrics = Metrics::register(&mut Registry::default());
    let node = Node::new(
        config,
        Managers::default(),
        store.clone(),
        metrics,
        CancellationToken::new(),
    );
    node.turns.pause(true);
    let taken = import(&node, &lakebed_pgtest::Cluster::init().data_dir()).await;
    attach_to(&node, taken.cluster, Vec::new()).await;
    let timeline = node.timeline(TENANT, shard(), TIMELINE).unwrap();
    let place = Place::new(&store, TENANT, shard(), TIMELINE);
    // The second time, a compaction has been waiting for its turn all along.
    for _ in 0..2 {
        let oldest = place.list().await.unwrap()[0].0;
        for _ in 0..80 {
            commit(&timeline);
            timeline.flush().await.unwrap();
        }
        sleep(3 * MINUTE).await;
        assert!(place.list().await.unwrap()[0].0 > oldest);
    }
    assert_eq!(node.metrics.merges.get(), 0);
}
