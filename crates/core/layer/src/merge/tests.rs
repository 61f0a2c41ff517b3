use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;

use bytes::Bytes;
use lakebed_types::{Generation, Lsn, ShardCount, ShardIdentity, SlruKind};

use super::*;
use crate::format::{Codec, IndexCache, LayerWriter, ReadCount};
use crate::{
    Chain, DeadBytes, Edit, LayerMap, Merged, Plan, PlanPolicy, Replayed, Value, ValueKind, plan, read,
};

fn key(page: u64) -> PageKey {
    PageKey::Slru {
        kind: SlruKind::Clog,
        page,
    }
}

fn id(number: u64) -> LayerId {
    LayerId {
        generation: Generation(1),
        number,
    }
}

fn value(kind: ValueKind, page: u64, lsn: u64) -> Value {
    let body = format!("{kind:?} of {page} at {lsn} ").repeat(40);
    Value {
        kind,
        body: body.into(),
    }
}

/// No image is made of these; lives of some pages ended.
#[derive(Default)]
struct NoImages(BTreeMap<PageKey, Vec<Lsn>>);

impl MakeImage for NoImages {
    type Error = Infallible;

    fn read(&mut self, _: &PageKey, _: Lsn) -> Result<Option<Bytes>, Infallible> {
        Ok(None)
    }

    fn ends(&mut self, key: &PageKey) -> Vec<Lsn> {
        self.0.get(key).cloned().unwrap_or_default()
    }

    fn image(&mut self, _: &PageKey, _: Lsn, _: &[(Lsn, Value)]) -> Result<Option<Bytes>, Infallible> {
        Ok(None)
    }
}

struct Numbered(u64);

impl NewLayers for Numbered {
    type Sink = Vec<u8>;

    fn create(&mut self, _: LayerKind) -> std::io::Result<(LayerId, Vec<u8>)> {
        self.0 += 1;
        Ok((id(self.0), Vec::new()))
    }
}

/// Layers in memory, and the map.
struct Store {
    map: LayerMap,
    readers: BTreeMap<LayerId, Arc<LayerReader<Bytes>>>,
}

const PAGES: u64 = 100;
const POLICY: PlanPolicy = PlanPolicy {
    level0: 2,
    rewrite: u64::MAX,
    layer_bytes: 10_000,
    history: 9,
    waste: 1,
    replayed: 3,
    catalogue: 9,
};

impl Store {
    /// Two level-0 layers: a value that stands alone for each page, then one more and a delta for each.
    fn new() -> Store {
        let mut store = Store {
            map: LayerMap::default(),
            readers: BTreeMap::new(),
        };
        for number in 1..3 {
            let mut writer = LayerWriter::new(Vec::new(), id(number), LayerKind::Level0, Codec::Lz4).unwrap();
            for page in 0..PAGES {
                for (kind, lsn) in [
                    (ValueKind::Base, 10 * number + 1),
                    (ValueKind::Delta, 10 * number + 2),
                ] {
                    writer
                        .value(&key(page), Lsn(lsn), &value(kind, page, lsn))
                        .unwrap();
                }
            }
            let (bytes, desc) = writer
                .finish(Lsn(10 * number), Lsn(10 * number + 10), &[])
                .unwrap();
            store.add(bytes, desc);
            store.map = store.map.apply(&Edit::Flush(vec![desc])).unwrap().0;
        }
        store
    }

    fn add(&mut self, bytes: Vec<u8>, desc: LayerDesc) {
        let reader = LayerReader::open(Bytes::from(bytes), desc.id, desc.bytes).unwrap();
        reader.verify().unwrap();
        assert_eq!(*reader.desc(), desc);
        self.readers.insert(desc.id, Arc::new(reader));
    }

    fn merge(&self) -> Option<Merge<Bytes, Vec<u8>>> {
        self.merge_of(0, 1)
    }

    /// What a shard merges.
    fn merge_of(&self, index: u8, count: u8) -> Option<Merge<Bytes, Vec<u8>>> {
        self.merge_read((index, count), &Replayed::default())
    }

