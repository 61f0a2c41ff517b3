use lakebed_types::{Generation, PageKey, SlruKind};

use super::*;
use crate::{Edit, Joined, LayerDesc, LayerKind, Merged, plan};

fn key(page: u64) -> PageKey {
    PageKey::Slru {
        kind: SlruKind::Clog,
        page,
    }
}

fn desc(number: u64, kind: LayerKind, lsns: (u64, u64), pages: Option<(u64, u64)>) -> LayerDesc {
    LayerDesc {
        id: LayerId {
            generation: Generation(1),
            number,
        },
        kind,
        first: Lsn(lsns.0),
        last: Lsn(lsns.1),
        pages_span: pages.map(|(low, high)| (key(low), key(high))),
        pages: 1,
        values: 1,
        bytes: 1000,
    }
}

/// Numbers of level-0 layers with their pages; 10 LSNs each.
fn with_level0(map: &LayerMap, layers: &[(u64, (u64, u64))]) -> LayerMap {
    let layers = layers.iter().map(|(number, pages)| {
        let lsns = (number * 10, number * 10 + 10);
        desc(*number, LayerKind::Level0, lsns, Some(*pages))
    });
    map.apply(&Edit::Flush(layers.collect())).unwrap().0
}

/// Merges the beginning of partition `at`, before page `to`, into these current and history layers.
fn merged(map: &LayerMap, at: usize, to: Option<u64>, through: u64, made: (u64, Option<u64>)) -> LayerMap {
    let (range, of) = map.partitions().nth(at).unwrap();
    let layer = |number, kind| desc(number, kind, (1, through), Some((0, 9)));
    let merged = Merged {
        pages: PageRange {
            to: to.map(key).or(range.to),
            ..range
        },
        of: of.clone(),
        through: Lsn(through),
        current: Some(layer(made.0, LayerKind::Current)),
        history: made.1.map(|number| layer(number, LayerKind::History)),
        superseded: None,
        pinned: Vec::new(),
        reclaimed: None,
    };
    map.apply(&Edit::Merge(Box::new(merged))).unwrap().0
}

const POLICY: PlanPolicy = PlanPolicy {
    level0: 2,
    rewrite: u64::MAX,
    layer_bytes: 1000,
    history: 2,
    waste: 8,
    replayed: 3,
    catalogue: 3,
};

/// First page, LSN that is reached, inputs, horizon of a merge of history.
type Expected = (u64, u64, Vec<u64>, Option<u64>);

fn planned(map: &LayerMap, horizon: u64) -> Option<Expected> {
    match plan(
        map,
        &ReadPoints::since(Lsn(horizon)),
        &POLICY,
        (&DeadBytes::default(), &Replayed::default()),
    )? {
        Plan::Merge(Job::Partition(job)) => {
            let from = match job.pages.from {
                PageKey::Slru { page, .. } => page,
                _ => 0,
            };
            let inputs = job.inputs.iter().map(|id| id.number).collect();
            assert_eq!(job.of.from, job.pages.from);
            Some((
                from,
                job.through.0,
                inputs,
                job.reclaims.map(|kept| kept.horizon.0),
            ))
        }
        _ => panic!("a merge of a partition, or nothing"),
    }
}

#[test]
fn level0_is_merged_where_reads_ask_the_most_of_it() {
    let empty = LayerMap::default();
    let one = with_level0(&empty, &[(1, (0, 9))]);
    let two = with_level0(&one, &[(2, (0, 9))]);
    // Pages from 5 on have a partition of their own, which has taken over nothing.
    let split = merged(&two, 0, Some(5), 30, (20, None));
    let third = with_level0(&split, &[(3, (0, 4)), (4, (0, 4)), (5, (7, 9))]);
    let left_more = with_level0(&third, &[(6, (0, 4)), (7, (0, 4))]);
    let rows = [
        ("nothing", &empty, None),
        ("too little", &one, None),
        ("all of it", &two, Some((0, 30, vec![1, 2], None))),
        ("the other half", &split, Some((5, 30, vec![1, 2], None))),
        ("the half with more", &third, Some((5, 60, vec![1, 2, 5], None))),
        (
            "the half with more again",
            &left_more,
            Some((0, 80, vec![20, 3, 4, 6, 7], None)),
        ),
    ];
    for (what, map, expected) in rows {
        assert_eq!(planned(map, 0), expected, "{what}");
    }
}

