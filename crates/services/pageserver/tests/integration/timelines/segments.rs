//! The sizes of imported relations with several segments.

use std::fs::File;

use lakebed_pageserver::catalogue::Entry;
use lakebed_pageserver::import::{Circumstances, Import};
use lakebed_types::data_directory::RELATION_SEGMENT_BLOCKS as FULL;

#[test]
fn a_relation_ends_in_its_first_segment_that_is_not_full() {
    let cluster = lakebed_pgtest::Cluster::init();
    let rows = [
        ([5, 0, 0], 5),
        ([0, 0, 0], 0),
        ([5, 0, 3], 5),
        ([FULL, 2, 0], FULL + 2),
    ];
    for (relation, (segments, _)) in (90_000..).zip(rows) {
        for (suffix, blocks) in ["", ".1", ".2"].into_iter().zip(segments) {
            let file = File::create(cluster.data_dir().join(format!("base/1/{relation}{suffix}")));
            file.unwrap().set_len(u64::from(blocks) * 8192).unwrap();
        }
    }
    let import = Import::open(
        &cluster.data_dir(),
        lakebed_types::ShardIdentity::new(0, lakebed_types::ShardCount::new(1).unwrap()).unwrap(),
        Circumstances::default(),
    );
    let (_, rest) = import
        .unwrap()
        .read(1 << 20, &mut |_| Ok(Default::default()))
        .unwrap();
    let sizes = rest.entries.iter().filter_map(|(_, entry)| match entry {
        Entry::Size(rel, blocks) if rel.relnode >= 90_000 => Some(*blocks),
        _ => None,
    });
    assert_eq!(Vec::from_iter(sizes), rows.map(|(_, size)| size));
}