    /// What it merges after so much was read.
    fn merge_read(&self, (index, count): (u8, u8), replayed: &Replayed) -> Option<Merge<Bytes, Vec<u8>>> {
        let points = ReadPoints::since(Lsn(0));
        let known = (&DeadBytes::default(), replayed);
        let Plan::Merge(job) = plan(&self.map, &points, &POLICY, known)? else {
            panic!("no catalogue here");
        };
        let rules = MergeRules {
            images: ImagePolicy::default(),
            points,
            layer_bytes: POLICY.layer_bytes,
            shard: ShardIdentity::new(index, ShardCount::new(count).unwrap()).unwrap(),
        };
        let readers = job.inputs().iter().map(|id| self.readers[id].clone()).collect();
        Some(Merge::new(job, rules, readers))
    }

    fn apply(&mut self, finished: Finished<Vec<u8>>) {
        for (bytes, desc) in finished.sinks {
            self.add(bytes, desc);
        }
        self.map = self.map.apply(&finished.edit).unwrap().0;
    }

    /// The page at an LSN, and what it cost.
    fn read(&self, page: u64, lsn: u64) -> (Vec<(Lsn, Value)>, ReadCount) {
        let (mut chain, mut count) = (Chain::new(Lsn(0), Lsn(lsn)), ReadCount::default());
        let open = |id| Ok::<_, ReadError>(self.readers[&id].clone());
        read(
            &self.map,
            &key(page),
            &mut chain,
            &IndexCache::new(0),
            &mut count,
            open,
        )
        .unwrap();
        (chain.into_values().collect(), count)
    }

    fn check_reads(&self) {
        for page in 0..PAGES {
            for (lsn, base) in [(15, 11), (25, 21)] {
                let deltas = [ValueKind::Base, ValueKind::Delta].into_iter().zip(base..);
                let expected: Vec<_> = deltas
                    .map(|(kind, lsn)| (Lsn(lsn), value(kind, page, lsn)))
                    .collect();
                let (found, count) = self.read(page, lsn);
                assert_eq!(found, expected, "page {page} at {lsn}");
                assert_eq!(count.data_blocks, 1, "page {page} at {lsn}");
            }
        }
    }
}

#[test]
fn each_cut_counts_and_a_merge_that_is_given_up_goes_on_from_the_last() {
    let (mut store, mut layers, mut cuts, mut pages) = (Store::new(), Numbered(100), 0, 0);
    while let Some(mut merge) = store.merge() {
        // Given up some pages after a cut.
        let mut since_cut = None;
        loop {
            match merge.step(&mut layers, &mut NoImages::default()).unwrap() {
                Step::Page => since_cut = since_cut.map(|pages| pages + 1),
                Step::Cut(finished) => {
                    store.apply(*finished);
                    (cuts, since_cut) = (cuts + 1, Some(0));
                    store.check_reads();
                }
                Step::Done(finished) => {
                    store.apply(*finished);
                    break;
                }
            }
            if since_cut == Some(3) {
                break;
            }
        }
        pages += merge.count().pages;
    }
    store.check_reads();
    assert!(cuts > 3, "{cuts} cuts");
    assert!(
        (PAGES..PAGES + 4 * cuts).contains(&pages),
        "{pages} pages were merged, {cuts} cuts"
    );
    assert_eq!(store.map.level0_layers().count(), 0);
    let sizes: Vec<u64> = store.map.layers().map(|desc| desc.bytes).collect();
    assert!(
        sizes.iter().all(|bytes| *bytes < 2 * POLICY.layer_bytes),
        "{sizes:?}"
    );
}

/// The page is its newest value's body.
struct Newest;

impl MakeImage for Newest {
    type Error = Infallible;

    fn read(&mut self, _: &PageKey, _: Lsn) -> Result<Option<Bytes>, Infallible> {
        Ok(None)
    }

    fn ends(&mut self, _: &PageKey) -> Vec<Lsn> {
        Vec::new()
    }

    fn image(&mut self, _: &PageKey, _: Lsn, values: &[(Lsn, Value)]) -> Result<Option<Bytes>, Infallible> {
        Ok(values.last().map(|(_, value)| value.body.clone()))
    }
}