#[test]
fn merges_are_late_when_one_part_waits_for_twice_of_what_is_enough() {
    let left = |layers| until_late(&with_level0(&merged_twice(), layers), &POLICY);
    assert_eq!(left(&[]), 4);
    let three_in_each_half = [(10, (0, 9)), (11, (0, 3)), (12, (5, 9)), (13, (0, 3))];
    assert_eq!(left(&three_in_each_half), 1);
    let four_in_the_first = [(10, (0, 9)), (11, (0, 3)), (12, (1, 9)), (13, (0, 3))];
    assert_eq!(left(&four_in_the_first), 0);
    assert_eq!(left(&[(10, (0, 9))]), 3);
    let debt = |layers| debt(&with_level0(&merged_twice(), layers), &POLICY);
    assert_eq!(
        (debt(&[]), debt(&[(10, (0, 9)), (11, (0, 3)), (12, (5, 9))])),
        (0, 1)
    );
    assert_eq!(debt(&[(10, (0, 9)), (11, (0, 3)), (12, (1, 9)), (13, (0, 3))]), 2);
}

/// Two partitions, parted before page 5.
fn merged_twice() -> LayerMap {
    let map = with_level0(&LayerMap::default(), &[(1, (0, 9))]);
    let map = merged(&map, 0, Some(5), 20, (2, None));
    merged(&map, 1, None, 20, (3, None))
}

#[test]
fn history_is_rewritten_when_it_is_in_many_layers_or_old() {
    let mut map = LayerMap::default();
    for round in 0..3 {
        map = with_level0(&map, &[(round + 1, (0, 9))]);
        map = merged(&map, 0, None, round * 10 + 20, (10 + round, Some(20 + round)));
        let expected = (round == 2).then(|| (0, 40, vec![20, 21, 22, 12], Some(1)));
        assert_eq!(planned(&map, 1), expected, "{round}");
    }
    let one = merged(
        &with_level0(&LayerMap::default(), &[(1, (0, 9))]),
        0,
        None,
        20,
        (10, Some(20)),
    );
    // History of LSNs 1 to 20 and as much that is current: an eighth of all is passed at a quarter of the history.
    assert_eq!(planned(&one, 5), None);
    assert_eq!(planned(&one, 6), Some((0, 20, vec![20, 10], Some(6))));
    // Together with level 0, when that is ripe.
    let more = with_level0(&one, &[(2, (0, 9)), (3, (0, 9))]);
    assert_eq!(planned(&more, 5), Some((0, 40, vec![10, 2, 3], None)));
    assert_eq!(planned(&more, 20), Some((0, 40, vec![20, 10, 2, 3], Some(20))));
    // Without history there is nothing to rewrite.
    let none = merged(
        &with_level0(&LayerMap::default(), &[(1, (0, 9))]),
        0,
        None,
        20,
        (10, None),
    );
    assert_eq!(planned(&none, 100_000), None);
}

/// Rewrites the history of the only partition into layer `made`, of LSNs 1 to 20.
fn rewritten(map: &LayerMap, made: u64, reclaimed: Reclaimed) -> LayerMap {
    let (pages, of) = map.partitions().next().unwrap();
    let merged = Merged {
        pages,
        of: of.clone(),
        through: of.through,
        current: Some(desc(made, LayerKind::Current, (1, 20), Some((0, 9)))),
        history: Some(desc(made + 1, LayerKind::History, (1, 20), Some((0, 9)))),
        superseded: None,
        pinned: Vec::new(),
        reclaimed: Some(reclaimed),
    };
    map.apply(&Edit::Merge(Box::new(merged))).unwrap().0
}

