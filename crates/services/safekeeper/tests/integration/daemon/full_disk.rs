//! A full disk, a real one: appends are refused and say why, and go on by themselves when there is room.
//!
//! Each safekeeper's directory is a file system of its own.

use std::fs;
use std::path::Path;

use lakebed_pgtest::SmallDisk;
use lakebed_quorum::history::TermHistory;
use lakebed_safekeeper::control_file::{self, ControlFile};
use lakebed_safekeeper::wal_store::{WalStore, WalStoreError};
use lakebed_types::{Lsn, Term};

use crate::daemon::backup::config;
use crate::daemon::driver::Driver;
use crate::daemon::feeding::Feed;
use crate::daemon::node::{Nodes, eventually};
use crate::daemon::sample::{SEGMENT, sample};
use crate::daemon::stream::durable;

/// Room for all WAL of a test.
const ENOUGH: u64 = 96 << 20;
/// What ext4 takes of a small disk for itself, about.
const OF_EXT4: u64 = 7 << 20;
/// So much of the WAL of a test finds no room: little enough that the third segment is reached, and the first may go.
const LACKING: u64 = 4 << 20;

async fn start(bytes: u64) -> (Nodes, Vec<SmallDisk>) {
    let mut disks = Vec::new();
    let nodes = Nodes::start_at(3, config(0, 3600), &mut |directory: &Path| {
        disks.push(SmallDisk::ext4(directory, bytes));
    })
    .await;
    (nodes, disks)
}

async fn is_full(nodes: &Nodes, id: u64) -> bool {
    let status = nodes.status_json(id);
    let reason = status["timelines"][0]["full_reason"].as_str();
    assert_eq!(nodes.status(id).await.stopped_reason, "");
    reason.is_some_and(|reason| reason.contains("the disk is full"))
}

