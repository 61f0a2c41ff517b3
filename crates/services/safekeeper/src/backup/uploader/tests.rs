use lakebed_quorum::acceptor::Durable;
use lakebed_quorum::history::TermHistory;
use lakebed_quorum::membership::Membership;
use lakebed_types::{Generation, TenantId, Term, TimelineId};

use super::*;
use crate::storage::control_file::ControlFile;
use crate::storage::data_dir::DataDir;
use crate::storage::recovery;
use crate::write::intake::tests::{FORMAT, chain};

const NAME: Name = (TenantId([1; 16]), TimelineId([2; 16]));
const START: Lsn = Lsn((3 << 20) + 160);

/// A safekeeper with eight segments and a part to upload, and their end.
async fn with_backlog(home: &std::path::Path) -> (Arc<Safekeeper>, Lsn) {
    let (wal, _) = chain(START, 72_000);
    let commit = Lsn(START.0 + wal.len() as u64);
    let state = Durable {
        term: Term(0),
        term_history: TermHistory::new(vec![(Term(0), START)]).unwrap(),
        membership: Membership {
            generation: Generation(1),
            old: [NodeId(1)].into(),
            new: None,
        },
        commit,
        truncate: START,
        backup: START,
        timeline_start: START,
        system_id: FORMAT.system_identifier,
        pg_version: FORMAT.version,
        segment_bytes: FORMAT.segment_bytes.into(),
    };
    let directory = DataDir::open(home, 1).unwrap().path(NAME);
    std::fs::create_dir_all(&directory).unwrap();
    let mut files = recovery::store(&directory, FORMAT, START);
    files.append(START, &wal).unwrap();
    files.flush().unwrap();
    ControlFile::create(&directory, &state).unwrap();
    let config = serde_json::json!({"data_dir": home, "listen": "127.0.0.1:0", "node_id": 1});
    (
        Safekeeper::open(serde_json::from_value(config).unwrap())
            .await
            .unwrap(),
        commit,
    )
}

fn empty_archive() -> Backup {
    Backup::open(serde_json::from_value(serde_json::json!({"store": "memory:"})).unwrap()).unwrap()
}

fn requests(store: &BlobStore) -> u64 {
    let (mut registry, mut text) = (prometheus_client::registry::Registry::default(), String::new());
    store.metrics().register(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let lines = text
        .lines()
        .filter(|line| line.starts_with("blobstore_attempts_total"));
    lines
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

#[tokio::test]
async fn a_backlog_takes_one_request_a_segment_and_a_failure_leaves_no_gap() {
    let home = tempfile::tempdir().unwrap();
    let (safekeeper, commit) = with_backlog(home.path()).await;
    let timeline = safekeeper.timeline(NAME).unwrap();
    let backup = empty_archive();
    look(&safekeeper, &backup, &timeline, &mut Known::default()).await;
    assert_eq!(requests(&backup.store), 9 + 3, "uploads and listings");
    let objects = backup.archive(NAME).list_confirmed().await.unwrap();
    assert_eq!((objects.len(), covered(START, objects.iter())), (9, commit));

    // The fifth segment fails while the following ones are being packed.
    let segment = safekeeper
        .directory(NAME)
        .join(format!("{:024X}", (1u128 << 64) + 7));
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[500_000..500_200].fill(0xff);
    std::fs::write(segment, bytes).unwrap();
    let backup = empty_archive();
    look(&safekeeper, &backup, &timeline, &mut Known::default()).await;
    assert_eq!(backup.archive(NAME).list_confirmed().await.unwrap(), objects[..4]);
}