#[test]
fn history_is_rewritten_once_when_a_single_lsn_is_not_read_any_more() {
    let level0 = with_level0(&LayerMap::default(), &[(1, (0, 9))]);
    let map = merged(&level0, 0, None, 20, (10, Some(20)));
    let with = |singles: &[u64]| {
        let singles = singles.iter().map(|lsn| (Lsn(*lsn), Lsn(*lsn)));
        ReadPoints::new(singles.chain([(Lsn(100), Lsn::MAX)]))
    };
    let reclaims = |map: &LayerMap, singles: &[u64]| match plan(
        map,
        &with(singles),
        &POLICY,
        (&DeadBytes::default(), &Replayed::default()),
    ) {
        Some(Plan::Merge(Job::Partition(job))) => job.reclaims,
        _ => None,
    };
    // An LSN below all history has nothing of it.
    let first = reclaims(&map, &[0, 5, 9, 50]).unwrap();
    assert_eq!(
        (first.horizon, &first.pinned),
        (Lsn(100), &vec![Lsn(5), Lsn(9), Lsn(50)])
    );
    let map = rewritten(&map, 30, first);
    assert_eq!(reclaims(&map, &[0, 5, 9, 50]), None);
    assert_eq!(
        reclaims(&map, &[5, 9, 50, 70]),
        None,
        "one more keeps nothing that is gone"
    );
    let second = reclaims(&map, &[5, 50]).unwrap();
    assert_eq!(second.pinned, [Lsn(5), Lsn(50)]);
    let map = rewritten(&map, 40, second);
    assert_eq!(reclaims(&map, &[5, 50]), None);
    assert_eq!(reclaims(&map, &[]).unwrap().pinned, []);
}

#[test]
fn level0_that_fell_out_of_the_window_is_merged_before_there_is_much_of_it() {
    let map = with_level0(&LayerMap::default(), &[(1, (0, 9))]);
    assert_eq!(planned(&map, 10), None);
    assert_eq!(planned(&map, 15), Some((0, 20, vec![1], Some(15))));
}

#[test]
fn catalogue_layers_become_one() {
    // Sizes, oldest first, and how many of the newest become one.
    let rows: [(&[u64], Option<usize>); 7] = [
        (&[10, 10], None),
        (&[10, 10, 10], Some(3)),
        (&[80, 10, 10], Some(3)),
        (&[81, 10, 10], Some(2)),
        (&[400, 1000, 50, 100, 100], Some(5)),
        // The newest alone says nothing about those before it.
        (&[10_000, 1000, 1000, 1000, 1], Some(5)),
        (&[100_000, 10_000, 1], Some(2)),
    ];
    for (sizes, expected) in rows {
        let layers = (0..).zip(sizes).map(|(number, bytes)| LayerDesc {
            bytes: *bytes,
            ..desc(number, LayerKind::Catalogue, (0, 0), None)
        });
        let layers: Vec<LayerDesc> = layers.collect();
        let newest = expected.map(|count| layers[layers.len() - count..].iter().map(|desc| desc.id));
        let map = LayerMap::default().apply(&Edit::Flush(layers.clone())).unwrap().0;
        let planned = plan(
            &map,
            &ReadPoints::since(Lsn(0)),
            &POLICY,
            (&DeadBytes::default(), &Replayed::default()),
        );
        let expected = newest.map(|ids| Plan::Catalogue(ids.collect()));
        assert_eq!(planned, expected, "{sizes:?}");
    }
}

#[test]
fn pages_that_are_gone_are_merged_away_without_history() {
    let level0 = with_level0(&LayerMap::default(), &[(1, (0, 9))]);
    let map = merged(&level0, 0, None, 20, (10, Some(20)));
    let planned = |map: &LayerMap, dead: &[(u64, u64)]| {
        let mut gone = DeadBytes::default();
        for (number, bytes) in dead {
            gone.add(desc(*number, LayerKind::Current, (0, 0), None).id, *bytes);
        }
        match plan(
            map,
            &ReadPoints::since(Lsn(0)),
            &POLICY,
            (&gone, &Replayed::default()),
        ) {
            Some(Plan::Merge(Job::Partition(job))) => {
                let inputs: Vec<u64> = job.inputs.iter().map(|id| id.number).collect();
                Some((inputs, job.through.0, job.reclaims))
            }
            _ => None,
        }
    };
    assert_eq!(planned(&map, &[]), None);
    // An eighth of the current layer, of which history is no part.
    assert_eq!(planned(&map, &[(10, 124)]), None);
    assert_eq!(planned(&map, &[(10, 125)]), Some((vec![10], 20, None)));
    assert_eq!(planned(&map, &[(10, 60), (10, 65)]), Some((vec![10], 20, None)));
    assert_eq!(planned(&map, &[(99, 1000)]), None, "that is not there");
    // Together with level 0, of which there is too little for a merge.
    let more = with_level0(&map, &[(2, (0, 9))]);
    assert_eq!(planned(&more, &[(10, 249)]), None);
    assert_eq!(
        planned(&more, &[(10, 200), (2, 50)]),
        Some((vec![10, 2], 30, None))
    );
    // A flush that had nothing but drops: what is merged now has seen them.
    let catalogue = desc(50, LayerKind::Catalogue, (30, 77), None);
    let later = more.apply(&Edit::Flush(vec![catalogue])).unwrap().0;
    assert_eq!(planned(&later, &[(10, 500)]), Some((vec![10, 2], 77, None)));
}

