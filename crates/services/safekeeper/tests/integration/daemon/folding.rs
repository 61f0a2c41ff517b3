//! Term histories stay short however often a proposer starts.

use lakebed_proto::{quorum, v1};
use lakebed_quorum::history::TermHistory;
use lakebed_quorum::membership::Membership;
use lakebed_safekeeper::control_file::{self, ControlFile, MAX_HISTORY_ENTRIES};
use lakebed_types::{Generation, Lsn, NodeId, Term};

use crate::daemon::driver::{Driver, KEPT_TERMS};
use crate::daemon::node::{Nodes, create_request, eventually};
use crate::daemon::sample::sample;
use crate::daemon::stream::{Stream, append, elected};

const LONGEST: usize = 2 * KEPT_TERMS + 1;

/// Runs one term for each percent of the sample, and returns the end of WAL.
pub async fn start_often(nodes: &Nodes, members: u64, percents: std::ops::Range<usize>) -> Lsn {
    let mut end = Lsn::INVALID;
    for percent in percents {
        end = sample().at_percent(percent);
        let driver = Driver::start(&nodes.addresses, members, 0);
        driver.commit(end).await;
        eventually("the commit to be known", async || {
            nodes.status(1).await.commit_lsn == end.0
        })
        .await;
    }
    end
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_terms_were_all_folded_discards_its_tail_and_counts_again() {
    let mut nodes = Nodes::start(3).await;
    let (start, committed) = (sample().start, sample().at_percent(1));
    // Term 1 commits a little on all members, and writes much more on the third alone.
    for (id, end) in [(1, committed), (2, committed), (3, sample().at_percent(30))] {
        let mut stream = Stream::greeted(&nodes, id, &[1, 2, 3]).await;
        stream
            .ask(elected(&[(0, start), (1, start)], start))
            .await
            .unwrap();
        let mut at = start;
        while at < end {
            let wal = sample().whole_records(at, end.min(Lsn(at.0 + 100_000)));
            let next = Lsn(at.0 + wal.len() as u64);
            stream.ask(append(1, at, wal, committed)).await.unwrap();
            at = next;
        }
    }
    nodes.down(3).await;
    let end = start_often(&nodes, 3, 2..22).await;
    let history = nodes.status(1).await.history;
    assert!(history.len() <= LONGEST && history[0].term > 1, "{history:?}");

    nodes.up(3).await;
    let known = nodes.status(3).await.commit_lsn;
    nodes.down(2).await;
    let driver = Driver::start(&nodes.addresses, 3, 0);
    assert_eq!(driver.won().await.1, end);
    let last = sample().at_percent(23);
    driver.commit(last).await;
    let donated = driver.until("progress", |_| true).await.donated;
    assert_eq!(donated as u64, end.0 - known);
    let status = nodes.status(3).await;
    assert_eq!(
        (status.flush_lsn, status.history),
        (last.0, nodes.status(1).await.history)
    );
    let wal = nodes.read(3, start, last, status.term).await.unwrap();
    assert!(wal == sample().bytes(start, last));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_begins_inside_the_folded_terms() {
    let mut nodes = Nodes::start(1).await;
    start_often(&nodes, 1, 1..16).await;
    let (begin, history) = (sample().at_percent(2), nodes.status(1).await.history);
    assert!(history[1].start_lsn > begin.0, "{history:?}");
    // More terms are folded before it hears of a proposer.
    start_often(&nodes, 1, 16..28).await;
    let joint = Membership {
        generation: Generation(2),
        old: [NodeId(1)].into(),
        new: Some([NodeId(2)].into()),
    };
    let create = v1::CreateSafekeeperTimelineRequest {
        membership: Some(quorum::membership_to_wire(&joint)),
        begin_lsn: begin.0,
        history,
        ..create_request(&[])
    };
    nodes.up(2).await;
    nodes.client(2).await.create_timeline(create).await.unwrap();
    let (driver, end) = (
        Driver::start_as(&nodes.addresses, joint, 0),
        sample().at_percent(29),
    );
    driver.commit(end).await;
    let wal = nodes.read(2, begin, end, driver.won().await.0.0).await.unwrap();
    assert!(wal == sample().bytes(begin, end));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_history_of_the_first_release_is_folded_once_the_tier_is_upgraded() {
    let mut nodes = Nodes::start(1).await;
    let (start, end) = (sample().start, start_often(&nodes, 1, 1..2).await);
    nodes.down(1).await;
    let directory = nodes.timeline_dir(1);
    let mut state = control_file::load(&directory).unwrap();
    let terms = (0..MAX_HISTORY_ENTRIES as u64 - 1).map(|term| (Term(term), start));
    state.term_history = TermHistory::new(terms.collect()).unwrap();
    (state.term, state.commit) = (state.term_history.last().0, end);
    ControlFile::open(&directory).unwrap().store(&state).unwrap();

    nodes.up(1).await;
    nodes.set_tier_protocol(1, 1);
    start_often(&nodes, 1, 2..3).await;
    let history = nodes.status(1).await.history;
    assert_eq!((history.len(), history[0].term), (MAX_HISTORY_ENTRIES, 0));
    nodes.set_tier_protocol(1, 2);
    start_often(&nodes, 1, 3..4).await;
    nodes.down(1).await;
    let bytes = std::fs::metadata(directory.join("control")).unwrap().len();
    let stored = control_file::load(&directory).unwrap().term_history;
    assert!(
        stored.entries().len() <= LONGEST && bytes <= 4096,
        "{bytes} bytes"
    );
    nodes.up(1).await;
    assert!(nodes.read(1, start, end, 0).await.unwrap() == sample().bytes(start, end));
}