#[test]
fn pages_that_are_read_often_get_an_image_of_their_newest_version() {
    let (mut store, mut layers, mut replayed) = (Store::new(), Numbered(100), Replayed::default());
    let all = (0, 1);
    let mut merge_all = |store: &mut Store, replayed: &mut Replayed| {
        let mut images = 0;
        while let Some(mut merge) = store.merge_read(all, replayed) {
            loop {
                let (finished, done) = match merge.step(&mut layers, &mut Newest).unwrap() {
                    Step::Page => continue,
                    Step::Cut(finished) => (finished, false),
                    Step::Done(finished) => (finished, true),
                };
                if let Edit::Merge(merged) = &finished.edit {
                    replayed.forget(&merged.pages.from);
                }
                store.apply(*finished);
                if done {
                    break;
                }
            }
            images += merge.count().images;
        }
        images
    };
    // Level 0 is merged as ever, without.
    assert_eq!(merge_all(&mut store, &mut replayed), 0);
    store.check_reads();
    let read = |store: &Store, replayed: &mut Replayed, deltas| {
        let pages = (0..PAGES).filter(|page| replayed.add(&store.map, &key(*page), deltas, &POLICY));
        pages.count()
    };
    assert_eq!(read(&store, &mut replayed, 2), 0);
    assert_eq!(merge_all(&mut store, &mut replayed), 0);
    // Each partition has paid once with this.
    let partitions = store
        .map
        .partitions()
        .filter(|(_, partition)| partition.current.is_some());
    let partitions = partitions.count();
    assert_eq!(read(&store, &mut replayed, 1), partitions);
    assert_eq!(merge_all(&mut store, &mut replayed), PAGES);
    for page in 0..PAGES {
        let (newest, count) = store.read(page, 25);
        let body = value(ValueKind::Delta, page, 22).body;
        let kind = ValueKind::Image;
        assert_eq!(newest, [(Lsn(22), Value { kind, body })]);
        assert_eq!(count.data_blocks, 1);
        // What was before is what it was.
        let before = [(Lsn(21), value(ValueKind::Base, page, 21))];
        assert_eq!(store.read(page, 21).0, before);
    }
    assert_eq!(replayed, Replayed::default());
}

#[test]
fn what_a_merge_does_is_counted() {
    let store = Store::new();
    let (mut merge, mut layers) = (store.merge().unwrap(), Numbered(100));
    loop {
        if let Step::Done(_) = merge.step(&mut layers, &mut NoImages::default()).unwrap() {
            break;
        }
    }
    let count = merge.count();
    assert_eq!(
        (count.pages, count.values, count.dropped, count.images),
        (PAGES, 4 * PAGES, 0, 0)
    );
    let inputs: u64 = store.map.layers().map(|desc| desc.bytes).sum();
    assert!(
        count.bytes_read <= inputs && count.bytes_read > inputs / 2,
        "{count:?} of {inputs}"
    );
    assert!(count.bytes_written > 0);
}

#[test]
fn an_older_layer_of_history_may_have_later_values_of_other_pages() {
    let mut store = Store {
        map: LayerMap::default(),
        readers: BTreeMap::new(),
    };
    // Page 1 has a version at 70, in history since one at 90 came; page 2 became history later, though it is older.
    let mut layer = |number, kind, values: &[(u64, u64)]| {
        let mut writer = LayerWriter::new(Vec::new(), id(number), kind, Codec::Lz4).unwrap();
        for (page, lsn) in values {
            let value = value(ValueKind::Base, *page, *lsn);
            writer.value(&key(*page), Lsn(*lsn), &value).unwrap();
        }
        let lsns = values.iter().map(|(_, lsn)| Lsn(*lsn));
        let range = (lsns.clone().min().unwrap(), lsns.max().unwrap());
        let (bytes, desc) = writer.finish(range.0, range.1, &[]).unwrap();
        store.add(bytes, desc);
        desc
    };
    let older = layer(1, LayerKind::History, &[(1, 70)]);
    let newer = layer(2, LayerKind::History, &[(2, 50)]);
    let current = layer(3, LayerKind::Current, &[(1, 90), (2, 91)]);
    for (through, history, current) in [(90, older, None), (91, newer, Some(current))] {
        let (pages, of) = store.map.partitions().next().unwrap();
        let merged = Merged {
            pages,
            of: of.clone(),
            through: Lsn(through),
            current,
            history: Some(history),
            superseded: None,
            pinned: Vec::new(),
            reclaimed: None,
        };
        store.map = store.map.apply(&Edit::Merge(Box::new(merged))).unwrap().0;
    }
    let mut chain = Chain::new(Lsn(60), Lsn(80));
    let open = |id| Ok::<_, ReadError>(store.readers[&id].clone());
    let (cache, mut count) = (IndexCache::new(0), ReadCount::default());
    read(&store.map, &key(1), &mut chain, &cache, &mut count, open).unwrap();
    assert_eq!(chain.values().map(|value| value.lsn.0).collect::<Vec<_>>(), [70]);
    assert_eq!(count.data_blocks, 1);
}

