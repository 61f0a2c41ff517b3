//! Memory of a table that was full is kept for the next one, and given back when there is no need of it.

use lakebed_blobstore::BlobStore;
use lakebed_layer::ValueKind;
use lakebed_pageserver::timeline::{Changes, Storage, Thresholds, Timeline};
use lakebed_pgtest::{Cluster, temp_dir};
use lakebed_types::{Lsn, PageKey};

use crate::timelines::toy::{REL, imported, managers};

const FLUSH_BYTES: usize = 9 << 20;

/// Adds so many images.
fn add(timeline: &Timeline, images: u32) {
    let (mut changes, end) = (Changes::default(), Lsn(timeline.last_record().0 + 8));
    for block in 0..images {
        let key = PageKey::Rel { rel: REL, block };
        changes.value(key, end, ValueKind::Image, |out| {
            out.extend_from_slice(&[7; 8192])
        });
    }
    timeline.publish(changes, end);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timeline_at_rest_keeps_no_memory() {
    let (cluster, local) = (Cluster::init(), temp_dir());
    let storage = Storage {
        directory: local.path().join("layers"),
        store: BlobStore::open("memory:").unwrap(),
        thresholds: Thresholds::of_size(FLUSH_BYTES),
        managers: managers(),
        disk: Default::default(),
    };
    let timeline = imported(&cluster.data_dir(), storage).await;
    // One that comes while nothing is new, and one that has a little to store.
    for little in [0, 1] {
        add(&timeline, 3000);
        assert!(timeline.wants_flush());
        timeline.flush().await.unwrap();
        // Whole chunks of a table that was more than twice as large.
        assert_eq!(timeline.memory_bytes(), 8 << 20);
        assert_eq!(timeline.sizes().memory_bytes, 8 << 20);
        if little > 0 {
            add(&timeline, little);
        }
        timeline.flush().await.unwrap();
        assert_eq!(timeline.memory_bytes(), 0);
    }
}
