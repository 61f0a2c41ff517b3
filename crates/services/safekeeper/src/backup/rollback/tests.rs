use std::sync::Arc;

use futures::FutureExt;
use lakebed_blobstore::BlobStore;
use lakebed_quorum::acceptor::Durable;
use lakebed_quorum::history::TermHistory;
use lakebed_quorum::membership::Membership;
use lakebed_types::{Generation, NodeId, PgVersion, TenantId, TimelineId};
use lakebed_walframe::build::cuts;
use lakebed_walframe::{Header, ObjectBuilder};

use super::*;

const NAME: (TenantId, TimelineId) = (TenantId([1; 16]), TimelineId([1; 16]));
const COMMIT: Lsn = Lsn(104);

fn state(history: &[(u64, u64)]) -> Durable {
    let entries = history.iter().map(|&(term, start)| (Term(term), Lsn(start)));
    let term_history = TermHistory::new(entries.collect()).unwrap();
    Durable {
        term: term_history.last().0,
        term_history,
        membership: Membership {
            generation: Generation(1),
            old: [NodeId(1)].into(),
            new: None,
        },
        commit: COMMIT,
        truncate: Lsn(48),
        backup: Lsn(48),
        timeline_start: Lsn(48),
        system_id: 1,
        pg_version: PgVersion::V15,
        segment_bytes: 1 << 20,
    }
}

fn disk() -> View {
    View {
        state: Some(Arc::new(state(&[(0, 48), (1, 48)]))),
        commit: COMMIT,
        ..View::default()
    }
}

fn vote(term: u64) -> Request {
    Request::Vote {
        generation: Generation(1),
        term: Term(term),
    }
}

fn elected(history: &[(u64, u64)]) -> Request {
    let state = state(history);
    Request::Elected {
        generation: Generation(1),
        term: state.term,
        history: state.term_history,
        common: COMMIT,
    }
}

/// Searches an archive with one object, which ends at 152.
async fn search_one(begin: Lsn, history: &[(u64, u64)]) -> Archived {
    let (home, state, end) = (tempfile::tempdir().unwrap(), state(history), Lsn(152));
    let store = BlobStore::open(&format!("file://{}", home.path().display())).unwrap();
    let mut builder = ObjectBuilder::new(Header {
        pg_version: state.pg_version,
        segment_bytes: 1 << 20,
        system_id: 1,
        begin,
        end,
    });
    builder.frame(&cuts(begin, &[end], 1)[0], &vec![7; (end.0 - begin.0) as usize]);
    let object = WalObject {
        begin,
        end,
        term: state.term_history.last_log_term(end),
        node: NodeId(1),
        whole: false,
    };
    let archive = Archive::new(store, NAME);
    let bytes = builder.finish(&control_file::encode(&state));
    archive
        .store()
        .put(&archive.path(&object), bytes.into())
        .await
        .unwrap();
    search(&archive, COMMIT).await.unwrap()
}

#[tokio::test]
async fn a_new_term_must_continue_the_archives_last_writer() {
    const RECOVERED: u64 = 1 << 40;
    for (begin, uploader) in [
        (COMMIT, &[(1, 48), (2, 104)][..]),
        (Lsn(48), &[(1, 48), (2, 104)]),
        // Term 3 names the object, but wrote nothing.
        (COMMIT, &[(1, 48), (2, 104), (3, 152)]),
    ] {
        let archived = search_one(begin, uploader).await;
        for (what, history, is_refused) in [
            ("longer but divergent", &[(1, 48), (4, 200)][..], true),
            ("too short", &[(1, 48), (2, 104), (4, 144)], true),
            ("restored", &[(1, 48), (2, 104), (4, 152)], false),
            ("longer", &[(1, 48), (2, 104), (4, 200)], false),
            ("folded", &[(5, 48), (6, 304), (7, 400)], false),
            ("recovered", &[(1, 48), (2, 104), (RECOVERED, 152)], false),
        ] {
            assert_eq!(
                archived.is_ignored_by(&elected(history)),
                is_refused,
                "{what}: {archived:?}"
            );
        }
    }
}

#[tokio::test]
async fn without_the_archive_only_the_established_writer_is_served() {
    let guard = RollbackGuard::default();
    let greeting = Request::Greeting {
        membership: state(&[(0, 48)]).membership,
        system_id: 1,
        pg_version: PgVersion::V15,
        segment_bytes: 1 << 20,
    };
    for request in [greeting, elected(&[(0, 48), (1, 48)])] {
        guard
            .check(&request, disk)
            .now_or_never()
            .expect("no wait")
            .unwrap();
    }
    let refusal = guard.check(&vote(3), disk).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::Unavailable);

    let checked = RollbackGuard(search_one(COMMIT, &[(1, 48), (2, 104)]).await.into());
    checked.check(&vote(3), disk).await.unwrap();
}

#[tokio::test]
async fn a_failed_download_confirms_nothing() {
    let home = tempfile::tempdir().unwrap();
    let store = BlobStore::open(&format!("file://{}", home.path().display())).unwrap();
    let archive = Archive::new(store, NAME);
    let listed = [WalObject {
        begin: COMMIT,
        end: Lsn(152),
        term: state(&[(2, 48)]).term_history.last().0,
        node: NodeId(1),
        whole: false,
    }];
    include(&archive, COMMIT, &listed, &mut Archived::default())
        .await
        .unwrap_err();

    let (path, mut found) = (archive.path(&listed[0]), Archived::default());
    archive
        .store()
        .put(&path, b"corrupt".to_vec().into())
        .await
        .unwrap();
    include(&archive, COMMIT, &listed, &mut found).await.unwrap();
    assert_eq!(found.end, Lsn(152));
    assert!(found.is_ignored_by(&elected(&[(1, 48), (4, 200)])));
}