async fn same_on_all(nodes: &Nodes, end: Lsn, term: u64) {
    for id in 1..=3 {
        nodes.flushed(id, end).await;
        let wal = nodes.read(id, sample().start, end, term).await.unwrap();
        assert!(
            wal == sample().bytes(sample().start, end),
            "safekeeper {id} has other bytes"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_full_disk_is_not_noticed_and_takes_wal_again_when_there_is_room() {
    let (nodes, disks) = start(ENOUGH).await;
    let (some, end) = (sample().at_percent(5), sample().end());
    let driver = Driver::start(&nodes.addresses, 3, 0);
    driver.commit(some).await;
    nodes.flushed(1, some).await;
    disks[0].fill();
    driver.commit(end).await;
    eventually("the full disk to be told of", async || is_full(&nodes, 1).await).await;
    let flushed = nodes.status(1).await.flush_lsn;
    assert!(
        flushed >= some.0 && flushed < end.0,
        "flushed to {}",
        Lsn(flushed)
    );
    // What is there is served.
    let wal = nodes.read(1, sample().start, some, 1).await.unwrap();
    assert!(wal == sample().bytes(sample().start, some));
    disks[0].make_room();
    same_on_all(&nodes, end, 1).await;
    assert!(!is_full(&nodes, 1).await);
}

/// The flush position is that of an append's end at most: what was promised before is kept, and nothing more is said.
#[tokio::test(flavor = "multi_thread")]
async fn with_all_disks_full_commits_wait_and_go_on_and_nothing_is_lost() {
    let (mut nodes, disks) = start(ENOUGH).await;
    let (some, end) = (sample().at_percent(5), sample().end());
    let driver = Driver::start(&nodes.addresses, 3, 0);
    driver.commit(some).await;
    nodes.flushed(2, some).await;
    for disk in &disks {
        disk.fill();
    }
    driver.write(end);
    for id in 1..=3 {
        eventually("the full disk to be told of", async || is_full(&nodes, id).await).await;
    }
    let waiting = driver.until("any", |_| true).await.commit;
    assert!(waiting < end, "{waiting} was committed without room");
    // A restart finds the same, and needs no room.
    nodes.down(2).await;
    nodes.up(2).await;
    assert!(nodes.status(2).await.flush_lsn >= some.0);
    for disk in &disks {
        disk.make_room();
    }
    driver
        .until("commit of all", |progress| progress.commit >= end)
        .await;
    same_on_all(&nodes, end, 1).await;
    let segments = fs::read_dir(nodes.timeline_dir(1)).unwrap().flatten();
    for entry in segments.filter(|entry| entry.file_name().len() == 24) {
        assert_eq!(entry.metadata().unwrap().len(), u64::from(SEGMENT), "{entry:?}");
    }
}

/// A pageserver, or object storage, was away until all disks were full. Nobody makes room but the safekeepers.
#[tokio::test(flavor = "multi_thread")]
async fn full_disks_let_go_of_wal_that_is_safe_elsewhere_and_commits_go_on() {
    let (from, end) = (sample().start, sample().end());
    let (nodes, _disks) = start(end.0 - from.0 + OF_EXT4 - LACKING).await;
    let first = Driver::start(&nodes.addresses, 3, 0);
    first.write(end);
    for id in 1..=3 {
        eventually("the full disk to be told of", async || is_full(&nodes, id).await).await;
    }
    let mut commit = first.until("any", |_| true).await.commit;
    assert!(commit < end, "{commit} was committed without room");
    // A compute that starts now wins its term all the same.
    drop(first);
    let second = Driver::start(&nodes.addresses, 3, 1);
    let (term, _) = second.won().await;
    second.write(end);
    let feeds = [
        Feed::start_at(&nodes, 1, 0, 1, from).await,
        Feed::start_at(&nodes, 2, 1, 1, from).await,
    ];
    loop {
        for (shard, feed) in (0..).zip(&feeds) {
            feed.report(shard, commit).await;
        }
        if commit >= end {
            break;
        }
        let more = second.until("commits to go on", |progress| progress.commit > commit);
        commit = more.await.commit;
    }
    same_on_all(&nodes, end, term.0).await;
    for id in 1..=3 {
        assert!(nodes.status(id).await.truncate_lsn > from.0);
    }
}

/// What lets WAL go, and what is promised to a compute, is written there.
#[test]
fn a_control_file_needs_no_room_of_a_full_disk() {
    let home = lakebed_pgtest::temp_dir();
    let directory = home.path().join("timeline");
    let disk = SmallDisk::ext4(&directory, 16 << 20);
    let mut state = durable(&[1]);
    ControlFile::create(&directory, &state).unwrap();
    let mut control = ControlFile::open(&directory).unwrap();
    for _ in 0..2 {
        control.store(&state).unwrap();
    }
    disk.fill();
    let mut history = state.term_history.entries().to_vec();
    // So many that it needs another block.
    for term in 1..=300 {
        state.term = Term(term);
        history.push((state.term, state.commit));
        state.term_history = TermHistory::new(history.clone()).unwrap();
        control.store(&state).unwrap();
    }
    assert_eq!(control_file::load(&directory).unwrap(), state);
}

#[test]
fn a_look_for_room_leaves_what_there_is_to_others() {
    let home = lakebed_pgtest::temp_dir();
    let directory = home.path().join("timeline");
    let disk = SmallDisk::ext4(&directory, 16 << 20);
    let start = sample().start;
    let mut store = WalStore::new(&directory, SEGMENT.into(), start, Vec::new());
    store
        .append(start, &sample().bytes(start, sample().at_percent(1)))
        .unwrap();
    let end = store.flush().unwrap();
    let (others, some) = (directory.join("others"), vec![1; 600 << 10]);
    fs::write(&others, &some).unwrap();
    disk.fill();
    fs::remove_file(&others).unwrap();
    let mut store = WalStore::new(&directory, SEGMENT.into(), start, Vec::new())
        .open(end)
        .unwrap();
    for _ in 0..3 {
        let looked = store.make_room();
        assert!(matches!(looked, Err(WalStoreError::Full { .. })), "{looked:?}");
        fs::write(&others, &some).unwrap();
        fs::remove_file(&others).unwrap();
    }
    disk.make_room();
    store.make_room().unwrap();
    store
        .append(end, &sample().bytes(end, sample().at_percent(2)))
        .unwrap();
}
