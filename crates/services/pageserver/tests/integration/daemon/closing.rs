//! A node closes idle timelines, and nothing but its memory shows that.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lakebed_blobstore::{BlobStore, Limits, paths};
use lakebed_layer::ValueKind;
use lakebed_pageserver::catalogue::Entry;
use lakebed_pageserver::daemon::{layers_json, status_json};
use lakebed_pageserver::manifest::{Parent, Place};
use lakebed_pageserver::node::{Node, NodeError};
use lakebed_pageserver::service::PageService;
use lakebed_pageserver::timeline::{Changes, Timeline};
use lakebed_proto::v1::pageserver_server::Pageserver;
use lakebed_proto::{convert, v1};
use lakebed_types::{Generation, Lsn, PageKey, TimelineId};
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use serde_json::Value;
use tonic::Request;

use crate::daemon::claims::{HOURS, START, World, has, id, requests, write};
use crate::daemon::deletion::spec;
use crate::daemon::node::{TENANT, shard};
use crate::timelines::records::Numbers;
use crate::timelines::toy::REL;

/// Long enough to close a few levels of branches, and shorter than a lease.
const A_WHILE: Duration = Duration::from_secs(60);

async fn closing_all(parents: &[u8]) -> World {
    let mut world = World::new(parents).await;
    world.open_idle = Some(0);
    // Horizons wait for this, on a clock that the tests cannot advance.
    world.lease_s = 0;
    world
}

/// The timelines that are open after a while.
async fn open(node: &Node) -> Vec<u8> {
    tokio::time::sleep(A_WHILE).await;
    let mut open = Vec::from_iter(node.timelines().iter().map(|it| it.identity.timeline.0[0]));
    open.sort_unstable();
    open
}

async fn find(node: &Node, number: u8) -> Arc<Timeline> {
    node.find(TENANT, shard(), id(number)).await.unwrap()
}

/// A node with an empty disk, and a copy of the store.
fn with_slow_reads(world: &World, wait_get_per_call: Duration) -> Arc<Node> {
    let slow = ThrottleConfig {
        wait_get_per_call,
        ..ThrottleConfig::default()
    };
    let slow = Arc::new(ThrottledStore::new(world.objects.fork(), slow));
    world.node(2, BlobStore::over(slow, Limits::default()))
}

