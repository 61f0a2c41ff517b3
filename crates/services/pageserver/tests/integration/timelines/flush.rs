//! What a flush promises, whatever became of the ones before: what came before the call is stored when it returns, and only layers that
//! count take space.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use lakebed_blobstore::BlobStore;
use lakebed_pageserver::manifest::{self, ManifestError, Place};
use lakebed_pageserver::timeline::{Storage, Thresholds, Timeline, TimelineError};
use lakebed_pgtest::{Cluster, temp_dir};
use lakebed_types::{Generation, PageKey};

use crate::timelines::model::faulty::{Faulty, in_steps};
use crate::timelines::records::{Expected, Numbers, ingest, make_some};
use crate::timelines::toy::{imported_pages, managers, reopened};

fn storage(directory: &Path, store: &BlobStore) -> Storage {
    Storage {
        directory: directory.to_owned(),
        disk: Arc::default(),
        store: store.clone(),
        thresholds: Thresholds::of_size(1 << 20),
        managers: managers(),
    }
}

async fn timeline(directory: &Path, store: &BlobStore) -> Arc<Timeline> {
    let few = |key: &PageKey| !matches!(key, PageKey::Rel { .. });
    imported_pages(&Cluster::init().data_dir(), storage(directory, store), few).await
}

/// Some changes of pages.
fn work(timeline: &Arc<Timeline>, seed: u64) {
    let last = timeline.last_record();
    let records = make_some(&mut Numbers(seed), last, &mut Expected::default(), (10, 4));
    ingest(timeline, &records);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_stores_what_came_since_one_that_failed() {
    let (home, faulty) = (temp_dir(), Faulty::new(&Arc::default(), 1, None));
    let store = faulty.store();
    let timeline = timeline(&home.path().join("a"), &store).await;
    work(&timeline, 1);
    faulty.failing(1000);
    timeline.flush().await.unwrap_err();
    faulty.failing(0);
    // No WAL has it.
    let slot = Bytes::from_static(b"a replication slot");
    let path = "pg_replslot/s/state";
    timeline.put_file(path.to_owned(), Some(slot.clone())).unwrap();
    timeline.flush().await.unwrap();
    let next = reopened(&timeline, &store, storage(&home.path().join("b"), &store)).await;
    assert_eq!(next.last_record(), timeline.last_record());
    assert_eq!(
        next.catalogue(|catalogue| catalogue.file(path, next.last_record())),
        Some(slot)
    );
}

fn files(directory: &Path) -> BTreeSet<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_that_nobody_waits_for_leaves_no_files_that_nobody_knows() {
    let (home, faulty) = (temp_dir(), Faulty::new(&Arc::default(), 1, None));
    let directory = home.path().join("a");
    let timeline = timeline(&directory, &faulty.store()).await;
    for steps in 0..12 {
        work(&timeline, steps);
        let _ = in_steps(steps, timeline.flush()).await;
    }
    timeline.flush().await.unwrap();
    let map = timeline.layer_map();
    let named = map.layers().map(|desc| directory.join(desc.id.to_string()));
    assert_eq!(files(&directory), named.collect::<BTreeSet<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_that_was_superseded_uploads_nothing_more() {
    let (home, faulty) = (temp_dir(), Faulty::new(&Arc::default(), 1, None));
    let store = faulty.store();
    let timeline = timeline(&home.path().join("a"), &store).await;
    let identity = &timeline.identity;
    let place = Place::new(&store, identity.tenant, identity.shard, identity.timeline);
    manifest::claim(&place, Generation(2)).await.unwrap().unwrap();
    let mut objects = Vec::new();
    for seed in 0..4 {
        work(&timeline, seed);
        let refused = timeline.flush().await;
        assert!(
            matches!(
                refused,
                Err(TimelineError::Manifest(ManifestError::Superseded { .. }))
            ),
            "{refused:?}"
        );
        objects.push(store.list(place.directory()).await.unwrap().len());
    }
    // The first one finds out.
    assert_eq!(objects[1..], [objects[0]; 3]);
}
