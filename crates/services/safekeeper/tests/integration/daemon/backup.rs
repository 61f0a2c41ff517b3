//! WAL in object storage: how it gets there, what may then go, and a timeline from nothing else.

use bytes::Bytes;
use lakebed_proto::{convert, v1};
use lakebed_quorum::acceptor::Durable;
use lakebed_safekeeper::backup::archive::{Archive, Reader};
use lakebed_safekeeper::backup::objects::{WalObject, covered};
use lakebed_safekeeper::backup::restore::restore;
use lakebed_safekeeper::{control_file, timeline};
use lakebed_types::{Lsn, TimelineId};
use tempfile::TempDir;

use crate::daemon::driver::Driver;
use crate::daemon::feeding::{Feed, expected, routed};
use crate::daemon::folding::start_often;
use crate::daemon::node::{Nodes, TENANT, TIMELINE, create_request, eventually, timeline_ref};
use crate::daemon::sample::{SEGMENT, sample};
use crate::daemon::scrub::segment;

pub fn config(local_segments: u64, retention_s: u64) -> Option<serde_json::Value> {
    Some(serde_json::json!({
        "upload_interval_ms": 100,
        "local_segments": local_segments,
        "retention_s": retention_s,
    }))
}

fn archive(nodes: &Nodes) -> Archive {
    Archive::new(nodes.store(), (TENANT, TIMELINE))
}

async fn objects(nodes: &Nodes) -> Vec<WalObject> {
    let listed = archive(nodes).list().await.unwrap();
    listed.into_iter().map(|(object, _)| object).collect()
}

/// Waits until every node knows that object storage has the WAL up to here.
pub async fn backed_up(nodes: &Nodes, ids: &[u64], lsn: Lsn) {
    for &id in ids {
        let what = format!("safekeeper {id} to know of a backup up to {lsn}");
        eventually(&what, async || nodes.status(id).await.backup_lsn >= lsn.0).await;
    }
}

fn uploader(nodes: &Nodes, id: u64) -> Option<u64> {
    nodes.status_json(id)["timelines"][0]["backup"]["uploader"].as_u64()
}

async fn restored(nodes: &Nodes, until: Option<Lsn>) -> (TempDir, Durable) {
    let home = tempfile::tempdir().unwrap();
    let restored = restore(&archive(nodes), home.path(), until).await.unwrap();
    (home, restored.state)
}

