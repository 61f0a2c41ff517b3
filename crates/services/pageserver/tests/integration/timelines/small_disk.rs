//! Data that exceeds the disk's budget: what scans fetch, and what flushes and compactions keep on disk.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use lakebed_blobstore::BlobStore;
use lakebed_crypto::{Access, Keyring, TenantKey};
use lakebed_layer::ValueKind;
use lakebed_pageserver::layer_disk::{DiskPolicy, LayerDisk};
use lakebed_pageserver::manifest::Place;
use lakebed_pageserver::timeline::compaction::{Next, Slice};
use lakebed_pageserver::timeline::{Changes, Identity, Storage, Thresholds, Timeline};
use lakebed_pgtest::{Cluster, temp_dir};
use lakebed_types::{Lsn, PAGE_SIZE, PageKey, TenantId, TimelineId};
use prometheus_client::registry::Registry;

use crate::timelines::model::faulty::Faulty;
use crate::timelines::records::Numbers;
use crate::timelines::toy::{REL, imported_pages, managers, reopened};

const MIB: u64 = 1 << 20;

fn disk(directory: &Path, budget: u64) -> LayerDisk {
    LayerDisk::new(DiskPolicy {
        directory: directory.to_owned(),
        budget_bytes: Some(budget),
        reserve_bytes: 0,
        block_cache_bytes: 0,
    })
}

/// After a first compaction, level 0 is compacted only with itself.
fn storage(directory: PathBuf, store: &BlobStore, disk: &Arc<LayerDisk>, layer_bytes: u64) -> Storage {
    let mut thresholds = Thresholds::of_size(64 << 20);
    (
        thresholds.plan.layer_bytes,
        thresholds.plan.rewrite,
        thresholds.rewind_seconds,
    ) = (layer_bytes, 0, 0);
    Storage {
        directory,
        disk: disk.clone(),
        store: store.clone(),
        thresholds,
        managers: managers(),
    }
}

async fn create(storage: Storage) -> Arc<Timeline> {
    imported_pages(&Cluster::init().data_dir(), storage, |key| {
        *key == PageKey::Control
    })
    .await
}

/// A page that does not compress.
fn content(block: u32) -> Vec<u8> {
    let (mut numbers, mut page) = (Numbers(u64::from(block) + 1), vec![0; PAGE_SIZE]);
    for word in page.chunks_exact_mut(8) {
        // The low bits of the generator's state have short periods.
        let high = numbers.below(1 << 31);
        word.copy_from_slice(&(numbers.0 ^ high).to_le_bytes());
    }
    page
}

async fn write(timeline: &Arc<Timeline>, blocks: impl Iterator<Item = u32>) {
    let (lsn, mut changes) = (Lsn(timeline.last_record().0 + 64), Changes::default());
    for block in blocks {
        changes.value(PageKey::Rel { rel: REL, block }, lsn, ValueKind::Image, |out| {
            out.extend_from_slice(&content(block))
        });
    }
    timeline.publish(changes, lsn);
    timeline.flush().await.unwrap();
}

/// Writes the first `blocks` blocks as four layers that all overlap.
async fn write_layers(timeline: &Arc<Timeline>, blocks: u32) {
    for first in 0..4 {
        write(timeline, (first..blocks).step_by(4)).await;
    }
}

/// Retries as a compute does.
async fn read(timeline: &Timeline, blocks: impl Iterator<Item = u32>) {
    for block in blocks {
        let page = || timeline.page(&PageKey::Rel { rel: REL, block }, timeline.last_record());
        for attempt in 0.. {
            match timeline.obtaining(page).await {
                Ok(page) if page[..] == content(block) => break,
                Ok(_) => panic!("block {block} is wrong"),
                Err(error) => assert!(error.may_pass() && attempt < 100, "{error}"),
            }
        }
    }
}

