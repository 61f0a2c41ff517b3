//! What a safekeeper reports about its writer's silence.

use lakebed_proto::connect;
use lakebed_proto::v1::witness_client::WitnessClient;

use crate::daemon::node::{Nodes, eventually, timeline_ref};
use crate::daemon::stream::{Stream, vote};

async fn silence(nodes: &Nodes) -> Option<u64> {
    let mut client = WitnessClient::new(connect(&nodes.address(1)).await.unwrap());
    client
        .get_writer_silence(timeline_ref())
        .await
        .unwrap()
        .into_inner()
        .millis
}

#[tokio::test(flavor = "multi_thread")]
async fn silence_counts_from_the_last_signal_and_not_across_a_restart() {
    let mut nodes = Nodes::start(1).await;
    assert_eq!(silence(&nodes).await, None);
    let mut stream = Stream::greeted(&nodes, 1, &[1]).await;
    eventually("silence", async || silence(&nodes).await > Some(200)).await;
    stream.ask(vote(1)).await.unwrap();
    assert!(silence(&nodes).await < Some(200));
    drop(stream);
    nodes.down(1).await;
    nodes.up(1).await;
    assert_eq!(silence(&nodes).await, None);
}