#[test]
fn history_is_rewritten_when_what_superseded_it_leaves_the_window() {
    let level0 = with_level0(&LayerMap::default(), &[(1, (0, 9))]);
    let (pages, of) = level0.partitions().next().unwrap();
    let made = |superseded: &[(u64, u64)], pinned: u64| {
        let mut noted = crate::Superseded::default();
        for (lsn, bytes) in superseded {
            noted.add(Lsn(*lsn), *bytes);
        }
        noted.add_pinned(pinned);
        let merged = Merged {
            pages,
            of: of.clone(),
            through: Lsn(500),
            current: Some(desc(10, LayerKind::Current, (1, 500), Some((0, 9)))),
            history: Some(desc(20, LayerKind::History, (1, 20), Some((0, 9)))),
            superseded: Some(noted),
            pinned: if pinned > 0 { vec![Lsn(5)] } else { Vec::new() },
            reclaimed: None,
        };
        level0.apply(&Edit::Merge(Box::new(merged))).unwrap().0
    };
    // Its own LSNs are long past; it is needed as long as nothing else was there.
    let map = made(&[(400, 10), (450, 30)], 0);
    let until = (0..600).find(|horizon| planned(&map, *horizon).is_some());
    assert_eq!(until, Some(400));
    let map = made(&[(400, 5), (450, 35)], 0);
    let until = (0..600).find(|horizon| planned(&map, *horizon).is_some());
    assert_eq!(
        until,
        Some(450),
        "an eighth of the history is not an eighth of all"
    );
    // What is kept for a single LSN goes when that is not read any more.
    let map = made(&[], 40);
    let with = |singles: &[u64]| {
        let singles = singles.iter().map(|lsn| (Lsn(*lsn), Lsn(*lsn)));
        let points = ReadPoints::new(singles).and_since(Lsn(500));
        plan(
            &map,
            &points,
            &POLICY,
            (&DeadBytes::default(), &Replayed::default()),
        )
    };
    assert_eq!(with(&[5]), None);
    assert!(matches!(with(&[]), Some(Plan::Merge(Job::Partition(job))) if job.reclaims.is_some()));
}

/// Flushes of 30 MB, each of pages all over a database whose current layers are so large. What is written for each byte flushed, and
/// the most layers of level 0 that a read asks.
fn written(megabytes: u64, flushes: u64) -> (u64, usize) {
    let policy = PlanPolicy::default();
    let size = |desc: LayerDesc, bytes| LayerDesc { bytes, ..desc };
    let (mut map, mut written, mut most) = (LayerMap::default(), 0, 0);
    let mut number = 0;
    let mut next = || {
        number += 1;
        number
    };
    let mut lsn = 10;
    for _ in 0..flushes {
        let new = desc(next(), LayerKind::Level0, (lsn, lsn + 10), Some((0, 9)));
        lsn += 10;
        map = map.apply(&Edit::Flush(vec![size(new, 30)])).unwrap().0;
        let known = (&DeadBytes::default(), &Replayed::default());
        while let Some(Plan::Merge(job)) = plan(&map, &ReadPoints::since(Lsn(0)), &policy, known) {
            let inputs = job.inputs().iter().filter_map(|id| map.get(*id));
            let bytes: u64 = inputs.map(|desc| desc.bytes).sum();
            let edit = match job {
                Job::Level0(job) => {
                    written += bytes;
                    let lsns = (job.lsns.0.0, job.lsns.1.0);
                    let with = vec![size(desc(next(), LayerKind::Level0, lsns, Some((0, 9))), bytes)];
                    Edit::Join(Box::new(Joined { of: job, with }))
                }
                Job::Partition(job) => {
                    written += megabytes;
                    let layer = desc(next(), LayerKind::Current, (1, job.through.0), Some((0, 9)));
                    Edit::Merge(Box::new(Merged {
                        pages: job.pages,
                        of: job.of,
                        through: job.through,
                        current: Some(size(layer, megabytes)),
                        history: None,
                        superseded: None,
                        pinned: Vec::new(),
                        reclaimed: None,
                    }))
                }
            };
            map = map.apply(&edit).unwrap().0;
        }
        assert!(
            until_late(&map, &policy) > 2,
            "{} layers",
            map.level0_layers().count()
        );
        most = most.max(map.level0_layers().count());
    }
    (written / (30 * flushes), most)
}

