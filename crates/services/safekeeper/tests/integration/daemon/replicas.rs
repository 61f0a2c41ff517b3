//! What a replica's stream changes for the proposer.

use lakebed_proto::v1;

use crate::daemon::node::{Nodes, soon, timeline_ref};
use crate::daemon::sample::sample;
use crate::daemon::stream::{Stream, append, elected, vote};

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_reported_to_the_proposer_and_gets_only_committed_wal() {
    let (nodes, wal) = (Nodes::start(1).await, sample());
    let mut proposer = Stream::greeted(&nodes, 1, &[1]).await;
    proposer.ask(vote(1)).await.unwrap();
    proposer
        .ask(elected(&[(0, wal.start), (1, wal.start)], wal.start))
        .await
        .unwrap();
    assert!(!proposer.has_replicas);

    let request = v1::FollowWalRequest {
        timeline: Some(timeline_ref()),
        begin_lsn: wal.start.0,
    };
    let mut client = nodes.client(1).await;
    let mut replica = client.follow_wal(request).await.unwrap().into_inner();
    let (mut end, mut received) = (wal.start, Vec::new());
    // Each append commits the previous one. The sizes make the source alternate between memory and the files.
    for bytes in [100, 100, 100, 300 << 10, 100, 100, 300 << 10, 100, 100] {
        let (commit, records) = (end, wal.whole_records(end, end.checked_add(bytes).unwrap()));
        end.0 += records.len() as u64;
        proposer.ask(append(1, commit, records, commit)).await.unwrap();
        let expected = wal.bytes(wal.start, commit);
        while received.len() < expected.len() {
            received.extend(soon("WAL", replica.message()).await.unwrap().unwrap().wal);
        }
        assert!(received == expected, "up to {commit}");
    }
    assert!(proposer.has_replicas);

    drop(replica);
    soon("the proposer to learn that the replica has left", async {
        while proposer.has_replicas {
            proposer
                .ask(append(1, end, Default::default(), end))
                .await
                .unwrap();
        }
    })
    .await;
}
