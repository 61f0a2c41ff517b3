use lakebed_blobstore::BlobStore;
use lakebed_quorum::membership::Membership;
use lakebed_types::{Generation, NodeId, Term};

use super::*;
use crate::backup::pack::pack;
use crate::storage::wal_files::WalFiles;
use crate::write::intake::tests::{FORMAT, chain as records};

#[tokio::test]
async fn a_stale_listing_is_refreshed_and_never_shortens_the_restore() {
    let start = Lsn((3 << 20) + 160);
    let (wal, ends) = records(start, 4);
    let state = Durable {
        term: Term(0),
        term_history: TermHistory::new(vec![(Term(0), start)]).unwrap(),
        membership: Membership {
            generation: Generation(1),
            old: [NodeId(1)].into(),
            new: None,
        },
        commit: ends[4],
        truncate: start,
        backup: start,
        timeline_start: start,
        system_id: FORMAT.system_identifier,
        pg_version: FORMAT.version,
        segment_bytes: FORMAT.segment_bytes.into(),
    };
    let source = tempfile::tempdir().unwrap();
    let mut store = recovery::store(source.path(), FORMAT, start);
    store.append(start, &wal).unwrap();
    store.flush().unwrap();
    let files = WalFiles::new(source.path(), FORMAT, start);
    let object = |(first, end): (usize, usize)| WalObject {
        begin: ends[first],
        end: ends[end],
        term: Term(0),
        node: NodeId(1),
        whole: false,
    };
    let listed = [(0, 1), (1, 2), (2, 3)].map(object);
    // Ranges of records: the objects that exist after the listing, and the expected result.
    let table = [
        ("all replaced", vec![(0, 4)], Some((0, 4))),
        ("replaced midway", vec![(0, 1), (0, 4)], Some((0, 4))),
        ("the oldest expired", vec![(1, 2), (2, 3)], Some((1, 3))),
        ("a gap", vec![(0, 1), (2, 3)], None),
        ("the newest is lost", vec![(0, 1), (1, 2)], None),
        ("a short replacement", vec![(0, 2)], None),
    ];
    for (case, stored, expected) in table {
        let (bucket, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let store = BlobStore::open(&format!("file://{}", bucket.path().display())).unwrap();
        let id = "1".repeat(32);
        let archive = Archive::new(store.clone(), (id.parse().unwrap(), id.parse().unwrap()));
        for object in stored.into_iter().map(object) {
            let bytes = pack(&files, &state, object.begin, object.end).unwrap();
            store.put(&archive.path(&object), bytes.into()).await.unwrap();
        }
        let result = restore_with(&archive, &listed, target.path(), None, archive.keys()).await;
        match (result, expected.map(object)) {
            (Ok(Restored { state, .. }), Some(WalObject { begin, end, .. })) => {
                assert_eq!((state.truncate, state.commit), (begin, end), "{case}");
                let read = |files: &WalFiles| files.read(begin, (end.0 - begin.0) as usize).unwrap();
                assert_eq!(
                    read(&WalFiles::new(target.path(), FORMAT, begin)),
                    read(&files),
                    "{case}"
                );
            }
            (Err(BackupError::Blob(BlobError::NotFound(_))), None) => {}
            (result, _) => panic!("{case}: {result:?}"),
        }
    }
}