#[test]
fn what_is_written_again_grows_with_the_logarithm_of_a_database_s_size() {
    let table = [
        (100, 100, 2, 3),
        (10_000, 3_000, 12, 6),
        (1_000_000, 10_000, 18, 12),
    ];
    for (megabytes, flushes, most_written, most_layers) in table {
        let (written, layers) = written(megabytes, flushes);
        let said = format!("{megabytes} MB: {written} times, {layers} layers");
        assert!(written <= most_written && layers <= most_layers, "{said}");
        println!("{said}");
    }
}

#[test]
fn history_of_an_earlier_release_never_expires_unread() {
    let level0 = with_level0(&LayerMap::default(), &[(1, (0, 9))]);
    let (pages, of) = level0.partitions().next().unwrap();
    let rows = [
        ("null", true),
        (r#"{"steps":[["0/1E",100]],"pinned":1}"#, true),
        // An image of zeros may be needed beyond the last step.
        (r#"{"steps":[["0/1E",100]],"pinned":0}"#, true),
        (r#"{"steps":[["0/1E",100],["0/1E",0]],"pinned":0}"#, false),
    ];
    for (noted, is_undated) in rows {
        let parsed: Option<crate::Superseded> = serde_json::from_str(noted).unwrap();
        assert_eq!(serde_json::to_string(&parsed).unwrap(), noted);
        let merged = Merged {
            pages,
            of: of.clone(),
            through: Lsn(500),
            current: Some(desc(10, LayerKind::Current, (1, 500), Some((0, 9)))),
            history: Some(desc(20, LayerKind::History, (1, 20), Some((0, 9)))),
            superseded: parsed,
            pinned: Vec::new(),
            reclaimed: None,
        };
        let map = level0.apply(&Edit::Merge(Box::new(merged))).unwrap().0;
        let known = (&DeadBytes::default(), &Replayed::default());
        let next = |points| next_compaction(&map, &points, &POLICY, known);
        assert_eq!(next(ReadPoints::since(Lsn(1))), None, "{noted}");
        assert_eq!(
            map.read_order(&key(3), Lsn(40)).count(),
            1 + usize::from(is_undated)
        );
        match next(ReadPoints::since(Lsn(400)).and(Lsn(40))) {
            Some(Compaction::Run(Plan::Merge(Job::Partition(job)))) => {
                assert!(is_undated && job.reclaims.is_some())
            }
            Some(Compaction::Revise(_)) => assert!(!is_undated),
            other => panic!("{noted}: {other:?}"),
        }
    }
}

#[test]
fn flushes_are_compacted_while_the_partitions_of_a_large_shard_are_due() {
    let sized = |desc: LayerDesc, bytes| LayerDesc { bytes, ..desc };
    let flush = |number, bytes| {
        sized(
            desc(
                number,
                LayerKind::Level0,
                (number * 10, number * 10 + 10),
                Some((0, 9)),
            ),
            bytes,
        )
    };
    let policy = PlanPolicy { rewrite: 8, ..POLICY };
    for (flushes, is_overdue) in [(3, false), (4, true)] {
        let layers = [flush(10, 500)]
            .into_iter()
            .chain((11..11 + flushes).map(|number| flush(number, 5)));
        let map = merged_twice().apply(&Edit::Flush(layers.collect())).unwrap().0;
        let known = (&DeadBytes::default(), &Replayed::default());
        let next = next_compaction(&map, &ReadPoints::since(Lsn(0)), &policy, known).unwrap();
        assert_eq!(
            matches!(next, Compaction::Run(Plan::Merge(Job::Level0(_)))),
            is_overdue,
            "{next:?}"
        );
    }
}

/// A partition with a current layer of 1000 bytes and a history layer of 10, which was last reclaimed at LSN 300.
fn with_history(lsns: (u64, u64), superseded: &str, pinned: &[Lsn]) -> LayerMap {
    let empty = LayerMap::default();
    let (pages, of) = empty.partitions().next().unwrap();
    let merged = Merged {
        pages,
        of: of.clone(),
        through: Lsn(500),
        current: Some(desc(10, LayerKind::Current, (1, 500), Some((0, 9)))),
        history: Some(LayerDesc {
            bytes: 10,
            ..desc(20, LayerKind::History, lsns, Some((0, 9)))
        }),
        superseded: serde_json::from_str(superseded).unwrap(),
        pinned: Vec::new(),
        reclaimed: Some(Reclaimed {
            horizon: Lsn(300),
            pinned: pinned.to_vec(),
        }),
    };
    empty.apply(&Edit::Merge(Box::new(merged))).unwrap().0
}

#[test]
fn expired_history_is_reclaimed_however_little_it_is() {
    let mostly_pinned = with_history(
        (1, 20),
        r#"{"steps":[["0/6",99],["0/190",1],["0/190",0]],"pinned":0}"#,
        &[],
    );
    let rows = [
        (
            "a later base of a detached branch",
            with_history((1, 1), "null", &[]),
        ),
        (
            "a deleted branch of an earlier release",
            with_history((1, 20), r#"{"steps":[],"pinned":9}"#, &[Lsn(7)]),
        ),
        (
            "while level 0 is due",
            with_level0(&mostly_pinned, &[(50, (0, 9)), (51, (0, 9))]),
        ),
        ("beside what a snapshot keeps", mostly_pinned),
    ];
    for (what, map) in rows {
        let (points, known) = (
            ReadPoints::since(Lsn(400)).and(Lsn(5)),
            (&DeadBytes::default(), &Replayed::default()),
        );
        let first = match next_compaction(&map, &points, &POLICY, known) {
            Some(Compaction::Run(Plan::Merge(job))) => job.inputs()[0],
            Some(Compaction::Rewrite(job)) => job.inputs[0],
            other => panic!("{what}: {other:?}"),
        };
        assert_eq!(first.number, 20, "{what}");
    }
}

fn next(map: &LayerMap, points: &ReadPoints, policy: &PlanPolicy) -> Option<Compaction> {
    next_compaction(map, points, policy, (&DeadBytes::default(), &Replayed::default()))
}

#[test]
fn a_rest_of_level0_moves_once_copying_it_has_cost_a_current_layer() {
    let policy = PlanPolicy { rewrite: 8, ..POLICY };
    // The WAL of the rest and of the flush after it. Both have 20 bytes, and a current layer has 1000.
    for (old, new, moves) in [(9_999, 100, false), (10_000, 100, true), (1_000, 1, false)] {
        let layers = [
            desc(10, LayerKind::Level0, (20, 20 + old), Some((0, 1))),
            desc(11, LayerKind::Level0, (20 + old, 20 + old + new), Some((0, 9))),
        ];
        let flush = Edit::Flush(layers.map(|desc| LayerDesc { bytes: 20, ..desc }).to_vec());
        let map = merged_twice().apply(&flush).unwrap().0;
        match next(&map, &ReadPoints::since(Lsn(0)), &policy) {
            Some(Compaction::Absorb(job)) if moves => assert_eq!(job.pages.to, Some(key(5))),
            Some(Compaction::Run(Plan::Merge(Job::Level0(_)))) if !moves => {}
            other => panic!("{old}, {new}: {other:?}"),
        }
    }
}

/// How many history layers the next rewrite reads, with a horizon of 400. Each has values from LSN 5 to `last`, and an equal part
/// for each of `readers`, the last LSN that reads that part.
fn rewritten_layers(layers: u64, last: u64, readers: &[u64], points: &[u64]) -> usize {
    let mut superseded = crate::Superseded::default();
    readers.iter().for_each(|lsn| superseded.add(Lsn(lsn + 1), 100));
    let mut map = LayerMap::default();
    for number in 0..layers {
        let (pages, of) = map.partition(0);
        let history = desc(number, LayerKind::History, (5, last), Some((0, 9)));
        let merged = Merged {
            pages,
            of: of.clone(),
            through: Lsn(500),
            current: None,
            history: Some(LayerDesc { bytes: 25, ..history }),
            superseded: Some(superseded.clone()),
            pinned: Vec::new(),
            reclaimed: None,
        };
        map = map.apply(&Edit::Merge(Box::new(merged))).unwrap().0;
    }
    let points = ReadPoints::new(points.iter().map(|lsn| (Lsn(*lsn), Lsn(*lsn))));
    match next(&map, &points.and_since(Lsn(400)), &POLICY) {
        Some(Compaction::Rewrite(job)) => job.inputs.len(),
        None => 0,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_layer_that_a_snapshot_reads_whole_is_not_thinned() {
    assert_eq!(rewritten_layers(1, 20, &[90], &[20]), 0);
    assert_eq!(rewritten_layers(1, 20, &[90], &[19]), 1);
    assert_eq!(rewritten_layers(1, 20, &[29, 90], &[30]), 1);
    let merged_steps: Vec<u64> = (29..46).collect();
    assert_eq!(rewritten_layers(1, 20, &merged_steps, &[30]), 1);
}

#[test]
fn the_more_snapshots_remain_the_more_a_thinning_must_free() {
    let all = [10, 20, 30, 40, 50, 60, 70, 80];
    assert_eq!(rewritten_layers(1, 80, &all, &all[4..]), 0);
    assert_eq!(rewritten_layers(1, 80, &all, &all[6..]), 1);
    assert_eq!(rewritten_layers(1, 80, &[70, 80], &[80]), 1);
    // An older snapshot may need what one deleted snapshot did, but not what many did.
    assert_eq!(rewritten_layers(1, 80, &[70, 80], &[6, 80]), 0);
    assert_eq!(rewritten_layers(1, 80, &all, &[6, 80]), 1);
}

#[test]
fn the_layers_of_a_snapshot_are_thinned_together_and_concatenated_late() {
    assert_eq!(rewritten_layers(5, 80, &[80], &[6]), 5);
    assert_eq!(rewritten_layers(50, 80, &[80], &[6]), 40, "a full layer");
    assert_eq!(rewritten_layers(16, 80, &[80], &[80]), 0);
    assert_eq!(rewritten_layers(17, 80, &[80], &[80]), 3);
}

#[test]
fn an_idle_branch_frees_the_history_of_a_deleted_snapshot() {
    let level0 = with_level0(&LayerMap::default(), &[(1, (0, 9))]);
    let (pages, of) = level0.partitions().next().unwrap();
    // The last commit is at 400, and the checkpoint after it supersedes one small value.
    let mut superseded = crate::Superseded::default();
    superseded.add(Lsn(31), 10_000);
    superseded.add(Lsn(410), 90);
    let merged = Merged {
        pages,
        of: of.clone(),
        through: Lsn(500),
        current: Some(desc(10, LayerKind::Current, (1, 500), Some((0, 9)))),
        history: Some(desc(20, LayerKind::History, (1, 390), Some((0, 9)))),
        superseded: Some(superseded),
        pinned: Vec::new(),
        reclaimed: None,
    };
    let map = level0.apply(&Edit::Merge(Box::new(merged))).unwrap().0;
    let known = (&DeadBytes::default(), &Replayed::default());
    let next = |points| next_compaction(&map, &points, &POLICY, known);
    assert_eq!(next(ReadPoints::since(Lsn(400)).and(Lsn(30))), None);
    let after = next(ReadPoints::since(Lsn(400)));
    assert!(matches!(after, Some(Compaction::Rewrite(job)) if job.kind == RewriteKind::Thin));
}

#[test]
fn history_of_an_earlier_release_is_read_up_to_its_last_compaction() {
    let stored = with_history((1, 100), r#"{"steps":[["0/C8",99]],"pinned":0}"#, &[]);
    let map = stored.with_safe_dates().unwrap();
    assert_eq!(
        [250, 500, 501].map(|lsn| map.read_order(&key(3), Lsn(lsn)).count()),
        [2, 2, 1]
    );
    let change = serde_json::to_string(&stored.change_to(&map).then(map.change_to(&map))).unwrap();
    let reopened = stored.changed(serde_json::from_str(&change).unwrap()).unwrap();
    assert_eq!((reopened.with_safe_dates(), reopened), (None, map));
}