/// Names for layers of a later generation.
struct OfLater(u64);

impl NewLayers for OfLater {
    type Sink = Vec<u8>;

    fn create(&mut self, _: LayerKind) -> std::io::Result<(LayerId, Vec<u8>)> {
        self.0 += 1;
        let generation = Generation(2);
        Ok((
            LayerId {
                generation,
                ..id(self.0)
            },
            Vec::new(),
        ))
    }
}

#[test]
fn what_was_copied_at_a_split_is_rewritten_once_without_what_is_another_shards() {
    // These pages are all of shard 0.
    for (index, pages) in [(0, PAGES), (1, 0)] {
        let (mut store, mut layers, mut merged) = (Store::new(), OfLater(0), 0);
        store.map = store.map.of_split(Generation(1));
        assert_eq!(store.map.copies().count(), 2);
        while let Some(mut merge) = store.merge_of(index, 2) {
            merged += 1;
            assert!(merged < 100, "it does not end");
            loop {
                match merge.step(&mut layers, &mut NoImages::default()).unwrap() {
                    Step::Page => {}
                    Step::Cut(finished) => store.apply(*finished),
                    Step::Done(finished) => {
                        store.apply(*finished);
                        break;
                    }
                }
            }
        }
        assert_eq!(store.map.copies().count(), 0);
        let current = store.map.layers().filter(|desc| desc.kind == LayerKind::Current);
        assert_eq!(
            current.map(|desc| desc.pages).sum::<u64>(),
            pages,
            "shard {index}"
        );
        match index {
            0 => store.check_reads(),
            _ => assert_eq!(store.map.layers().count(), 0),
        }
    }
}

#[test]
fn a_page_whose_life_ended_has_no_current_version() {
    let mut store = Store::new();
    let ends = |lsn: u64, pages: Range<u64>| pages.map(move |page| (key(page), vec![Lsn(lsn)]));
    // Ended before the merge's end, and after it: of the latter it is not for this merge to say.
    let mut images = NoImages(ends(30, 0..50).chain(ends(31, 50..60)).collect());
    let mut layers = Numbered(100);
    let mut merge = store.merge().unwrap();
    let mut superseded = 0;
    loop {
        match merge.step(&mut layers, &mut images).unwrap() {
            Step::Page => {}
            Step::Cut(finished) => store.apply(*finished),
            Step::Done(finished) => {
                superseded +=
                    u64::from(matches!(&finished.edit, Edit::Merge(merged) if merged.superseded.is_some()));
                store.apply(*finished);
                break;
            }
        }
    }
    // All can be read; those that are gone are in history.
    store.check_reads();
    let pages = |kind| {
        let layers = store.map.layers().filter(move |desc| desc.kind == kind);
        layers.map(|desc| desc.pages).sum::<u64>()
    };
    assert_eq!(pages(LayerKind::Current), PAGES - 50);
    assert!(superseded > 0);
}

