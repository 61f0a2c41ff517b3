//! What nobody may read any more goes, and nothing else: before and after it, over takeovers, on branches and under leases.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lakebed_blobstore::BlobStore;
use lakebed_layer::{ImagePolicy, PlanPolicy};
use lakebed_pageserver::timeline::history::Kept;
use lakebed_pageserver::timeline::{Identity, Storage, Thresholds, Timeline, TimelineError};
use lakebed_pgtest::{Cluster, temp_dir};
use lakebed_types::{Lsn, PageKey, TimelineId};

use crate::timelines::records::{BLOCKS, Expected, Numbers, ingest, make};
use crate::timelines::toy::{REL, imported, imported_pages, managers, record, taken_over};

const BRANCH: TimelineId = TimelineId([3; 16]);
const ROUNDS: usize = 12;

fn storage(directory: &Path, store: &BlobStore, lease: Duration) -> Storage {
    Storage {
        directory: directory.to_owned(),
        store: store.clone(),
        thresholds: Thresholds {
            images: ImagePolicy {
                deltas: 6,
                bytes: 4096,
            },
            plan: PlanPolicy {
                level0: 3,
                layer_bytes: 60_000,
                ..PlanPolicy::default()
            },
            rewind_seconds: 0,
            lease,
            ..Thresholds::of_size(1 << 20)
        },
        managers: managers(),
        disk: Arc::default(),
    }
}

const LONG: Duration = Duration::from_secs(3600);

fn same(timeline: &Arc<Timeline>, expected: &Expected, lsns: &[Lsn]) {
    for lsn in lsns {
        for block in 0..BLOCKS {
            let key = PageKey::Rel { rel: REL, block };
            let (page, _) = timeline.page_and_cost(&key, *lsn).unwrap();
            assert!(page == expected.page(block, *lsn), "block {block} at {lsn}");
        }
    }
}

/// No page is read at any of these, in whatever way, and no branch or lease begins there.
async fn gone(timeline: &Arc<Timeline>, lsns: &[Lsn]) {
    let key = PageKey::Rel { rel: REL, block: 7 };
    let cache = lakebed_pageserver::page_cache::PageCache::new(1 << 20);
    for lsn in lsns {
        let refused = [
            timeline.page(&key, *lsn).map(drop),
            timeline.page_with(&cache, &key, *lsn).map(drop),
            timeline.explain(&key, *lsn).map(drop),
            timeline.control(*lsn).map(drop),
            timeline.lease(*lsn, "late").map(drop),
            timeline.add_branch(TimelineId([9; 16]), *lsn).await,
        ];
        for refused in refused {
            let kept = matches!(&refused, Err(TimelineError::NotKept { asked, .. }) if asked == lsn);
            assert!(kept, "{lsn}: {refused:?}");
        }
    }
}

fn allow(timeline: &Timeline, horizon: Lsn, branches: &[TimelineId]) {
    timeline.allow(Kept {
        horizon,
        branches: branches.iter().copied().collect(),
    });
}

