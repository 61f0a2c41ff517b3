//! An encrypted tenant: its WAL on disk and in object storage, and its safekeepers without the key.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use lakebed_crypto::{Access, KeyError, TenantKey, container};
use lakebed_pgtest::SmallDisk;
use lakebed_proto::v1::acceptor_message::Message as Answer;
use lakebed_safekeeper::backup::BackupError;
use lakebed_safekeeper::backup::archive::{Archive, Reader};
use lakebed_safekeeper::backup::restore::{restore, restore_for_safekeeper};
use lakebed_safekeeper::control_file;
use lakebed_types::Lsn;
use tonic::Code;

use crate::daemon::backup::{backed_up, config};
use crate::daemon::driver::Driver;
use crate::daemon::feeding::Feed;
use crate::daemon::node::{Nodes, TENANT, TIMELINE, eventually};
use crate::daemon::sample::{SEGMENT, sample};
use crate::daemon::scrub::{scrub, segment};
use crate::daemon::stream::{Stream, append, elected, vote};

/// The sample has rows of this text.
const MARKER: [u8; 64] = [b'x'; 64];

fn encrypt(nodes: &Nodes, required: bool) {
    let key = TenantKey::from_bytes(&[1; 32]).unwrap();
    nodes.keyring.set(TENANT, Ok(Access::Encrypted { key, required }));
}

