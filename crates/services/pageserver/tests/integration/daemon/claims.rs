//! A node opens timelines without claiming them, and still loses nothing that a former owner has stored.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use lakebed_blobstore::{BlobStore, Limits, paths};
use lakebed_pageserver::config::PageserverConfig;
use lakebed_pageserver::daemon::{Managers, status_json};
use lakebed_pageserver::manifest::{Cluster, Parent, Place};
use lakebed_pageserver::metrics::Metrics;
use lakebed_pageserver::node::{Attachment, Node, NodeError, TimelineSpec};
use lakebed_pageserver::timeline::{Changes, Identity, Timeline};
use lakebed_types::{Generation, Lsn, PgVersion, TimelineId};
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::daemon::deletion::spec;
use crate::daemon::node::{TENANT, config, shard};
use crate::timelines::model::faulty::Faulty;
use crate::timelines::records::Numbers;
use crate::timelines::takeover::storage;

pub const START: Lsn = Lsn(0x1000);
pub const HOURS: Duration = Duration::from_secs(4 * 3600);
const CLUSTER: Cluster = Cluster {
    system_identifier: 7,
    postgres_major: PgVersion::V15,
    wal_segment_bytes: 1 << 24,
    data_checksums: false,
};

pub fn id(number: u8) -> TimelineId {
    TimelineId([number; 16])
}

pub struct World {
    home: tempfile::TempDir,
    pub objects: Arc<InMemory>,
    pub timelines: Vec<TimelineSpec>,
    /// Its nodes close the timelines that are idle for a second, beyond this many.
    pub open_idle: Option<usize>,
    pub lease_s: u64,
}

impl World {
    /// The root is timeline 0, and timeline `n + 1` branches from `parents[n]`.
    pub async fn new(parents: &[u8]) -> World {
        let mut world = World {
            home: tempfile::tempdir().unwrap(),
            objects: Arc::default(),
            timelines: vec![spec(id(0), None, CLUSTER)],
            open_idle: None,
            lease_s: 900,
        };
        for (number, parent) in (1..).zip(parents) {
            let at = Parent {
                timeline: id(*parent),
                lsn: START,
            };
            world.timelines.push(spec(id(number), Some(at), CLUSTER));
        }
        world.store_root(id(0)).await;
        world
    }

    pub async fn store_root(&self, timeline: TimelineId) {
        let identity = Identity {
            tenant: TENANT,
            timeline,
            shard: shard(),
            generation: Generation(1),
            cluster: CLUSTER,
            start: START,
            consistent: START,
        };
        let root = Timeline::create(identity, None, storage(self.home.path(), &self.store()));
        root.flush().await.unwrap();
    }

    pub fn store(&self) -> BlobStore {
        BlobStore::over(self.objects.clone(), Limits::default())
    }

    pub fn node(&self, disk: u64, store: BlobStore) -> Arc<Node> {
        let directory = self.home.path().join(disk.to_string());
        std::fs::create_dir_all(&directory).unwrap();
        let config = PageserverConfig {
            rewind_s: 0,
            lease_s: self.lease_s,
            idle_s: if self.open_idle.is_some() { 1 } else { 30 },
            ..config(&directory)
        };
        let metrics = Metrics::register(&mut Registry::default());
        let node = Node::new(
            config,
            Managers::default(),
            store,
            metrics,
            CancellationToken::new(),
        );
        if let Some(limit) = self.open_idle {
            // It advances the clock by which unread layers are closed.
            node.keep_disk_within_bounds();
            node.close_idle_timelines(limit);
        }
        node
    }

    pub async fn attach(&self, node: &Arc<Node>, generation: u64) {
        let attachment = Attachment {
            tenant: TENANT,
            shard: shard(),
            generation: Generation(generation),
            timelines: self.timelines.clone(),
            retired: false,
        };
        node.attach(attachment).await.unwrap();
    }

    pub async fn owner(&self, disk: u64, generation: u64) -> Arc<Node> {
        let node = self.node(disk, self.store());
        self.attach(&node, generation).await;
        node
    }
}

