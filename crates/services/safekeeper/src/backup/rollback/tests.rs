use std::sync::Arc;

use futures::FutureExt;
use lakebed_blobstore::{BlobStore, Limits};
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
async fn search_one(begin: Lsn, history: &[(u64, u64)]) -> watch::Sender<Archived> {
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
    let (archive, found) = (Archive::new(store, NAME), watch::Sender::default());
    let bytes = builder.finish(&control_file::encode(&state));
    archive
        .store()
        .put(&archive.path(&object), bytes.into())
        .await
        .unwrap();
    search(&archive, COMMIT, &found).await.unwrap();
    found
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
        let archived = *search_one(begin, uploader).await.borrow();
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
async fn an_unfinished_search_counts_as_far_as_it_came() {
    let unfinished = search_one(COMMIT, &[(1, 48), (2, 104)]).await;
    let search = Search {
        found: unfinished.subscribe(),
        wait_until: Instant::now(),
    };
    let guard = RollbackGuard(Some(search).into());
    guard.check(&vote(2), disk).await.unwrap_err();
    guard.check(&vote(3), disk).await.unwrap();
}

#[tokio::test]
async fn a_hanging_store_delays_no_established_writer_and_prevents_no_election() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", silent.local_addr().unwrap());
    let environment = [
        ("AWS_ENDPOINT", endpoint.as_str()),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
    ];
    let environment = environment.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let store = BlobStore::open_as("s3://lakebed/wal", Limits::default(), environment).unwrap();
    let guard = RollbackGuard::default();
    guard.arm(Archive::new(store, NAME), COMMIT, CancellationToken::new());
    let _unanswered = silent.accept().await.unwrap();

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
    timeout(2 * ELECTION_WAIT, guard.check(&vote(2), disk))
        .await
        .unwrap()
        .unwrap();
}
