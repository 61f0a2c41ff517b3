//! Which WAL replication slots hold back, by the files that Postgres writes.

use std::sync::Arc;

use bytes::Bytes;
use lakebed_blobstore::BlobStore;
use lakebed_pageserver::replication_slots::oldest_wal;
use lakebed_pageserver::timeline::{Storage, Thresholds};
use lakebed_pgtest::{Cluster, Stop, temp_dir};
use lakebed_types::Lsn;

use crate::timelines::toy::{imported, managers};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slot_that_is_furthest_behind_says_which_wal_is_needed() {
    let (mut cluster, local) = (Cluster::init(), temp_dir());
    let storage = Storage {
        directory: local.path().to_owned(),
        store: BlobStore::open("memory:").unwrap(),
        thresholds: Thresholds::of_size(1 << 20),
        managers: managers(),
        disk: Arc::default(),
    };
    let timeline = imported(&cluster.data_dir(), storage).await;
    assert_eq!(oldest_wal(&timeline), Lsn::INVALID, "no slot");

    cluster.start(&[]);
    let mut slots = Vec::new();
    for name in ["later", "latest"] {
        cluster.sql("create table t as select 1; drop table t; checkpoint");
        cluster.sql(&format!(
            "select pg_create_physical_replication_slot('{name}', true)"
        ));
        let lsn = cluster.sql(&format!(
            "select restart_lsn from pg_replication_slots where slot_name = '{name}'"
        ));
        slots.push((name, lsn.parse::<Lsn>().unwrap()));
    }
    cluster.stop(Stop::Clean);
    let state = |name: &str| std::fs::read(cluster.data_dir().join(path(name))).unwrap();
    let put = |name: &str, content: Option<Vec<u8>>| timeline.put_file(path(name), content.map(Bytes::from));
    for (name, lsn) in slots.iter().rev() {
        put(name, Some(state(name))).unwrap();
        assert_eq!(oldest_wal(&timeline), *lsn, "{name}");
    }
    assert!(slots[0].1 < slots[1].1);

    // One of a parent reads nothing here, and neither does what is no slot.
    let (old, known) = (timeline.identity.start.0 - 8, slots[0].1.0.to_le_bytes());
    let of_parent = state("later");
    let at = of_parent.windows(8).position(|bytes| bytes == known).unwrap();
    let of_parent = [&of_parent[..at], &old.to_le_bytes(), &of_parent[at + 8..]].concat();
    put("parent", Some(of_parent)).unwrap();
    put("short", Some(state("later")[..100].to_vec())).unwrap();
    assert_eq!(oldest_wal(&timeline), slots[0].1);

    put("later", None).unwrap();
    assert_eq!(oldest_wal(&timeline), slots[1].1, "it was dropped");
}

fn path(slot: &str) -> String {
    format!("pg_replslot/{slot}/state")
}