/// The WAL in a directory of segment files.
fn wal(home: &TempDir, begin: Lsn, end: Lsn) -> Bytes {
    let mut wal = Vec::new();
    let mut at = begin.0;
    while at < end.0 {
        let number = at / u64::from(SEGMENT);
        let name = format!("{:024X}", (1u128 << 64) + u128::from(number));
        let bytes = std::fs::read(home.path().join(name)).unwrap();
        let to = end.0.min((number + 1) * u64::from(SEGMENT));
        wal.extend(&bytes[(at % u64::from(SEGMENT)) as usize..(to - number * u64::from(SEGMENT)) as usize]);
        at = to;
    }
    wal.into()
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_wal_is_uploaded_by_one_and_comes_back_byte_for_byte() {
    let nodes = Nodes::start_with(3, config(1, 3600)).await;
    let (start, middle, end) = (sample().start, sample().at_percent(40), sample().end());
    let driver = Driver::start(&nodes.addresses, 3, 0);
    driver.commit(sample().at_percent(3)).await;
    backed_up(&nodes, &[1, 2, 3], sample().at_percent(2)).await;
    driver.commit(middle).await;
    driver.commit(end).await;
    // A heartbeat tells every member of the last commit.
    backed_up(&nodes, &[1, 2, 3], end).await;
    let chosen = uploader(&nodes, 1).unwrap();
    assert!((2..=3).all(|id| uploader(&nodes, id) == Some(chosen)));

    let there = objects(&nodes).await;
    assert_eq!(covered(start, there.iter()), end);
    let wholes = there.iter().filter(|object| object.whole);
    assert_eq!(covered(start, wholes.clone()), {
        let last = Lsn(end.0 / u64::from(SEGMENT) * u64::from(SEGMENT));
        sample().records[sample().records.partition_point(|record| record.end <= last) - 1].end
    });
    eventually("parts to go that whole segments hold", async || {
        let there = objects(&nodes).await;
        let within = |part: &WalObject| there.iter().any(|other| other.whole && part.is_within(other));
        !there.iter().any(within)
    })
    .await;

    let (home, state) = restored(&nodes, None).await;
    assert_eq!((state.truncate, state.commit, state.backup), (start, end, end));
    assert!(wal(&home, start, end) == sample().bytes(start, end));
    timeline::load(home.path(), end).unwrap();
    assert_eq!(control_file::load(home.path()).unwrap(), state);

    // Up to the last record that ends at or below a position.
    let (home, state) = restored(&nodes, Some(Lsn(middle.0 + 1))).await;
    assert_eq!(state.commit, middle);
    assert!(wal(&home, start, middle) == sample().bytes(start, middle));
    timeline::load(home.path(), middle).unwrap();

    // Read by a few records' worth, from inside an object.
    let mut reader = Reader::default();
    let at = sample().at_percent(70);
    let read = archive(&nodes).read(&mut reader, at).await.unwrap();
    assert!(!read.is_empty() && read == sample().bytes(at, Lsn(at.0 + read.len() as u64)));
    let gap = archive(&nodes).read(&mut reader, end).await.unwrap_err();
    assert!(gap.to_string().contains("object storage has no WAL at"), "{gap}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeline_with_folded_terms_is_restored_and_written_again() {
    let mut nodes = Nodes::start_with(1, config(1, 3600)).await;
    let (start, end) = (sample().start, start_often(&nodes, 1, 1..16).await);
    backed_up(&nodes, &[1], end).await;
    let early = sample().at_percent(2);
    let (home, state) = restored(&nodes, Some(early)).await;
    assert_eq!(state.commit, early);
    timeline::load(home.path(), early).unwrap();

    nodes.down(1).await;
    std::fs::remove_dir_all(nodes.timeline_dir(1)).unwrap();
    std::fs::create_dir(nodes.timeline_dir(1)).unwrap();
    let state = restore(&archive(&nodes), &nodes.timeline_dir(1), None)
        .await
        .unwrap()
        .state;
    assert!(state.term_history.first().0.0 > 0, "{state:?}");
    nodes.up(1).await;
    let last = start_often(&nodes, 1, 16..18).await;
    assert!(nodes.read(1, start, last, 0).await.unwrap() == sample().bytes(start, last));
}

#[tokio::test(flavor = "multi_thread")]
async fn another_member_takes_over_the_upload() {
    let mut nodes = Nodes::start_with(3, config(1, 3600)).await;
    let driver = Driver::start(&nodes.addresses, 3, 0);
    let (first, second) = (sample().at_percent(5), sample().at_percent(10));
    driver.commit(first).await;
    backed_up(&nodes, &[1, 2, 3], sample().at_percent(4)).await;
    let chosen = uploader(&nodes, 1).unwrap();
    nodes.down(chosen).await;
    driver.commit(second).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != chosen).collect();
    backed_up(&nodes, &others, second).await;
    assert_eq!(covered(sample().start, objects(&nodes).await.iter()), second);
    assert!(objects(&nodes).await.iter().any(|object| object.node.0 != chosen));
    nodes.up(chosen).await;
    let third = sample().at_percent(15);
    driver.commit(third).await;
    backed_up(&nodes, &[1, 2, 3], third).await;
    let (home, _) = restored(&nodes, None).await;
    assert!(wal(&home, sample().start, third) == sample().bytes(sample().start, third));
}

#[tokio::test(flavor = "multi_thread")]
async fn occasional_commits_are_uploaded_without_listings() {
    let mut nodes = Nodes::start_with(1, config(1, 3600)).await;
    let driver = Driver::start(&nodes.addresses, 1, 0);
    let mut listings = Vec::new();
    for record in &sample().records[..6] {
        driver.commit(record.end).await;
        backed_up(&nodes, &[1], record.end).await;
        listings.push(nodes.listings(1));
        // The uploader finds the timeline idle in between.
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    // One listing of a directory is two requests.
    assert!(listings[5] <= listings[0] + 2, "{listings:?}");
    // The first listing may have found no directory, which is not counted. This shows that others are.
    nodes.down(1).await;
    nodes.up(1).await;
    eventually("a listing", async || nodes.listings(1) > 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_stops_uploads_its_commits_unless_a_recovery_has_replaced_it() {
    let hourly = serde_json::json!({"upload_interval_ms": 3_600_000});
    let mut nodes = Nodes::start_with(3, Some(hourly)).await;
    let (start, first, end) = (sample().start, sample().at_percent(1), sample().at_percent(30));
    nodes.supersede(1).await;
    let driver = Driver::start(&nodes.addresses, 3, 0);
    // The first WAL goes at once. Each member then rests for at least an eighth of the interval.
    driver.commit(first).await;
    for id in 1..=3 {
        eventually("a look", async || uploader(&nodes, id).is_some()).await;
    }
    driver.commit(end).await;
    for id in 1..=3 {
        eventually("the commit LSN", async || {
            nodes.status(id).await.commit_lsn == end.0
        })
        .await;
    }
    drop(driver);

    nodes.down(1).await;
    let unelected = if uploader(&nodes, 2) == Some(2) { 3 } else { 2 };
    nodes.down(unelected).await;
    let there = objects(&nodes).await;
    let is_of_replaced = |object: &WalObject| object.node.0 == 1 && object.end > start;
    assert!(!there.iter().any(is_of_replaced), "{there:?}");
    assert_eq!(covered(start, there.iter()), end);
    nodes.down(5 - unelected).await;
    let (home, _) = restored(&nodes, None).await;
    assert!(wal(&home, start, end) == sample().bytes(start, end));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_last_upload_is_an_error_and_the_next_start_makes_up_for_it() {
    let mut nodes = Nodes::start_with(1, config(1, 3600)).await;
    let (first, end) = (sample().records[10].end, sample().records[20].end);
    let driver = Driver::start(&nodes.addresses, 1, 0);
    driver.commit(first).await;
    backed_up(&nodes, &[1], first).await;
    nodes.down(1).await;
    nodes.up_without_objects(1).await;
    // Too little for an append to store the commit LSN.
    driver.commit(end).await;
    eventually("the commit LSN", async || {
        nodes.status(1).await.commit_lsn == end.0
    })
    .await;
    drop(driver);
    let error = nodes.try_down(1).await.unwrap_err().to_string();
    assert!(error.contains("keep the data directory"), "{error}");

    // A start alone does not help a timeline that cannot be opened.
    let (file, aside) = (segment(&nodes, 1, end), nodes.objects().with_extension("aside"));
    std::fs::rename(&file, &aside).unwrap();
    nodes.up(1).await;
    let error = format!("{:#}", nodes.try_down(1).await.unwrap_err());
    assert!(error.contains("it is stopped"), "{error}");
    assert!(error.contains("once the cause is removed"), "{error}");
    std::fs::rename(&aside, &file).unwrap();

    nodes.up(1).await;
    backed_up(&nodes, &[1], end).await;
    assert_eq!(covered(sample().start, objects(&nodes).await.iter()), end);
}

/// It answers the others and takes WAL, so nothing but the lack of progress tells them.
#[tokio::test(flavor = "multi_thread")]
async fn wal_is_uploaded_when_the_elected_member_cannot_store_it() {
    let mut nodes = Nodes::start_with(3, config(1, 3600)).await;
    let driver = Driver::start(&nodes.addresses, 3, 0);
    let (start, end) = (sample().start, sample().at_percent(10));
    driver.commit(sample().at_percent(5)).await;
    backed_up(&nodes, &[1, 2, 3], sample().at_percent(5)).await;
    let chosen = uploader(&nodes, 1).unwrap();
    nodes.down(chosen).await;
    nodes.up_without_objects(chosen).await;
    driver.commit(end).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != chosen).collect();
    backed_up(&nodes, &others, end).await;
    let (home, _) = restored(&nodes, None).await;
    assert!(wal(&home, start, end) == sample().bytes(start, end));
}

fn first_segment_is_there(nodes: &Nodes, id: u64) -> bool {
    let number = sample().start.0 / u64::from(SEGMENT);
    let name = format!("{:024X}", (1u128 << 64) + u128::from(number));
    nodes.timeline_dir(id).join(name).exists()
}

async fn find_boundary(nodes: &Nodes, id: u64, at: Lsn) -> v1::FindBoundaryResponse {
    let request = v1::FindBoundaryRequest {
        timeline: Some(timeline_ref()),
        at_or_below: at.0,
    };
    nodes
        .client(id)
        .await
        .find_boundary(request)
        .await
        .unwrap()
        .into_inner()
}

/// Local WAL goes when it is in object storage, in all shards' layers, and was flushed by all. What went is read from
/// object storage.
#[tokio::test(flavor = "multi_thread")]
async fn wal_is_removed_locally_when_it_is_safe_elsewhere() {
    let mut nodes = Nodes::start_with(3, config(0, 3600)).await;
    let (start, end) = (sample().start, sample().end());
    assert!(
        end.0 / u64::from(SEGMENT) > start.0 / u64::from(SEGMENT),
        "more than a segment"
    );
    let driver = Driver::start(&nodes.addresses, 3, 0);
    driver.commit(sample().at_percent(99)).await;
    // Two shards, fed by different members: only together they say what was consumed.
    let (first, second) = (
        Feed::start_at(&nodes, 1, 0, 1, start).await,
        Feed::start_at(&nodes, 2, 1, 1, start).await,
    );
    first.report(0, sample().at_percent(99)).await;
    backed_up(&nodes, &[1, 2, 3], sample().at_percent(99)).await;
    driver.commit(end).await;
    backed_up(&nodes, &[1, 2, 3], end).await;
    for id in 1..=3 {
        assert_eq!(
            nodes.status(id).await.truncate_lsn,
            start.0,
            "one shard has consumed nothing"
        );
        assert!(first_segment_is_there(&nodes, id));
    }
    second.report(1, end).await;
    for id in 1..=3 {
        eventually("the first segment to go", async || {
            !first_segment_is_there(&nodes, id)
        })
        .await;
        let status = nodes.status(id).await;
        assert!(status.truncate_lsn > start.0 && status.truncate_lsn <= status.backup_lsn);
        assert_eq!(status.stopped_reason, "");
    }
    // From both sides of what was removed, and over the border.
    let kept = Lsn(nodes.status(1).await.truncate_lsn);
    for (from, to) in [(start, sample().at_percent(5)), (start, end), (kept, end)] {
        let read = nodes.read(1, from, to, 1).await.unwrap();
        assert!(read == sample().bytes(from, to), "{from} to {to}");
    }
    let records = &sample().records;
    for index in [
        0,
        1,
        700,
        records.partition_point(|record| record.end <= kept) - 1,
    ] {
        let record = &records[index];
        for at in [record.end, Lsn(record.end.0 + 1)] {
            let found = find_boundary(&nodes, 1, at).await;
            let expected = (record.end.0, record.start.0);
            assert_eq!((found.boundary_lsn, found.last_record_start), expected, "{at}");
        }
    }
    assert_eq!(find_boundary(&nodes, 1, start).await.boundary_lsn, start.0);
    // A shard that lost its layers: from the start, and from inside of what was removed.
    let all = routed(end);
    for (generation, from) in [(2, start), (3, records[700].end)] {
        let mut again = Feed::start_at(&nodes, 1, 1, generation, from).await;
        let got = crate::daemon::feeding::records(&again.until(end).await);
        assert!(got == expected(&all, 1, from), "from {from}");
    }
    // All of it comes back, and a node starts without what it removed.
    let (home, _) = restored(&nodes, None).await;
    assert!(wal(&home, start, end) == sample().bytes(start, end));
    drop((driver, first, second));
    nodes.down(2).await;
    nodes.up(2).await;
    assert_eq!(nodes.status(2).await.stopped_reason, "");
}

/// A member that was away for longer than object storage keeps WAL does not keep its own for ever.
#[tokio::test(flavor = "multi_thread")]
async fn wal_is_removed_locally_also_when_it_has_expired_elsewhere() {
    let nodes = Nodes::start_with(3, config(0, 3600)).await;
    let (start, end) = (sample().start, sample().end());
    let driver = Driver::start(&nodes.addresses, 3, 0);
    driver.commit(end).await;
    backed_up(&nodes, &[1, 2, 3], end).await;
    let there = objects(&nodes).await;
    let mut wholes: Vec<_> = there.into_iter().filter(|object| object.whole).collect();
    wholes.sort();
    let (expired, last) = (wholes.remove(0), wholes.pop().expect("two whole segments"));
    assert_eq!(expired.begin, start);
    let path = archive(&nodes).path(&expired);
    nodes.store().delete_all(vec![path]).await.unwrap();
    let feeds = [
        Feed::start_at(&nodes, 1, 0, 1, start).await,
        Feed::start_at(&nodes, 2, 1, 1, start).await,
    ];
    for (shard, feed) in (0..).zip(&feeds) {
        feed.report(shard, end).await;
    }
    for id in 1..=3 {
        let what = format!("safekeeper {id} to remove what was consumed");
        eventually(&what, async || nodes.status(id).await.truncate_lsn == last.end.0).await;
    }
}

/// A branch whose WAL cannot be stored, however many there are of them, holds up no other one.
#[tokio::test(flavor = "multi_thread")]
async fn each_of_many_busy_timelines_gets_to_object_storage() {
    let nodes = Nodes::start_with(1, config(1, 3600)).await;
    let named = |number: u8| (TENANT, TimelineId([number; 16]));
    let create = async |number: u8| {
        let request = v1::CreateSafekeeperTimelineRequest {
            timeline: Some(convert::timeline_ref(TENANT, named(number).1)),
            ..create_request(&[1])
        };
        nodes.client(1).await.create_timeline(request).await.unwrap();
    };
    // They are looked at again and again: a file is where their objects would go.
    let directory = nodes.objects().join(format!("tenants/{TENANT}/wal"));
    std::fs::create_dir_all(&directory).unwrap();
    let (busy, last) = (100..130, 200);
    for number in busy.clone() {
        std::fs::write(directory.join(named(number).1.to_string()), "").unwrap();
        create(number).await;
    }
    eventually("each of them to be looked at", async || {
        let status = nodes.status_json(1);
        let timelines = status["timelines"].as_array().unwrap();
        let failed = timelines
            .iter()
            .filter(|timeline| timeline["backup"]["last_error"].is_string());
        failed.count() == busy.len()
    })
    .await;
    create(last).await;
    eventually("the last one to have an object", async || {
        let there = Archive::new(nodes.store(), named(last)).list().await.unwrap();
        !there.is_empty()
    })
    .await;
}

/// Object storage does not keep WAL for ever either.
#[tokio::test(flavor = "multi_thread")]
async fn wal_that_layers_cover_expires_in_object_storage() {
    let nodes = Nodes::start_with(3, config(0, 0)).await;
    let hold = lakebed_storage_format::recovery::hold_path("cluster", lakebed_types::Epoch::new(1));
    nodes.store().put(&hold, Bytes::new()).await.unwrap();
    let (start, end) = (sample().start, sample().end());
    let driver = Driver::start(&nodes.addresses, 3, 0);
    let feeds = [
        Feed::start_at(&nodes, 1, 0, 1, start).await,
        Feed::start_at(&nodes, 2, 1, 1, start).await,
    ];
    driver.commit(sample().at_percent(99)).await;
    backed_up(&nodes, &[1, 2, 3], sample().at_percent(99)).await;
    for (shard, feed) in (0..).zip(&feeds) {
        feed.report(shard, sample().at_percent(99)).await;
    }
    for id in 1..=3 {
        eventually("the first segment to go", async || {
            !first_segment_is_there(&nodes, id)
        })
        .await;
    }
    // Each upload is a round in which expiry is checked.
    for record in sample().records.iter().rev().take(10).rev() {
        driver.commit(record.end).await;
        backed_up(&nodes, &[1, 2, 3], record.end).await;
    }
    assert_eq!(
        objects(&nodes).await[0].begin,
        start,
        "a recovery holds expiry back"
    );
    nodes.store().delete(&hold).await.unwrap();
    eventually("the oldest object to go", async || {
        objects(&nodes).await.iter().all(|object| object.begin > start)
    })
    .await;
    backed_up(&nodes, &[1, 2, 3], end).await;
    let there = objects(&nodes).await;
    let first = there.iter().map(|object| object.begin).min().unwrap();
    assert_eq!(covered(first, there.iter()), end);
    let (home, state) = restored(&nodes, None).await;
    assert_eq!((state.truncate, state.commit), (first, end));
    assert!(wal(&home, first, end) == sample().bytes(first, end));
}

/// A branch before its first commit: there is no WAL, and the timeline comes back all the same.
#[tokio::test(flavor = "multi_thread")]
async fn a_timeline_without_wal_comes_back_too() {
    let nodes = Nodes::start_with(3, config(1, 3600)).await;
    let start = sample().start;
    let driver = Driver::start(&nodes.addresses, 3, 0);
    eventually("an object without WAL", async || {
        objects(&nodes)
            .await
            .iter()
            .any(|object| (object.begin, object.end) == (start, start))
    })
    .await;
    let (home, state) = restored(&nodes, None).await;
    assert_eq!(
        (state.truncate, state.commit, state.backup),
        (start, start, start)
    );
    timeline::load(home.path(), start).unwrap();
    // Gone once there is a whole segment, also if several put one because they did not hear of each other at first: before
    // that the elected one has no reason to look what others put.
    driver.commit(sample().end()).await;
    backed_up(&nodes, &[1, 2, 3], sample().end()).await;
    eventually("the object without WAL to go", async || {
        objects(&nodes).await.iter().all(|object| object.end > start)
    })
    .await;
}
