//! Whoever takes a timeline over has all that the owner before said to be stored, however often a takeover was interrupted.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use lakebed_blobstore::BlobStore;
use lakebed_pageserver::manifest::{self, Place};
use lakebed_pageserver::timeline::{Identity, Storage, Thresholds, Timeline};
use lakebed_pgtest::{Cluster, temp_dir};
use lakebed_types::{Generation, PageKey};

use crate::timelines::model::faulty::{Faulty, in_steps};
use crate::timelines::toy::{imported_pages, managers};

const FILE: &str = "postgresql.auto.conf";

pub fn storage(directory: &Path, store: &BlobStore) -> Storage {
    Storage {
        directory: directory.to_owned(),
        disk: Arc::default(),
        store: store.clone(),
        thresholds: Thresholds::of_size(1 << 20),
        managers: managers(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_stored_while_a_takeover_was_interrupted_is_there() {
    let (home, store) = (temp_dir(), Faulty::new(&Arc::default(), 1, None).store());
    let few = |key: &PageKey| !matches!(key, PageKey::Rel { .. });
    let first = storage(&home.path().join("1"), &store);
    let mut owner = imported_pages(&Cluster::init().data_dir(), first, few).await;
    let place = {
        let Identity {
            tenant,
            shard,
            timeline,
            ..
        } = owner.identity;
        Place::new(&store, tenant, shard, timeline)
    };
    let mut accepted = 0;
    // It is interrupted after so many steps, and the owner before stores something between two of them.
    for (before, after) in (0..8).flat_map(|before| (0..8).map(move |after| (before, after))) {
        let next = Generation(owner.identity.generation.0 + 1);
        let setting = Bytes::from(format!("work_mem = {before}{after}kB"));
        let stored = {
            let mut claim = pin!(manifest::claim(&place, next));
            let _ = in_steps(before, claim.as_mut()).await;
            owner.put_file(FILE.to_owned(), Some(setting.clone())).unwrap();
            let stored = owner.flush().await.is_ok();
            if stored {
                let _ = in_steps(after, claim).await;
            }
            stored
        };
        // By the same node, or by another one.
        let generation = Generation(next.0 + after % 2);
        let claimed = manifest::claim(&place, generation).await.unwrap().unwrap();
        let identity = Identity {
            generation,
            ..owner.identity.clone()
        };
        let directory = home.path().join(generation.0.to_string());
        let opened = Timeline::open(identity, None, storage(&directory, &store), claimed);
        owner = opened.await.unwrap();
        let found = owner.catalogue(|catalogue| catalogue.file(FILE, owner.last_record()));
        if stored {
            assert_eq!(
                found,
                Some(setting),
                "interrupted after {before} and {after} steps"
            );
            accepted += 1;
        }
    }
    assert!((8..64).contains(&accepted), "{accepted}");
}
