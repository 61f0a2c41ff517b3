//! What a pageserver serves and refuses while it cannot reach object storage.

use std::sync::Arc;
use std::time::Duration;

use lakebed_blobstore::{BlobStore, Limits};
use lakebed_pageserver::node::{Attachment, Node};
use lakebed_pageserver::service::PageService;
use lakebed_proto::v1::pageserver_server::Pageserver;
use lakebed_proto::{convert, v1};
use lakebed_s3test::{CREDENTIALS, MemoryS3, S3Server};
use lakebed_types::data_directory::GLOBAL_TABLESPACE;
use lakebed_types::{Epoch, Generation, TimelineId};
use tonic::Request;

use crate::daemon::deletion::{Family, node};
use crate::daemon::node::{TENANT, TIMELINE as ROOT, attach_to, import, shard};

fn open(server: &MemoryS3) -> BlobStore {
    let credentials = CREDENTIALS.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let limits = Limits {
        attempts: 1,
        ..Limits::default()
    };
    BlobStore::open_as(&S3Server::store(&server.address, ""), limits, credentials).unwrap()
}

async fn relations(node: &Arc<Node>, timeline: TimelineId) -> Option<v1::ListRelationsResponse> {
    let request = v1::ListRelationsRequest {
        timeline: Some(convert::timeline_ref(TENANT, timeline)),
        at: Some(v1::ReadPoint {
            lsn: 1 << 40,
            not_modified_since: 0,
        }),
        tablespace: GLOBAL_TABLESPACE,
        ..Default::default()
    };
    let response = PageService::new(node.clone())
        .list_relations(Request::new(request))
        .await;
    response.ok().map(tonic::Response::into_inner)
}

#[tokio::test]
async fn a_local_manifest_serves_only_wal_data_of_its_epoch_and_of_attached_timelines() {
    let family = Family::new().await;
    let child = family.timelines[1].timeline;
    let expected = relations(&family.node, child).await;
    assert!(!expected.as_ref().unwrap().relations.is_empty());
    family.node.stop().await;

    let server = MemoryS3::start();
    server.bucket().error = Some((503, "SlowDown"));
    let again = node(&family.home.path().join("1"), &open(&server));
    let attach = async |generation| {
        let attachment = Attachment {
            tenant: TENANT,
            shard: shard(),
            generation,
            timelines: family.timelines.clone(),
            retired: false,
        };
        again.attach(attachment).await.unwrap_err();
    };
    while again.store_failure().is_none() {
        attach(Generation(5)).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(relations(&again, child).await, expected);
    // Base backups and auxiliary files use this lookup.
    assert!(again.catalogue_of(TENANT, child).await.is_err());

    again
        .delete_timeline((TENANT, shard()), Generation(5), child)
        .await
        .unwrap_err();
    assert_eq!(relations(&again, child).await, None);
    assert_eq!(relations(&again, ROOT).await, expected);

    attach(Epoch::new(1).first_generation()).await;
    assert_eq!(relations(&again, ROOT).await, None);
}

#[tokio::test]
async fn only_statistics_and_unchanged_files_are_acknowledged_without_the_store() {
    let (server, home) = (MemoryS3::start(), tempfile::tempdir().unwrap());
    let node = node(home.path(), &open(&server));
    let taken = import(&node, &lakebed_pgtest::Cluster::init().data_dir()).await;
    attach_to(&node, taken.cluster, Vec::new()).await;
    let service = PageService::new(node.clone());
    let put = async |path: &str, content: &'static str| {
        let request = v1::PutFileRequest {
            timeline: Some(convert::timeline_ref(TENANT, ROOT)),
            path: path.to_owned(),
            content: content.into(),
            ..Default::default()
        };
        service.put_file(Request::new(request)).await.is_ok()
    };
    assert!(put("pg_hba.conf", "old").await);
    server.bucket().error = Some((503, "SlowDown"));
    while node.store_failure().is_none() {
        assert!(!put("postgresql.auto.conf", "frozen").await);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(put("pg_hba.conf", "old").await);
    assert!(put("pg_stat/pgstat.stat", "new").await);
    // A retry finds its content in memory, which is not enough.
    assert!(!put("postgresql.auto.conf", "frozen").await);
    assert!(!put("pg_hba.conf", "new").await);
}