async fn stored(world: &World, number: u8) -> lakebed_pageserver::manifest::Manifest {
    let place = Place::new(&world.store(), TENANT, shard(), id(number));
    place.latest(Generation(9)).await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn only_unused_timelines_close_and_they_open_without_a_request() {
    let mut world = World::new(&[0, 1, 0, 0, 0, 0]).await;
    world.open_idle = Some(1);
    let node = world.owner(1, 1).await;
    for number in [0, 1, 2] {
        write(&node, number, &format!("of-{number}")).await.unwrap();
    }
    open(&node).await;
    let held = find(&node, 3).await;
    find(&node, 4).await.lease(START, "a compute").unwrap();
    open(&node).await;
    find(&node, 6).await;
    assert_eq!(open(&node).await, [0, 3, 4, 6]);
    assert_eq!(node.load().0, 7);

    let (before, on_disk) = (requests(&node), node.disk.used());
    let deepest = find(&node, 2).await;
    assert!(has(&deepest, "of-2") && has(&deepest.parent().unwrap().timeline, "of-1"));
    drop(deepest);
    assert_eq!(open(&node).await, [0, 1, 2, 3, 4], "the last one used stays");
    assert_eq!((requests(&node), node.disk.used().bytes), (before, on_disk.bytes));

    // The attempts to close it have left its tasks running.
    held.put_file("late".to_owned(), Some(Bytes::new())).unwrap();
    tokio::time::sleep(A_WHILE).await;
    assert_eq!(held.sizes().layers, 1);
}

#[tokio::test(start_paused = true)]
async fn a_timeline_that_is_closed_between_writes_keeps_them_all() {
    let world = closing_all(&[0; 40]).await;
    let node = world.owner(1, 1).await;
    let files = Vec::from_iter((0..12).map(|round| format!("round-{round}")));
    for file in &files {
        // The root's many branches make its manifests differences.
        for number in [0, 1] {
            write(&node, number, file).await.unwrap();
        }
        assert_eq!(open(&node).await, [0; 0]);
        if file.ends_with('5') {
            let root = find(&node, 0).await;
            root.merge_catalogue(root.layer_map().catalogue().to_vec())
                .await
                .unwrap();
        }
    }
    // These two wait for the flush task.
    find(&node, 2)
        .await
        .put_file("unflushed".to_owned(), Some(Bytes::new()))
        .unwrap();
    find(&node, 3).await.publish(Changes::default(), Lsn(START.0 + 8));
    assert_eq!(open(&node).await, [0; 0]);
    assert!(has(&*find(&node, 2).await, "unflushed"));
    assert_eq!(stored(&world, 3).await.disk_consistent, Lsn(START.0 + 8));
    for number in [0, 1] {
        let layers = format!("{}/layers", paths::timeline(TENANT, shard(), id(number)));
        let objects = world.store().list(&layers).await.unwrap().len();
        assert_eq!(objects, stored(&world, number).await.map.layers().count());
    }
    assert!(node.metrics.objects_removed.get() > 0);
    node.stop().await;
    let next = world.owner(2, 2).await;
    for number in [0, 1] {
        let timeline = find(&next, number).await;
        assert!(files.iter().all(|file| has(&timeline, file)));
    }
}

#[tokio::test(start_paused = true)]
async fn closed_timelines_get_branches_and_horizons_and_are_deleted() {
    let mut world = closing_all(&[0]).await;
    let (node, key) = (world.owner(1, 1).await, (TENANT, shard()));
    let end = write(&node, 1, "file").await.unwrap();
    assert_eq!(open(&node).await, [0; 0]);

    let at = Parent {
        timeline: id(1),
        lsn: end,
    };
    world
        .timelines
        .push(spec(id(2), Some(at), world.timelines[0].cluster));
    world.attach(&node, 1).await;
    assert!(has(&*find(&node, 2).await, "file"));
    assert_eq!(open(&node).await, [0; 0]);

    world.timelines[1].kept.horizon = end;
    world.attach(&node, 1).await;
    assert_eq!(open(&node).await, [0; 0]);
    assert_eq!(stored(&world, 1).await.horizon, end);

    let refused = node.delete_timeline(key, Generation(1), id(1)).await;
    assert!(matches!(refused, Err(NodeError::HasBranch { child, .. }) if child == id(2)));
    node.delete_timeline(key, Generation(1), id(2)).await.unwrap();
    assert!(stored(&world, 1).await.branches.is_empty());
    let gone = node.find(TENANT, shard(), id(2)).await;
    assert!(matches!(gone, Err(NodeError::NoTimeline(_))));
    assert_eq!(open(&node).await, [0; 0]);

    // Without a controller, a restart finds them in the local list.
    node.stop().await;
    let next = world.node(1, world.store());
    next.resume(Duration::ZERO);
    assert!(has(&*find(&next, 1).await, "file"));
    assert_eq!(open(&next).await, [0; 0]);
    next.release_shard(key, Generation(1)).await.unwrap();
    open(&next).await;
    assert_eq!((next.disk.used().bytes, next.metrics.layer_bytes.get()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_split_fences_closed_timelines_and_they_refuse_files() {
    let world = closing_all(&[0]).await;
    let (first, second) = (world.owner(1, 1).await, world.owner(2, 2).await);
    assert_eq!(open(&second).await, [0; 0]);
    second
        .retire_shard((TENANT, shard()), Generation(2))
        .await
        .unwrap();
    assert_eq!(open(&second).await, [0; 0]);
    assert_eq!(write(&first, 1, "late").await, None);
    assert!(
        find(&second, 1)
            .await
            .put_file("late".to_owned(), Some(Bytes::new()))
            .is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn a_closed_timeline_follows_a_former_owner_that_has_replaced_its_layers() {
    let world = closing_all(&[0]).await;
    let first = world.owner(1, 1).await;
    write(&first, 0, "a").await.unwrap();
    let second = world.owner(2, 2).await;
    let layers = second.timeline(TENANT, shard(), id(0)).unwrap().handles();
    assert_eq!(open(&second).await, [0; 0]);
    assert!(layers.iter().all(|layer| layer.evict()));

    write(&first, 0, "b").await.unwrap();
    let root = find(&first, 0).await;
    root.merge_catalogue(root.layer_map().catalogue().to_vec())
        .await
        .unwrap();
    // As its sweep would.
    let directory = paths::timeline(TENANT, shard(), id(0));
    let replaced = format!("{directory}/layers/{}", layers[0].desc.id);
    world.store().delete(&replaced).await.unwrap();
    let first_try = second.find(TENANT, shard(), id(1)).await;
    assert!(matches!(first_try, Ok(_) | Err(NodeError::Opening(_))));
    tokio::time::sleep(A_WHILE).await;
    let child = find(&second, 1).await;
    assert!(has(&child.parent().unwrap().timeline, "b"));
}

#[tokio::test(start_paused = true)]
async fn a_closed_timeline_is_claimed_when_it_has_held_archived_wal_long_enough() {
    let world = closing_all(&[]).await;
    let place = Place::new(&world.store(), TENANT, shard(), id(0));
    let mut long = stored(&world, 0).await;
    long.disk_consistent = Lsn(1 << 30);
    place.write((Generation(1), 2), &long).await.unwrap();
    let node = world.owner(1, 2).await;
    let owner = async || place.current(Generation(2)).await.unwrap().unwrap().0;
    assert_eq!((open(&node).await, owner().await), (vec![], Generation(1)));
    tokio::time::sleep(HOURS).await;
    assert_eq!((open(&node).await, owner().await), (vec![], Generation(2)));
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_before_the_closing_leaves_the_layer_numbers_of_a_restart_unused() {
    let world = closing_all(&[0]).await;
    let node = world.owner(1, 1).await;
    assert_eq!(open(&node).await, [0; 0]);
    let place = Place::new(&world.store(), TENANT, shard(), id(0));
    let (generation, sequence) = place.current(Generation(1)).await.unwrap().unwrap();
    let directory = paths::timeline(TENANT, shard(), id(0));
    let next = format!(
        "{directory}/manifests/{}",
        paths::manifest_name(generation, sequence + 1)
    );
    world.store().put(&next, Bytes::from("taken")).await.unwrap();
    assert!(find(&node, 0).await.add_branch(id(9), START).await.is_err());
    world.store().delete(&next).await.unwrap();
    assert_eq!(open(&node).await, [0; 0]);
    write(&node, 0, "file").await.unwrap();
    let number = stored(&world, 0).await.map.catalogue()[0].number;
    assert!(number < (sequence + 1) << 24, "{number:x}");
}

#[tokio::test(start_paused = true)]
async fn a_new_owner_warms_a_timeline_up_before_it_closes_it() {
    let world = closing_all(&[]).await;
    let first = world.owner(1, 1).await;
    let root = find(&first, 0).await;
    let (mut changes, end) = (Changes::default(), Lsn(START.0 + 8));
    changes.value(
        PageKey::Rel { rel: REL, block: 0 },
        end,
        ValueKind::Image,
        |out| out.extend([7; 8192]),
    );
    root.publish(changes, end);
    root.flush().await.unwrap();
    first.stop().await;
    let next = with_slow_reads(&world, Duration::from_secs(3));
    world.attach(&next, 2).await;
    assert_eq!(open(&next).await, [0; 0]);
    assert_eq!(next.disk.metrics.warmed.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_start_or_a_change_of_all_timelines_opens_few_at_a_time() {
    let mut world = closing_all(&[]).await;
    for number in 0..800_u128 {
        let branch = TimelineId((number + 1).to_le_bytes());
        world
            .timelines
            .push(spec(branch, None, world.timelines[0].cluster));
        world.store_root(branch).await;
    }
    // The paused clock starts the timelines' tasks only when the attach waits for something.
    let node = with_slow_reads(&world, Duration::from_millis(10));
    world.attach(&node, 1).await;
    assert!(node.timelines().len() <= 512);
    assert!(open(&node).await.is_empty());
    world
        .timelines
        .iter_mut()
        .for_each(|spec| spec.images.deltas = Some(5));
    world.attach(&node, 1).await;
    for _ in 0..40 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(node.timelines().len() <= 512);
    }
    let status = status_json(&node);
    assert!(
        status["timelines"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["image_deltas"] == 5)
    );
}

/// What the controllers and an operator learn of a whole shard.
async fn reports(node: &Arc<Node>) -> (Vec<Value>, Vec<v1::TimelineFigures>, Vec<v1::TimelineSize>, u64) {
    let (service, shard) = (
        PageService::new(node.clone()),
        Some(convert::shard_ref(TENANT, shard())),
    );
    let mut status = status_json(node)["timelines"].as_array().unwrap().clone();
    for timeline in &mut status {
        for of_memory in ["closed", "dormant", "catalogue_versions", "metadata_bytes"] {
            timeline[of_memory].take();
        }
    }
    status.extend(layers_json(node)["timelines"].as_array().unwrap().clone());
    status.sort_by_key(|timeline| timeline["timeline"].to_string());
    let inspect = v1::InspectShardRequest {
        shard: shard.clone(),
        ..Default::default()
    };
    let mut figures = service
        .inspect_shard(Request::new(inspect))
        .await
        .unwrap()
        .into_inner()
        .timelines;
    figures.sort_by_key(|it| it.timeline.clone());
    let sizes = service
        .get_sizes(Request::new(v1::GetSizesRequest { shard }))
        .await;
    let mut sizes = sizes.unwrap().into_inner().timelines;
    sizes.sort_by_key(|it| it.timeline.clone());
    (status, figures, sizes, node.layer_bytes()[&TENANT])
}

#[tokio::test(start_paused = true)]
async fn closed_timelines_are_reported_as_before_and_stay_closed() {
    let world = closing_all(&[0, 0]).await;
    let node = world.owner(1, 1).await;
    write(&node, 1, "file").await.unwrap();
    let held = node.timelines();
    assert_eq!(open(&node).await, [0, 1, 2]);
    let before = reports(&node).await;
    drop(held);
    assert_eq!(open(&node).await, [0; 0]);
    assert_eq!(reports(&node).await, before);
    assert!(node.timelines().is_empty() && before.0.len() == 6 && before.3 > 0);
    assert_eq!(
        (
            node.metrics.catalogue_versions.get(),
            node.memory_use().metadata_bytes
        ),
        (0, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn a_closed_timeline_finds_the_same_horizon_and_opens_only_if_its_history_expires() {
    const SECOND: i64 = 1_000_000;
    let mut world = closing_all(&[]).await;
    let node = world.owner(1, 1).await;
    let service = PageService::new(node.clone());
    let (mut numbers, mut stayed_closed, mut opened) = (Numbers(7), 0, 0);
    for round in 0..60 {
        if round % 4 == 2 {
            let root = find(&node, 0).await;
            let (mut changes, end) = (Changes::default(), Lsn(root.last_record().0 + 32));
            let time = (40 + numbers.below(30) as i64) * SECOND;
            changes.entries.push((end, Entry::Time(time)));
            root.publish(changes, end);
            root.flush().await.unwrap();
        }
        let request = v1::FindHorizonRequest {
            timeline: Some(convert::timeline_ref(TENANT, id(0))),
            now_unix_micros: 100 * SECOND,
            window_seconds: Some(numbers.below(100)).filter(|_| numbers.below(4) > 0),
            window_bytes: Some(numbers.below(100)).filter(|_| round >= 30),
        };
        let ask = async || {
            service
                .find_horizon(Request::new(request.clone()))
                .await
                .unwrap()
                .into_inner()
        };
        assert_eq!(open(&node).await, [0; 0]);
        let closed = ask().await;
        match node.timelines().is_empty() {
            true => stayed_closed += 1,
            false => opened += 1,
        }
        find(&node, 0).await;
        let (found, known) = (ask().await, &mut world.timelines[0].kept.horizon);
        // The controllers ignore a lower horizon than they have.
        match found.lsn < known.0 {
            true => assert!(closed.lsn <= known.0, "{request:?}"),
            false => assert_eq!(closed, found, "{request:?}"),
        }
        *known = Lsn(found.lsn).max(*known);
        world.attach(&node, 1).await;
        assert_eq!(open(&node).await, [0; 0]);
        ask().await;
        // By bytes, the horizon may be at a commit whose time is out of order.
        assert!(node.timelines().is_empty() || round >= 30, "{request:?}");
    }
    assert!(stayed_closed > 20 && opened > 5, "{stayed_closed}, {opened}");
}