pub fn requests(node: &Node) -> u64 {
    let (mut registry, mut text) = (Registry::default(), String::new());
    node.root_store().metrics().register(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let counters = text.lines().filter(|line| line.starts_with("blobstore_attempts"));
    counters
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

/// Ingests some WAL and a file, without a request that would claim the timeline. Returns the durable LSN.
pub async fn write(node: &Node, number: u8, file: &str) -> Option<Lsn> {
    let lookup = || node.timeline(TENANT, shard(), id(number));
    if let Err(NodeError::Opening(_)) = lookup() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let timeline = lookup().ok()?;
    timeline.publish(Changes::default(), Lsn(timeline.last_record().0 + 8));
    timeline.put_file(file.to_owned(), Some(Bytes::from("x"))).ok()?;
    timeline.flush().await.ok()?;
    Some(timeline.disk_consistent())
}

pub fn has(timeline: &Timeline, file: &str) -> bool {
    timeline.catalogue(|catalogue| catalogue.file(file, timeline.last_record()).is_some())
}

#[tokio::test(start_paused = true)]
async fn unused_branches_add_no_request_to_a_start() {
    let world = World::new(&[0; 20]).await;
    let first = world.owner(1, 1).await;
    write(&first, 1, "file").await.unwrap();
    first.stop().await;
    let start = async |disk, generation| {
        let node = world.owner(disk, generation).await;
        tokio::time::sleep(HOURS).await;
        assert_eq!(status_json(&node)["timelines"].as_array().unwrap().len(), 21);
        node.stop().await;
        requests(&node)
    };
    for generation in [1, 2, 3] {
        assert_eq!(start(1, generation).await, 1, "only the shard is listed");
    }
    let without_disk = start(2, 4).await;
    assert!(
        without_disk <= 10,
        "{without_disk} requests for two written timelines"
    );
    assert_eq!(start(2, 5).await, 1);
}

#[tokio::test]
async fn a_restarted_owner_serves_without_object_storage_unless_another_came_between() {
    let world = World::new(&[0]).await;
    world.owner(1, 1).await.stop().await;
    for (generation, is_served) in [(2, true), (3, true), (5, false)] {
        let faulty = Faulty::new(&world.objects, 1, None);
        let node = world.node(1, faulty.store());
        world.attach(&node, generation).await;
        faulty.faults.lock().unwrap().dead = true;
        assert_eq!(
            node.catalogue_of(TENANT, id(1)).await.is_ok(),
            is_served,
            "{generation}"
        );
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn ancestors_open_side_by_side() {
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    const DEPTH: u8 = 10;
    let world = World::new(&Vec::from_iter(0..DEPTH)).await;
    let first = world.owner(1, 1).await;
    for number in 0..=DEPTH {
        for file in ["a", "b"] {
            write(&first, number, file).await.unwrap();
        }
    }
    first.stop().await;
    let slow = ThrottleConfig {
        wait_get_per_call: ROUND_TRIP,
        wait_list_per_call: ROUND_TRIP,
        wait_put_per_call: ROUND_TRIP,
        ..ThrottleConfig::default()
    };
    let slow = Arc::new(ThrottledStore::new(world.objects.fork(), slow));
    let next = world.node(2, BlobStore::over(slow, Limits::default()));
    let began = tokio::time::Instant::now();
    let (_, found) = futures::join!(world.attach(&next, 2), next.find(TENANT, shard(), id(DEPTH)));
    assert!(has(&found.unwrap(), "b"));
    let in_sequence = began.elapsed().as_millis() / ROUND_TRIP.as_millis();
    assert!(in_sequence <= 12, "{in_sequence} requests in sequence");
}

#[tokio::test(start_paused = true)]
async fn an_unclaimed_timeline_expires_its_history() {
    let mut world = World::new(&[]).await;
    let first = world.owner(1, 1).await;
    let end = write(&first, 0, "file").await.unwrap();
    first.stop().await;
    world.timelines[0].kept.horizon = end;
    world.lease_s = 0;
    let _next = world.owner(1, 2).await;
    tokio::time::sleep(HOURS).await;
    let place = Place::new(&world.store(), TENANT, shard(), id(0));
    assert_eq!(place.latest(Generation(2)).await.unwrap().unwrap().horizon, end);
}

#[tokio::test(start_paused = true)]
async fn replaced_layers_of_an_idle_timeline_cost_only_one_start() {
    let world = World::new(&[]).await;
    let first = world.owner(1, 1).await;
    first.stop().await;
    for file in ["a", "b"] {
        write(&first, 0, file).await.unwrap();
    }
    let root = first.timeline(TENANT, shard(), id(0)).unwrap();
    root.merge_catalogue(root.layer_map().catalogue().to_vec())
        .await
        .unwrap();
    for (generation, removed) in [(2, 2), (3, 0)] {
        let node = world.owner(1, generation).await;
        tokio::time::sleep(HOURS).await;
        node.stop().await;
        assert_eq!(node.metrics.objects_removed.get(), removed);
        assert_eq!(requests(&node) == 1, removed == 0);
    }
}

#[tokio::test]
async fn a_split_or_a_recovery_fences_unused_branches() {
    let world = World::new(&[0]).await;
    let (first, second) = (world.owner(1, 1).await, world.owner(2, 2).await);
    second
        .retire_shard((TENANT, shard()), Generation(2))
        .await
        .unwrap();
    assert_eq!(write(&first, 1, "late").await, None);

    let old_site = world.owner(3, 3).await;
    world.owner(4, 1 << 32).await;
    assert_eq!(write(&old_site, 1, "late").await, None);
}

#[tokio::test]
async fn a_node_that_missed_a_purge_deletes_its_files() {
    let mut world = World::new(&[0]).await;
    let first = world.owner(1, 1).await;
    write(&first, 1, "file").await.unwrap();
    first.stop().await;
    let files = || {
        let directories = ["shards", "manifests"]
            .map(|name| first.config.data_dir.join(format!("{name}/{TENANT}-{}", shard())));
        let entries = directories
            .into_iter()
            .flat_map(|directory| directory.read_dir().unwrap().flatten());
        entries
            .filter(|entry| entry.file_name().to_string_lossy().contains(&id(1).to_string()))
            .count()
    };
    assert_eq!(files(), 2);
    let second = world.owner(2, 2).await;
    second
        .delete_timeline((TENANT, shard()), Generation(2), id(1))
        .await
        .unwrap();
    world.timelines.pop();
    world.owner(1, 3).await;
    assert_eq!(files(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_busy_timeline_deletes_replaced_layers_and_those_of_failed_commits() {
    // Many branches make the manifest large, and so its chains of differences long.
    let world = World::new(&[0; 60]).await;
    let node = world.owner(1, 1).await;
    let root = node.timeline(TENANT, shard(), id(0)).unwrap();
    node.stop().await;
    let (store, directory) = (world.store(), paths::timeline(TENANT, shard(), id(0)));
    let place = Place::new(&store, TENANT, shard(), id(0));
    for round in 0..4 {
        let (generation, sequence) = place.current(Generation(1)).await.unwrap().unwrap();
        let next = format!(
            "{directory}/manifests/{}",
            paths::manifest_name(generation, sequence + 1)
        );
        store.put(&next, Bytes::from("taken")).await.unwrap();
        assert_eq!(write(&node, 0, &format!("a{round}")).await, None);
        store.delete(&next).await.unwrap();
        write(&node, 0, &format!("b{round}")).await.unwrap();
        root.merge_catalogue(root.layer_map().catalogue().to_vec())
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_secs(60)).await;
        write(&node, 0, &format!("c{round}")).await.unwrap();
        root.sweep().await.unwrap();
        let stored = store.list(&format!("{directory}/layers")).await.unwrap();
        assert_eq!(stored.len(), root.sizes().layers, "round {round}");
    }
}

/// Former owners keep writing, compacting and deleting beside the newest, over a store that fails now and then. With
/// some seeds, all of them close their idle timelines.
#[tokio::test(start_paused = true)]
async fn the_newest_owner_serves_whatever_any_owner_has_acknowledged() {
    let mut by_former_owners = 0;
    for seed in 1..=10 {
        let (mut world, mut numbers) = (World::new(&[0, 1, 0]).await, Numbers(seed));
        world.open_idle = (seed > 5).then_some(0);
        let (mut owners, mut acknowledged) = (Vec::<(u64, Arc<Node>, Faulty)>::new(), Vec::new());
        for generation in 1..=8 {
            let disk = numbers.below(3);
            let mut process = owners
                .iter()
                .position(|owner| owner.0 == disk)
                .map(|at| owners.remove(at));
            if let Some((_, node, faulty)) = process.take_if(|_| numbers.below(3) > 0) {
                faulty.faults.lock().unwrap().dead = true;
                node.stop().await;
            }
            let (_, newest, faulty) = process.unwrap_or_else(|| {
                let faulty = Faulty::new(&world.objects, seed * 100 + generation, None);
                (disk, world.node(disk, faulty.store()), faulty)
            });
            faulty.failing(0);
            world.attach(&newest, generation).await;
            owners.push((disk, newest.clone(), faulty.clone()));
            for step in 0..4 {
                faulty.failing(50);
                let number = numbers.below(4) as u8;
                let writers = owners.iter().filter(|_| numbers.below(2) == 0);
                let writes = writers.map(async |(disk, node, _)| {
                    let file = format!("{generation}-{step}-{disk}");
                    let lsn = write(node, number, &file).await?;
                    if let Ok(timeline) = node.timeline(TENANT, shard(), id(number)) {
                        let _ = timeline
                            .merge_catalogue(timeline.layer_map().catalogue().to_vec())
                            .await;
                        let _ = timeline.sweep().await;
                    }
                    Some((*disk, lsn, file))
                });
                for (writer, lsn, file) in join_all(writes).await.into_iter().flatten() {
                    by_former_owners += usize::from(writer != disk);
                    acknowledged.push((number, lsn, file));
                }
                faulty.failing(0);
                // Time for the retry of a failed reopening.
                tokio::time::sleep(Duration::from_secs(15)).await;
                let is_last = (generation, step) == (8, 3);
                for read in (0..4).filter(|_| is_last || numbers.below(8) == 0) {
                    let found = newest.find(TENANT, shard(), id(read)).await;
                    let timeline = found.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                    for (_, lsn, file) in acknowledged.iter().filter(|write| write.0 == read) {
                        assert!(
                            timeline.disk_consistent() >= *lsn && has(&timeline, file),
                            "seed {seed}: {file}"
                        );
                    }
                }
            }
        }
        join_all(owners.iter().map(|owner| owner.1.stop())).await;
    }
    assert!(by_former_owners > 5, "{by_former_owners}");
}

#[tokio::test(start_paused = true)]
async fn archived_wal_is_held_until_a_claim_confirms_the_manifest() {
    let world = World::new(&[]).await;
    let place = Place::new(&world.store(), TENANT, shard(), id(0));
    let confirmed = place.latest(Generation(1)).await.unwrap().unwrap();
    let mut unconfirmed = confirmed.clone();
    unconfirmed.disk_consistent = Lsn(1 << 30);
    place.write((Generation(1), 2), &unconfirmed).await.unwrap();
    let node = world.owner(1, 2).await;
    let progress = || {
        let timeline = node.timeline(TENANT, shard(), id(0)).unwrap();
        (
            timeline.disk_consistent(),
            lakebed_pageserver::replication_slots::oldest_wal(&timeline),
        )
    };
    assert_eq!(progress(), (Lsn(1 << 30), START));
    // The former owner got no response to that write.
    place.write((Generation(1), 3), &confirmed).await.unwrap();
    tokio::time::sleep(HOURS).await;
    assert_eq!(progress(), (START, Lsn::INVALID));
}

#[tokio::test]
async fn a_former_owner_cannot_undo_a_detach_that_was_reported() {
    let world = World::new(&[0]).await;
    world.owner(1, 1).await.stop().await;
    let place = Place::new(&world.store(), TENANT, shard(), id(1));
    let attached = place.latest(Generation(1)).await.unwrap().unwrap();
    let mut detached = attached.clone();
    detached.parent = None;
    place.write((Generation(1), 2), &detached).await.unwrap();
    let node = world.owner(2, 2).await;
    assert!(
        node.detach_timeline((TENANT, shard()), Generation(2), id(1))
            .unwrap()
            .done
    );
    // The former owner got no response to its last write.
    place.write((Generation(1), 3), &attached).await.unwrap();
    assert_eq!(place.latest(Generation(2)).await.unwrap().unwrap().parent, None);
}