async fn bytes_after_compaction(timeline: &Arc<Timeline>) -> u64 {
    timeline.compact().await.unwrap();
    timeline.sizes().layer_bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_not_read_any_more_goes_and_nothing_else() {
    let (cluster, local) = (Cluster::init(), temp_dir());
    let store = BlobStore::open("memory:").unwrap();
    let directory = |name: &str| local.path().join(name);
    let timeline = imported(&cluster.data_dir(), storage(&directory("a"), &store, LONG)).await;
    let (mut numbers, mut expected, mut lsns) = (Numbers(5), Expected::default(), Vec::new());
    for _ in 0..ROUNDS {
        let new = make(&mut numbers, timeline.last_record(), &mut expected);
        lsns.push(new[new.len() / 2].end);
        ingest(&timeline, &new);
        timeline.flush().await.unwrap();
        timeline.compact().await.unwrap();
    }
    same(&timeline, &expected, &lsns);
    let all = timeline.sizes().layer_bytes;

    // A branch and a compute, in what will be given up.
    timeline.lease(lsns[1], "compute").unwrap();
    timeline.add_branch(BRANCH, lsns[3]).await.unwrap();
    let identity = Identity {
        timeline: BRANCH,
        start: lsns[3],
        consistent: lsns[3],
        ..timeline.identity.clone()
    };
    let parent = Some((timeline.clone(), lsns[3]));
    let child = Timeline::create(identity, parent, storage(&directory("child"), &store, LONG));
    child.flush().await.unwrap();

    // Nothing goes while a branch is not there that the controllers know.
    allow(&timeline, lsns[7], &[BRANCH, TimelineId([4; 16])]);
    timeline.compact().await.unwrap();
    same(&timeline, &expected, &lsns);
    allow(&timeline, lsns[7], &[BRANCH]);
    let with_both = bytes_after_compaction(&timeline).await;
    assert!(with_both < all, "{with_both} of {all}");
    same(&timeline, &expected, &[lsns[1], lsns[3]]);
    same(&timeline, &expected, &lsns[7..]);
    same(&child, &expected, &lsns[3..4]);
    gone(&timeline, &[lsns[0], lsns[2], lsns[4], lsns[6]]).await;
    // What is kept may be branched from.
    timeline.add_branch(TimelineId([5; 16]), lsns[1]).await.unwrap();
    timeline.remove_branch(TimelineId([5; 16])).await.unwrap();

    // Another owner knows the lease, and gives up nothing before whoever holds it had time to renew it.
    let second = taken_over(&timeline, &store, storage(&directory("b"), &store, LONG)).await;
    allow(&second, lsns[9], &[BRANCH]);
    second.compact().await.unwrap();
    same(&second, &expected, &[lsns[1], lsns[3]]);
    same(&second, &expected, &lsns[7..]);
    gone(&second, &[lsns[2]]).await;
    second.lease(lsns[1], "compute").unwrap();
    // It has left when the time is over.
    let third = taken_over(&second, &store, storage(&directory("c"), &store, Duration::ZERO)).await;
    let before = third.sizes().layer_bytes;
    allow(&third, lsns[9], &[BRANCH]);
    let with_branch = bytes_after_compaction(&third).await;
    assert!(with_branch < before, "{with_branch} of {before}");
    same(&third, &expected, &lsns[3..4]);
    same(&third, &expected, &lsns[9..]);
    gone(&third, &[lsns[1], lsns[2], lsns[7]]).await;

    // A branch that goes frees what only it read, although the horizon does not move.
    third.remove_branch(BRANCH).await.unwrap();
    let alone = bytes_after_compaction(&third).await;
    assert!(alone < with_branch, "{alone} of {with_branch}");
    same(&third, &expected, &lsns[9..]);
    gone(&third, &[lsns[3]]).await;
    println!(
        "{all} bytes with all history, {with_both} with two LSNs of it, {with_branch} with one, {alone} with none"
    );
    // It never falls.
    allow(&third, lsns[0], &[]);
    third.compact().await.unwrap();
    gone(&third, &[lsns[1]]).await;

    // Nobody reads a branch any more from the moment on at which it is deleted.
    child.end().await;
    let key = PageKey::Rel { rel: REL, block: 7 };
    let refused = child.page(&key, lsns[3]);
    assert!(
        matches!(refused, Err(TimelineError::Deleted(BRANCH))),
        "{refused:?}"
    );
    let refused = child.flush().await.and(child.add_branch(BRANCH, lsns[3]).await);
    assert!(
        matches!(refused, Err(TimelineError::Deleted(BRANCH))),
        "{refused:?}"
    );
}

async fn branch_of(
    parent: &Arc<Timeline>,
    timeline: TimelineId,
    lsn: Lsn,
    storage: Storage,
) -> Arc<Timeline> {
    parent.add_branch(timeline, lsn).await.unwrap();
    let identity = Identity {
        timeline,
        start: lsn,
        consistent: lsn,
        ..parent.identity.clone()
    };
    let branch = Timeline::create(identity, Some((parent.clone(), lsn)), storage);
    branch.flush().await.unwrap();
    branch
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trim_removes_what_follows_the_last_branch_point_and_nothing_else() {
    let (cluster, local) = (Cluster::init(), temp_dir());
    // The last branch point is in history layers, below the horizon, or in level 0.
    for (last, horizon) in [(4, 2), (3, 8), (ROUNDS - 2, 0)] {
        let store = BlobStore::open("memory:").unwrap();
        let place = |name: &str| storage(&local.path().join(format!("{name}{last}")), &store, LONG);
        let parent = imported_pages(&cluster.data_dir(), place("a"), |key| *key == PageKey::Control).await;
        let (mut numbers, mut expected, mut lsns) = (Numbers(last as u64), Expected::default(), Vec::new());
        for round in 0..ROUNDS {
            let new = make(&mut numbers, parent.last_record(), &mut expected);
            lsns.push(new[new.len() / 2].end);
            ingest(&parent, &new);
            parent.flush().await.unwrap();
            if round < ROUNDS - 2 {
                parent.compact().await.unwrap();
            }
        }
        let early = branch_of(&parent, TimelineId([4; 16]), lsns[1], place("b")).await;
        let late = branch_of(&parent, BRANCH, lsns[last], place("c")).await;
        assert!(!parent.trim(lsns[1]).await.unwrap(), "a branch starts later");
        parent.lease(lsns[0], "compute").unwrap();
        assert!(!parent.trim(lsns[last]).await.unwrap(), "a compute runs");
        if horizon > 0 {
            allow(&parent, lsns[horizon], &[]);
            parent.compact().await.unwrap();
        }
        same(&parent, &expected, &lsns[horizon..]);
        parent.release(lsns[0], "compute");

        assert!(!parent.trim(lsns[last]).await.unwrap());
        parent.compact().await.unwrap();
        assert!(parent.trim(lsns[last]).await.unwrap());
        assert!(parent.lease(lsns[ROUNDS - 1], "late").is_err());
        let outdated = parent.page(&PageKey::Rel { rel: REL, block: 0 }, lsns[ROUNDS - 1]);
        assert!(matches!(outdated, Err(TimelineError::Deleted(_))));
        assert!(
            parent
                .add_branch(TimelineId([9; 16]), lsns[ROUNDS - 1])
                .await
                .is_err()
        );
        same(&early, &expected, &lsns[1..2]);
        same(&late, &expected, &lsns[last..=last]);
        let moved = taken_over(&parent, &store, place("d")).await;
        let outdated = moved.page(&PageKey::Rel { rel: REL, block: 0 }, lsns[ROUNDS - 1]);
        assert!(matches!(outdated, Err(TimelineError::Deleted(_))));
        moved.compact().await.unwrap();
        assert!(moved.trim(lsns[last]).await.unwrap());
        moved.control(moved.last_record()).expect("ingest can start");
        same(&moved, &expected, &lsns[horizon.min(last)..=last]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detaching_a_backup_shortens_the_reads_of_the_restored_branch() {
    let (cluster, local, store) = (Cluster::init(), temp_dir(), BlobStore::open("memory:").unwrap());
    let place = |number: u8| storage(&local.path().join(number.to_string()), &store, LONG);
    let mut branch = imported_pages(&cluster.data_dir(), place(0), |key| *key == PageKey::Control).await;
    for number in 10..28 {
        // Only the first timeline changes block 1.
        let blocks: &[(u32, &[u8])] = &[(0, b"a"), (2, b"b"), (1, b"c")];
        ingest(
            &branch,
            &[record(
                branch.last_record(),
                100,
                &blocks[..if number == 10 { 3 } else { 2 }],
                false,
            )],
        );
        branch.flush().await.unwrap();
        branch = branch_of(
            &branch,
            TimelineId([number; 16]),
            branch.last_record(),
            place(number),
        )
        .await;
    }
    let read = || {
        let (page, cost) = branch
            .page_and_cost(&PageKey::Rel { rel: REL, block: 1 }, branch.last_record())
            .unwrap();
        (page[100], cost.layers.layers)
    };
    assert_eq!(read(), (b'c', 18));
    let backup = branch.parent().unwrap().timeline.clone();
    backup.detach();
    backup.compact().await.unwrap();
    assert_eq!(read(), (b'c', 2));
}