#[test]
fn partitions_that_keep_growing_stay_in_proportion_to_their_size() {
    const LIMIT: u64 = 200_000;
    const MANY_PAGES: u64 = 600;
    let mut store = Store {
        map: LayerMap::default(),
        readers: BTreeMap::new(),
    };
    let (mut layers, mut noise) = (Numbered(1000), 1u64);
    let policy = PlanPolicy {
        level0: 1,
        layer_bytes: LIMIT,
        ..POLICY
    };
    for round in 1..=20 {
        // Every page gets a little longer, and does not compress.
        let mut writer = LayerWriter::new(Vec::new(), id(round), LayerKind::Level0, Codec::Lz4).unwrap();
        for page in 0..MANY_PAGES {
            let byte = |_| {
                noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (noise >> 56) as u8
            };
            let (kind, body) = (ValueKind::Base, (0..600 + 20 * round).map(byte).collect());
            writer
                .value(&key(page), Lsn(10 * round + 1), &Value { kind, body })
                .unwrap();
        }
        let (bytes, desc) = writer.finish(Lsn(10 * round), Lsn(10 * round + 10), &[]).unwrap();
        store.add(bytes, desc);
        store.map = store.map.apply(&Edit::Flush(vec![desc])).unwrap().0;
        let points = ReadPoints::since(Lsn(10 * round + 10));
        let known = (&DeadBytes::default(), &Replayed::default());
        while let Some(Plan::Merge(job)) = plan(&store.map, &points, &policy, known) {
            let rules = MergeRules {
                images: ImagePolicy::default(),
                points: points.clone(),
                layer_bytes: LIMIT,
                shard: ShardIdentity::new(0, ShardCount::new(1).unwrap()).unwrap(),
            };
            let readers = job.inputs().iter().map(|id| store.readers[id].clone()).collect();
            let mut merge = Merge::new(job, rules, readers);
            loop {
                match merge.step(&mut layers, &mut NoImages::default()).unwrap() {
                    Step::Page => {}
                    Step::Cut(finished) => store.apply(*finished),
                    Step::Done(finished) => break store.apply(*finished),
                }
            }
        }
    }
    let sizes: Vec<u64> = store.map.layers().map(|desc| desc.bytes).collect();
    assert!(sizes.iter().sum::<u64>() > MANY_PAGES * 1000, "{sizes:?}");
    assert!(
        sizes
            .iter()
            .all(|bytes| (LIMIT / 4..LIMIT * 5 / 4).contains(bytes)),
        "{sizes:?}"
    );
}

#[test]
fn a_large_compaction_of_level0_is_cut_where_it_skips_many_partitions() {
    let store = Store::new();
    let bytes: u64 = store.map.layers().map(|desc| desc.bytes).sum();
    // Each of 20 partitions has five pages. All but one in `every` have taken over level 0, so the output skips them.
    let rows = [
        (19, bytes, vec![(0, 4), (95, 99)]),
        (19, bytes + 1, vec![(0, 99)]),
        (3, bytes, vec![(0, 94)]),
    ];
    for (every, layer_bytes, expected) in rows {
        let through = |at: u64| (key(5 * at), Lsn(if at.is_multiple_of(every) { 0 } else { 30 }));
        let job = crate::Level0Job {
            inputs: vec![id(1), id(2)],
            lsns: (Lsn(10), Lsn(30)),
            through: (0..20).map(through).collect(),
        };
        let rules = MergeRules {
            images: ImagePolicy::default(),
            points: ReadPoints::since(Lsn(0)),
            layer_bytes,
            shard: ShardIdentity::new(0, ShardCount::new(1).unwrap()).unwrap(),
        };
        let mut merge = Level0Merge::new(job, rules, store.readers.values().cloned().collect());
        let (mut layers, mut images) = (Numbered(2), NoImages::default());
        let finished = loop {
            if let Step::Done(finished) = merge.step(&mut layers, &mut images).unwrap() {
                break finished;
            }
        };
        let spans: Vec<_> = finished
            .sinks
            .iter()
            .filter_map(|(_, desc)| desc.pages_span)
            .collect();
        let expected: Vec<_> = expected
            .iter()
            .map(|(low, high)| (key(*low), key(*high)))
            .collect();
        assert_eq!(spans, expected, "{every}, {layer_bytes}");
    }
}
