//! What a compute finds when it starts.

use std::sync::Arc;

use lakebed_blobstore::BlobStore;
use lakebed_pageserver::basebackup::{BackupItem, basebackup};
use lakebed_pageserver::catalogue::Entry;
use lakebed_pageserver::timeline::{Storage, Thresholds};
use lakebed_pgtest::{Cluster, temp_dir};
use lakebed_types::{PageKey, RelTag};

use crate::timelines::branch::take_in;
use crate::timelines::toy::{REL, imported_pages, managers};

/// Postgres looks for them before it opens a table, and takes a missing one for an empty one.
#[tokio::test]
async fn directories_of_tablespaces_and_databases_are_there() {
    let (cluster, local) = (Cluster::init(), temp_dir());
    let storage = Storage {
        directory: local.path().join("t"),
        store: BlobStore::open("memory:").unwrap(),
        thresholds: Thresholds::of_size(1 << 20),
        managers: managers(),
        disk: Arc::default(),
    };
    let pages = |key: &PageKey| !matches!(key, PageKey::Rel { .. });
    let timeline = imported_pages(&cluster.data_dir(), storage, pages).await;
    let rel = |spcnode, dbnode| RelTag {
        spcnode,
        dbnode,
        ..REL
    };
    let link = |oid: u32, place: &'static str| Entry::File(format!("pg_tblspc/{oid}"), Some(place.into()));
    let before = timeline.last_record();
    take_in(
        &timeline,
        [
            link(7_001, "/used"),
            link(7_002, "/empty"),
            // Inside of the data directory.
            link(7_003, ""),
            Entry::Size(rel(7_001, 5), 1),
            Entry::Size(rel(7_001, 77), 0),
            Entry::Size(rel(7_001, 78), 1),
            Entry::Size(rel(7_003, 5), 1),
            // Its own files are in another tablespace.
            Entry::Size(rel(1663, 77), 1),
        ],
    );
    let lsn = take_in(&timeline, [Entry::Dropped(rel(7_001, 78))]);
    let items = basebackup(&timeline, lsn, before, false).unwrap();
    let place = |item: &BackupItem| match item {
        BackupItem::Directory(path) => Some(format!("{path}/")),
        BackupItem::Link { path, target } => Some(format!("{path} -> {}", target.display())),
        BackupItem::File { .. } | BackupItem::OnDemand { .. } => None,
    };
    let places = items.iter().filter_map(place);
    let mut places: Vec<String> = places
        .filter(|path| path.starts_with("pg_tblspc/7") || path == "base/77/")
        .collect();
    // Each link comes before what is behind it.
    assert_eq!(places.iter().position(|path| path.contains("PG_")), Some(3));
    places.sort();
    let version = timeline.identity.cluster.postgres_major.tablespace_directory();
    let expected = [
        "base/77/",
        "pg_tblspc/7001 -> /used",
        "pg_tblspc/7001/PG/",
        "pg_tblspc/7001/PG/5/",
        "pg_tblspc/7001/PG/77/",
        "pg_tblspc/7002 -> /empty",
        "pg_tblspc/7002/PG/",
        "pg_tblspc/7003/",
        "pg_tblspc/7003/PG/",
        "pg_tblspc/7003/PG/5/",
    ];
    assert_eq!(places, expected.map(|path| path.replace("PG", &version)));
}
