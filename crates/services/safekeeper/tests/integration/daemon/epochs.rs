//! A safekeeper after a disaster recovery, and one whose disk is older than the archive.

use lakebed_proto::{epoch, v1};
use lakebed_quorum::membership::Membership;
use lakebed_safekeeper::backup::archive::Archive;
use lakebed_safekeeper::backup::objects::WalObject;
use lakebed_safekeeper::control_file;
use lakebed_types::{Epoch, NodeId, PgVersion, Term};
use lakebed_walframe::build::cuts;
use lakebed_walframe::{Header, ObjectBuilder};
use tonic::Code;

use crate::daemon::backup::{backed_up, config};
use crate::daemon::driver::Driver;
use crate::daemon::feeding::Feed;
use crate::daemon::node::{Nodes, TENANT, TIMELINE, create_request, eventually, timeline_ref};
use crate::daemon::sample::{SEGMENT, sample};
use crate::daemon::stream::{Stream, append, durable, elected, greeting, vote};

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_timeline_has_its_own_archive_and_refuses_the_earlier_site() {
    let (nodes, later) = (Nodes::start_with(1, config(4, 3600)).await, Epoch::new(3));
    let mut client = nodes.client(1).await;
    let delete = || v1::DeleteTimelineRequest {
        timeline: Some(timeline_ref()),
        node_id: 1,
    };
    let mut create = create_request(&[1]);
    create.membership.as_mut().unwrap().generation = later.first_generation().0;
    assert_eq!(
        client.create_timeline(create.clone()).await.unwrap_err().code(),
        Code::FailedPrecondition
    );
    client.delete_timeline(delete()).await.unwrap();
    client.create_timeline(create).await.unwrap();

    let membership = Membership {
        generation: later.first_generation(),
        ..durable(&[1]).membership
    };
    let (driver, end) = (
        Driver::start_as(&nodes.addresses, membership, 0),
        sample().at_percent(2),
    );
    assert!(driver.won().await.0 > later.first_term());
    driver.commit(end).await;
    backed_up(&nodes, &[1], end).await;
    let reaches = async |epoch| {
        let archive = Archive::new(nodes.store().in_epoch(epoch), (TENANT, TIMELINE));
        archive
            .list()
            .await
            .unwrap()
            .iter()
            .any(|(object, _)| object.end == end)
    };
    let refusals = [
        Stream::open(&nodes, 1)
            .await
            .ask(greeting(&[1]))
            .await
            .unwrap_err(),
        client.delete_timeline(delete()).await.unwrap_err(),
        client
            .give_up_timeline(epoch::request(delete(), Epoch::new(2)))
            .await
            .unwrap_err(),
    ];
    assert_eq!(
        refusals.map(|status| status.code()),
        [Code::FailedPrecondition; 3]
    );
    assert!(reaches(later).await && !reaches(Epoch::ORIGINAL).await);
    client
        .give_up_timeline(epoch::request(delete(), later))
        .await
        .unwrap();
    assert!(!reaches(later).await);
}

/// A safekeeper without WAL, and the path of an object of term 2 with other WAL than the sample's first 4%.
async fn behind_the_archive() -> (Nodes, String) {
    let mut nodes = Nodes::start_with(1, config(4, 3600)).await;
    nodes.down(1).await;
    let (begin, end) = (sample().start, sample().at_percent(4));
    let mut builder = ObjectBuilder::new(Header {
        pg_version: PgVersion::V15,
        segment_bytes: SEGMENT,
        system_id: sample().system_id,
        begin,
        end,
    });
    for cut in cuts(begin, &[end], 1) {
        builder.frame(&cut, &vec![7; (cut.range.end.0 - cut.range.start.0) as usize]);
    }
    let object = WalObject {
        begin,
        end,
        term: Term(2),
        node: NodeId(1),
        whole: false,
    };
    let path = Archive::new(nodes.store(), (TENANT, TIMELINE)).path(&object);
    let bytes = builder.finish(&control_file::encode(&durable(&[1])));
    nodes.store().put(&path, bytes.into()).await.unwrap();

    nodes.up(1).await;
    (nodes, path)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_disk_elects_no_writer_that_would_replace_archived_wal() {
    let (nodes, _) = behind_the_archive().await;
    let (begin, end) = (sample().start, sample().at_percent(4));
    let ask = async |message| Stream::greeted(&nodes, 1, &[1]).await.ask(message).await;
    let from_start = |term| elected(&[(0, begin), (term, begin)], begin);
    // A slow listing may outlast an election's wait. A vote for term 0 changes nothing.
    eventually("the listing", async || {
        ask(vote(0))
            .await
            .is_err_and(|status| status.code() == Code::FailedPrecondition)
    })
    .await;
    for message in [vote(1), vote(2), from_start(1), from_start(3)] {
        assert!(ask(message).await.unwrap_err().message().contains("old copies"));
    }
    // As for a member that was only down.
    for message in [
        from_start(2),
        vote(3),
        elected(&[(0, begin), (2, begin), (3, end)], begin),
    ] {
        ask(message).await.unwrap();
    }
    assert_eq!(nodes.status(1).await.term, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeline_stops_if_the_archive_has_other_wal_at_its_lsns() {
    let (nodes, path) = behind_the_archive().await;
    let (begin, end) = (sample().start, sample().at_percent(1));
    let mut stream = Stream::greeted(&nodes, 1, &[1]).await;
    stream
        .ask(elected(&[(0, begin), (2, begin)], begin))
        .await
        .unwrap();
    stream
        .ask(append(2, begin, sample().bytes(begin, end), begin))
        .await
        .unwrap();
    stream.send(append(2, end, Default::default(), end)).await;
    eventually("the timeline to stop", async || {
        nodes.status(1).await.stopped_reason.contains("an old copy")
    })
    .await;
    assert_eq!(nodes.status(1).await.backup_lsn, begin.0);
    assert!(nodes.store().size(&path).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_safekeeper_feeds_no_shard_of_the_new_site() {
    let nodes = Nodes::start_with(1, config(4, 3600)).await;
    Driver::start(&nodes.addresses, 1, 0)
        .commit(sample().at_percent(1))
        .await;
    let feed = async |epoch| {
        let generation = Epoch::new(epoch).first_generation().0;
        Feed::start(&nodes, 0, generation, sample().start)
            .await
            .batch()
            .await
    };
    // A branch that is created after a recovery has its WAL in the original epoch.
    feed(1).await.unwrap();
    nodes.supersede(1).await;
    assert!(feed(2).await.unwrap_err().message().contains("has replaced"));
}