fn requests(store: &BlobStore) -> u64 {
    let (mut registry, mut text) = (Registry::default(), String::new());
    store.metrics().register(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let counters = text
        .lines()
        .filter(|line| line.starts_with("blobstore_attempts_total"));
    counters
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_fetches_each_byte_once_in_long_ranges_and_a_point_read_little() {
    const BLOCKS: u32 = 3000;
    const BYTES: u64 = BLOCKS as u64 * PAGE_SIZE as u64;
    for access in [
        Access::Plain,
        Access::Encrypted {
            key: TenantKey::generate(),
            required: true,
        },
    ] {
        let (home, faulty, keyring) = (
            temp_dir(),
            Faulty::new(&Arc::default(), 1, None),
            Keyring::default(),
        );
        keyring.set(TenantId([1; 16]), Ok(access));
        let (store, disk) = (
            faulty.store(),
            Arc::new(disk(home.path(), 100 * MIB).with_keyring(keyring)),
        );
        let storage = |name: &str| storage(home.path().join(name), &store, &disk, 64 * MIB);
        let mut timeline = create(storage("writer")).await;
        write(&timeline, 0..BLOCKS).await;
        for shape in ["forward", "backward", "failing"] {
            timeline = reopened(&timeline, &store, storage(shape)).await;
            let before = store.metrics().read_bytes();
            let fetched = || store.metrics().read_bytes() - before;
            read(&timeline, [1500].into_iter()).await;
            assert!(fetched() < MIB, "{} bytes for a page", fetched());

            faulty.failing(if shape == "failing" { 400 } else { 0 });
            let block = |n| if shape == "backward" { BLOCKS - 1 - n } else { n };
            read(&timeline, (0..BLOCKS / 3).map(block)).await;
            let started = requests(&store);
            read(&timeline, (BLOCKS / 3..BLOCKS).map(block)).await;
            let per_gb = (requests(&store) - started) * 1_000_000_000 / (BYTES * 2 / 3);
            assert!(
                shape == "failing" || per_gb <= 300,
                "{shape}: {per_gb} requests a GB"
            );
            assert!(
                (BYTES..BYTES * 11 / 10).contains(&fetched()),
                "{shape}: {} bytes",
                fetched()
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_that_scans_its_parent_leaves_the_working_set_of_the_parent() {
    const LAYER: u32 = 300;
    let (home, store) = (temp_dir(), BlobStore::open("memory:").unwrap());
    let disk = Arc::new(disk(home.path(), 18 * MIB));
    let storage = |name: &str| storage(home.path().join(name), &store, &disk, 64 * MIB);
    let parent = create(storage("parent")).await;
    for layer in 0..14 {
        write(&parent, layer * LAYER..(layer + 1) * LAYER).await;
    }
    let start = parent.last_record();
    let identity = Identity {
        timeline: TimelineId([9; 16]),
        start,
        consistent: start,
        ..parent.identity
    };
    let child = Timeline::create(identity, Some((parent.clone(), start)), storage("child"));
    disk.make_room(18 * MIB);
    // More than a fair share, in an order that is no scan.
    let working_set = || (0..4 * LAYER).map(|n| n * 37 % (4 * LAYER));
    read(&parent, working_set()).await;
    for _ in 0..2 {
        disk.advance();
        read(&child, 0..14 * LAYER).await;
    }
    let before = requests(&store);
    read(&parent, working_set()).await;
    assert_eq!(requests(&store) - before, 0);
}

/// The blocks of the files in the subdirectories of `home`, including those that are open but have no name.
fn allocated(home: &Path) -> u64 {
    let entries = |directory: PathBuf| {
        fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let open = entries("/proc/self/fd".into())
        .filter(|fd| fs::read_link(fd).is_ok_and(|path| path.starts_with(home)));
    let files = entries(home.to_owned())
        .flat_map(entries)
        .chain(open)
        .filter_map(|path| fs::metadata(path).ok());
    let files: BTreeMap<u64, u64> = files.map(|file| (file.ino(), file.blocks() * 512)).collect();
    files.values().sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_that_flush_compact_and_scan_together_keep_the_budget() {
    const BLOCKS: u32 = 1200;
    const BUDGET: u64 = 16 * MIB;
    let home = temp_dir();
    let disk = Arc::new(disk(home.path(), BUDGET));
    let tenant = async |number: u32| {
        let store = BlobStore::open("memory:").unwrap();
        let timeline = create(storage(
            home.path().join(number.to_string()),
            &store,
            &disk,
            BUDGET / 8,
        ))
        .await;
        for _ in 0..2 {
            write_layers(&timeline, BLOCKS).await;
            assert!(timeline.compact().await.unwrap().pages >= u64::from(BLOCKS));
        }
        read(&timeline, 0..BLOCKS).await;
        (timeline, store)
    };
    let work = async {
        let tenants = join_all((0..3).map(tenant)).await;
        // Inputs that exceed the disk do not thrash. Their ends and index blocks are fetched early and may be fetched again,
        // which is a large part of such small layers.
        let (timeline, store) = &tenants[0];
        write_layers(timeline, BLOCKS).await;
        disk.make_room(BUDGET);
        let before = store.metrics().read_bytes();
        let needed = timeline.compact().await.unwrap().bytes_read;
        let fetched = store.metrics().read_bytes() - before;
        assert!(
            needed > BUDGET && fetched < needed * 2,
            "{fetched} bytes for {needed}"
        );
    };
    let watch = async {
        loop {
            // One pass is no snapshot: it can count an evicted file and the one that took its place.
            let bytes = allocated(home.path()).min(allocated(home.path()));
            assert!(bytes <= BUDGET * 5 / 4, "{bytes} bytes on disk");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = watch => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_uploads_are_listed_until_their_commit_and_deleted_without_one() {
    let (home, store) = (temp_dir(), BlobStore::open("memory:").unwrap());
    let disk = Arc::new(disk(home.path(), 0));
    let timeline = create(storage(home.path().join("0"), &store, &disk, 64 << 10)).await;
    write_layers(&timeline, 4).await;
    timeline.compact().await.unwrap();
    write_layers(&timeline, 40).await;
    let own = &timeline.identity;
    let place = Place::new(&store, own.tenant, own.shard, own.timeline);
    let unnamed_after_sweep = async || {
        write(&timeline, 0..0).await;
        timeline.sweep().await.unwrap();
        let manifest = place.latest(own.generation).await.unwrap().unwrap();
        let objects = store
            .list(&format!("{}/layers", place.directory()))
            .await
            .unwrap();
        let ids = objects
            .iter()
            .map(|path| path.rsplit('/').next().unwrap().parse().unwrap());
        let unnamed: Vec<_> = ids.filter(|id| manifest.map.get(*id).is_none()).collect();
        assert!(
            unnamed
                .iter()
                .all(|id| manifest.gone.iter().any(|gone| gone.layer == *id)),
            "scrub could delete one"
        );
        unnamed.len()
    };
    for commits in [false, true] {
        let Next::Merge(mut running) = timeline.plan_compaction().await.unwrap() else {
            panic!("no compaction is due")
        };
        assert!(running.is_of_level0());
        for uploaded in 0.. {
            assert!(disk.memory_use().transfer_bytes > 0);
            let slice = timeline.merge_for(running, Duration::MAX).await.unwrap();
            assert_eq!(unnamed_after_sweep().await, uploaded);
            disk.make_room(0);
            assert!(disk.used().bytes < 128 << 10, "{:?}", disk.used());
            running = match slice {
                Slice::Pause(running) if commits || uploaded < 2 => running,
                Slice::Done(_, finished) => {
                    timeline.commit_merge(finished).await.unwrap();
                    break;
                }
                _ => break,
            };
        }
        assert_eq!(unnamed_after_sweep().await, 0);
        assert_eq!(disk.memory_use().transfer_bytes, 0);
        read(&timeline, 0..40).await;
    }
}