fn archive(nodes: &Nodes) -> Archive {
    Archive::new(nodes.store(), (TENANT, TIMELINE)).with_keyring(nodes.keyring.clone())
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

fn has_marker(directory: &Path) -> bool {
    // The rows are longer than two markers, so one of these chunks lies within each.
    let in_file =
        |path| fs::read(path).is_ok_and(|bytes| bytes.chunks(MARKER.len()).any(|chunk| chunk == MARKER));
    files(directory).into_iter().any(in_file)
}

fn object_directory(nodes: &Nodes) -> PathBuf {
    nodes.objects().join(format!("tenants/{TENANT}/wal/{TIMELINE}"))
}

fn plaintext_objects(nodes: &Nodes) -> usize {
    let is_plain = |path: &PathBuf| fs::read(path).is_ok_and(|bytes| !container::is_sealed(&bytes));
    files(&object_directory(nodes))
        .into_iter()
        .filter(is_plain)
        .count()
}

async fn serves(nodes: &Nodes, id: u64, end: Lsn) {
    eventually("the WAL to be served", async || {
        let term = nodes.status(id).await.term;
        let wal = nodes.read(id, sample().start, end, term).await;
        wal.is_ok_and(|wal| wal == sample().bytes(sample().start, end))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_wal_is_encrypted_in_the_background_and_restored() {
    let mut nodes = Nodes::start_with(3, config(9, 3600)).await;
    let (start, most, end) = (sample().start, sample().at_percent(90), sample().end());
    let driver = Driver::start(&nodes.addresses, 3, 0);
    driver.commit(most).await;
    backed_up(&nodes, &[1, 2, 3], most).await;
    assert!(has_marker(&nodes.timeline_dir(1)) && plaintext_objects(&nodes) > 1);
    assert!(nodes.plaintext_remaining(1) > 0);

    // Two members switch under load, and the third later and without a proposer.
    nodes.down(3).await;
    let torn = format!("{0:016x}-{1:016x}-{2:016x}-{2:016x}-p#7", start.0, most.0, 3);
    fs::write(object_directory(&nodes).join(torn), "what a crash left").unwrap();
    encrypt(&nodes, false);
    driver.commit(end).await;
    backed_up(&nodes, &[1, 2], end).await;
    drop(driver);
    nodes.up(3).await;
    for id in 1..=3 {
        eventually("no plaintext to be left", async || {
            nodes.plaintext_remaining(id) == 0
        })
        .await;
        assert!(!has_marker(&nodes.timeline_dir(id)), "safekeeper {id}");
    }
    assert_eq!(plaintext_objects(&nodes), 0);
    encrypt(&nodes, true);
    serves(&nodes, 1, end).await;
    serves(&nodes, 3, most).await;

    let export = tempfile::tempdir().unwrap();
    let keyless = Archive::new(nodes.store(), (TENANT, TIMELINE));
    let refused = restore(&keyless, export.path(), None).await.unwrap_err();
    assert!(matches!(refused, BackupError::Key(_)), "{refused}");
    restore(&archive(&nodes), export.path(), None).await.unwrap();
    assert!(has_marker(export.path()));

    nodes.down(3).await;
    let directory = nodes.timeline_dir(3);
    fs::remove_dir_all(&directory).unwrap();
    restore_for_safekeeper(&archive(&nodes), &directory, None)
        .await
        .unwrap();
    assert!(!has_marker(&directory));
    nodes.up(3).await;
    serves(&nodes, 3, end).await;

    // An object is refused under another object's name, and as plaintext.
    let (archive, store) = (archive(&nodes), nodes.store());
    let objects = archive.list().await.unwrap();
    let (first, second) = (archive.path(&objects[0].0), archive.path(&objects[1].0));
    let access = nodes.keyring.get(TENANT).unwrap();
    let plain = access.open(first.as_bytes(), store.get(&first).await.unwrap());
    for forged in [store.get(&second).await.unwrap(), plain.unwrap()] {
        store.put(&first, forged).await.unwrap();
        let refused = archive.read(&mut Reader::default(), start).await.unwrap_err();
        assert!(matches!(refused, BackupError::Crypto { .. }), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_open_streams_and_everything_resumes_with_the_key() {
    let mut nodes = Nodes::start_with(1, config(9, 3600)).await;
    encrypt(&nodes, true);
    let (start, first, second) = (sample().start, sample().at_percent(1), sample().at_percent(2));
    let mut stream = Stream::greeted(&nodes, 1, &[1]).await;
    stream.ask(vote(1)).await.unwrap();
    stream
        .ask(elected(&[(0, start), (1, start)], start))
        .await
        .unwrap();
    let answer = stream
        .ask(append(1, start, sample().bytes(start, first), first))
        .await;
    assert!(matches!(answer, Ok(Answer::Append(append)) if append.flush_lsn == first.0));
    stream
        .ask(append(1, first, Default::default(), first))
        .await
        .unwrap();
    let mut feed = Feed::start(&nodes, 0, 1, start).await;
    feed.until(first).await;
    backed_up(&nodes, &[1], first).await;
    let (archive, mut reader) = (archive(&nodes), Reader::default());
    archive.read(&mut reader, start).await.unwrap();

    nodes
        .keyring
        .set(TENANT, Err(KeyError::Revoked("disabled".to_owned())));
    let read = nodes.read(1, start, first, 0).await.unwrap_err();
    let appended = stream
        .ask(append(1, first, sample().bytes(first, second), first))
        .await;
    let fed = loop {
        if let Err(status) = feed.batch().await {
            break status;
        }
    };
    for status in [read, appended.unwrap_err(), fed] {
        assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
        assert!(status.message().contains("key is revoked"), "{status}");
    }
    assert!(matches!(
        archive.read(&mut reader, start).await,
        Err(BackupError::Key(_))
    ));
    assert_eq!(nodes.health_problem(1), None);

    encrypt(&nodes, true);
    serves(&nodes, 1, first).await;
    let driver = Driver::start(&nodes.addresses, 1, 1);
    driver.commit(second).await;

    // A start before the keyring is fed.
    nodes.down(1).await;
    nodes.keyring.set(TENANT, Ok(Access::Plain));
    nodes.up(1).await;
    let reason = nodes.status(1).await.stopped_reason;
    assert!(reason.contains("key is unavailable"), "{reason}");
    encrypt(&nodes, true);
    driver.commit(sample().at_percent(3)).await;
    serves(&nodes, 1, sample().at_percent(3)).await;
    assert_eq!(scrub(&nodes, 1)["healed"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_timeline_keeps_its_commit_lsn_across_a_key_outage() {
    let nodes = Nodes::start(1).await;
    encrypt(&nodes, true);
    let end = sample().records[3].end;
    let driver = Driver::start(&nodes.addresses, 1, 0);
    driver.commit(end).await;
    eventually("the commit to be known", async || {
        nodes.status(1).await.commit_lsn == end.0
    })
    .await;
    drop(driver);
    assert!(control_file::load(&nodes.timeline_dir(1)).unwrap().commit < end);

    nodes
        .keyring
        .set(TENANT, Err(KeyError::Unavailable("timeout".to_owned())));
    let is_stopped = async || !nodes.status(1).await.stopped_reason.is_empty();
    eventually("the timeline to stop", async || is_stopped().await).await;
    encrypt(&nodes, true);
    eventually("the timeline to start", async || !is_stopped().await).await;
    assert_eq!(nodes.status(1).await.commit_lsn, end.0);
}

/// Inverts 64 bytes at `offset` in the encrypted segment that holds `at`.
fn corrupt(nodes: &Nodes, id: u64, at: Lsn, offset: u64) {
    let path = segment(nodes, id, at).with_extension("enc");
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut bytes = [0; 64];
    file.read_exact_at(&mut bytes, offset).unwrap();
    file.write_all_at(&bytes.map(|byte| !byte), offset).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn corruption_is_repaired_while_running_and_at_a_start() {
    let mut nodes = Nodes::start(3).await;
    encrypt(&nodes, true);
    let (start, first, second) = (sample().start, sample().at_percent(3), sample().at_percent(6));
    assert_eq!(start.0 / u64::from(SEGMENT), second.0 / u64::from(SEGMENT));
    let driver = Driver::start(&nodes.addresses, 3, 0);
    driver.commit(first).await;
    nodes.flushed(2, first).await;
    corrupt(&nodes, 2, start, 20_000);
    eventually("a repair", async || {
        scrub(&nodes, 2)["healed"].as_u64() >= Some(1)
    })
    .await;
    // These appends must reach the repaired file.
    driver.commit(second).await;
    serves(&nodes, 2, second).await;
    assert_eq!(scrub(&nodes, 2)["healed"], 1);

    nodes.down(2).await;
    corrupt(&nodes, 2, start, 0);
    corrupt(&nodes, 2, start, 4096);
    nodes.up(2).await;
    serves(&nodes, 2, second).await;
    assert!(!segment(&nodes, 2, start).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_delays_encryption_and_appends_and_loses_nothing() {
    let mut disks = Vec::new();
    let mut nodes = Nodes::start_at(1, None, &mut |directory: &Path| {
        disks.push(SmallDisk::ext4(directory, 96 << 20));
    })
    .await;
    let ends = [5, 20, 50].map(|percent| sample().at_percent(percent));
    let driver = Driver::start(&nodes.addresses, 1, 0);
    driver.commit(ends[0]).await;
    // First there is no room to encrypt the open segment, then none to append to it.
    for (before, after) in [(ends[0], ends[1]), (ends[1], ends[2])] {
        disks[0].fill();
        encrypt(&nodes, false);
        driver.write(after);
        eventually("the disk to be full", async || {
            nodes.status_json(1)["timelines"][0]["full_reason"].is_string()
        })
        .await;
        nodes.down(1).await;
        nodes.up(1).await;
        serves(&nodes, 1, before).await;
        disks[0].make_room();
        driver.commit(after).await;
    }
    serves(&nodes, 1, ends[2]).await;
    eventually("no plaintext to be left", async || {
        nodes.plaintext_remaining(1) == 0
    })
    .await;
}
