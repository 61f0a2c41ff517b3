//! Input whose LSNs are out of order is an error, and never reaches the timeline's assertions.

use std::path::Path;
use std::sync::Arc;

use lakebed_blobstore::BlobStore;
use lakebed_pageserver::manifest::{self, Place};
use lakebed_pageserver::timeline::{Changes, Timeline};
use lakebed_pgtest::{Cluster, temp_dir};
use lakebed_types::{Lsn, PageKey};

use crate::timelines::takeover::storage;
use crate::timelines::toy::imported_pages;

async fn small_timeline(home: &Path, store: &BlobStore) -> Arc<Timeline> {
    let few = |key: &PageKey| !matches!(key, PageKey::Rel { .. });
    imported_pages(&Cluster::init().data_dir(), storage(home, store), few).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_that_end_before_the_last_record_stop_ingest() {
    let (home, store) = (temp_dir(), BlobStore::open("memory:").unwrap());
    let timeline = small_timeline(home.path(), &store).await;
    let last = timeline.last_record();
    timeline.publish(Changes::default(), Lsn(last.0 - 8));
    assert_eq!(timeline.last_record(), last);
    assert!(timeline.stopped().unwrap().contains("before the last record"));
    timeline.flush().await.unwrap_err();
    timeline.control(last).expect("reads continue");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manifest_that_ends_before_its_start_or_horizon_is_refused() {
    let (home, store) = (temp_dir(), BlobStore::open("memory:").unwrap());
    let identity = small_timeline(home.path(), &store).await.identity.clone();
    let place = Place::new(&store, identity.tenant, identity.shard, identity.timeline);
    let start = identity.start.0;
    for (horizon, end) in [(0, start - 8), (start + 8, start)] {
        let mut claimed = manifest::claim(&place, identity.generation)
            .await
            .unwrap()
            .unwrap();
        (claimed.0.horizon, claimed.0.disk_consistent) = (Lsn(horizon), Lsn(end));
        let opened = Timeline::open(identity.clone(), None, storage(home.path(), &store), claimed);
        let error = opened.await.map(drop).unwrap_err().to_string();
        assert!(error.contains("its layers end at"), "{error}");
    }
}
