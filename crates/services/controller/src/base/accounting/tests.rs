use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_blobstore::Listed;
use lakebed_proto::v1;
use lakebed_types::{Epoch, Lsn, TenantId, TimelineId};

use super::activity::{Activity, Source};
use super::layout::{Branch, Kind, Layout};
use super::readers::Readers;
use super::schedule::{Need, Schedule};
use super::tally::Tally;
use super::{retainers, series};

const TENANT: TenantId = TenantId([9; 16]);

const PAGE: u64 = 8192;

fn id(number: u8) -> TimelineId {
    TimelineId([number; 16])
}

/// Timeline 0 is the root. Each further one has a parent and a branch point.
fn tree(root: Kind, others: &[(Kind, u8, u64)]) -> Tally {
    let others = others
        .iter()
        .map(|(kind, parent, lsn)| (*kind, Some((id(*parent), Lsn(*lsn)))));
    let mut branches = BTreeMap::<TimelineId, Branch>::new();
    for (number, (kind, parent)) in (0..).zip([(root, None)].into_iter().chain(others)) {
        let mut next = parent.filter(|_| kind.is_live());
        while let Some(ancestor) = next.and_then(|(id, _)| branches.get_mut(&id)) {
            (ancestor.is_needed, next) = (true, ancestor.parent);
        }
        let name = number.to_string();
        let branch = Branch {
            name,
            kind,
            created: 0,
            parent,
            reads_parent: true,
            is_needed: false,
            wal_epoch: Epoch::ORIGINAL,
        };
        branches.insert(id(number), branch);
    }
    let layout = Layout {
        tenant: TENANT,
        name: "acme".to_owned(),
        is_deleted: false,
        layer_epoch: Epoch::ORIGINAL,
        shards: vec!["t/0-2".to_owned(), "t/1-2".to_owned()],
        future_shards: vec!["t/0-4".to_owned()],
        branches,
        root_successors: Vec::new(),
    };
    Tally::new(layout, 100)
}

/// With `superseded`, it is a history layer with ten page versions for each of these LSNs.
fn layer(name: &str, lsns: (u64, u64), pages: u64, superseded: &[u64]) -> v1::LayerInventory {
    let mut layer = v1::LayerInventory::default();
    (layer.name, layer.pages, layer.history) = (name.to_owned(), pages, !superseded.is_empty());
    (layer.first_lsn, layer.last_lsn) = lsns;
    layer.superseded = superseded.iter().map(|lsn| (*lsn, 10 * PAGE)).collect();
    layer
}

fn store(tally: &mut Tally, path: String, bytes: u64) {
    tally.add(
        Epoch::ORIGINAL,
        &Listed {
            path,
            bytes,
            written_unix_s: 0,
        },
    );
}

fn in_shard(shard: &str, timeline: u8, name: &str) -> String {
    format!("t/{shard}/timelines/{}/{name}", id(timeline))
}

fn wal(timeline: u8, end: u64) -> String {
    format!(
        "t/wal/{}/{:016x}-{end:016x}-{:016x}-{:016x}-w",
        id(timeline),
        0,
        1,
        1
    )
}

/// Describes a timeline of shard 0 with the horizon 500, and stores 1000 bytes for each layer.
fn fill(tally: &mut Tally, timeline: u8, layers: &[v1::LayerInventory], slots: &[(&str, u64)]) {
    let (mut own, mut shard) = (v1::TimelineInventory::default(), v1::ShardInventory::default());
    own.timeline = id(timeline).0.to_vec().into();
    (own.horizon, own.logical_bytes, own.layers) = (500, Some(7), layers.to_vec());
    own.slots = slots
        .iter()
        .map(|(name, lsn)| ((*name).to_owned(), *lsn))
        .collect();
    shard.timelines.push(own);
    tally.add_inventory(0, shard);
    for layer in layers {
        store(
            tally,
            in_shard("0-2", timeline, &format!("layers/{}", layer.name)),
            1000,
        );
    }
}

/// The retained and the freed bytes of the retainer with this name or kind.
fn share(tally: &Tally, name: &str) -> (u64, u64) {
    let found = retainers::estimate(tally)
        .into_iter()
        .find(|it| it.name == name || it.kind == name);
    found.map_or((0, 0), |it| (it.retained_bytes, it.freed_bytes))
}

#[test]
fn every_object_has_one_class_and_an_unknown_one_is_not_zero() {
    let mut tally = tree(Kind::Branch, &[(Kind::Deleted, 0, 10)]);
    fill(
        &mut tally,
        0,
        &[layer("c", (0, 900), 10, &[]), layer("h", (20, 30), 10, &[600])],
        &[],
    );
    for (path, bytes) in [
        (in_shard("0-2", 0, "manifests/1"), 1),
        (in_shard("0-4", 0, "layers/c"), 2),
        (wal(0, 600), 4),
        (in_shard("0-2", 0, "layers/replaced"), 8),
        (in_shard("0-1", 0, "layers/c"), 16),
        (in_shard("0-2", 1, "layers/c"), 32),
        (wal(1, 600), 64),
        (wal(7, 600), 128),
    ] {
        store(&mut tally, path, bytes);
    }
    for (epoch, name, bytes, written_unix_s) in [(1, "layers/c", 256, 0), (0, "layers/new", 512, 100)] {
        tally.add(
            Epoch::new(epoch),
            &Listed {
                path: in_shard("0-2", 0, name),
                bytes,
                written_unix_s,
            },
        );
    }
    let sizes = |it: v1::UsageFigures| {
        [
            it.bucket_bytes,
            it.current_bytes,
            it.history_bytes,
            it.wal_bytes,
            it.awaiting_deletion_bytes,
        ]
    };
    let (total, branches) = tally.figures(true);
    assert_eq!(sizes(total), [3023, 1515, 1000, 4, 504].map(Some));
    assert_eq!(sizes(branches[&id(1)]), [96, 0, 0, 0, 96].map(Some));
    let freed = ["retention", "rewind", "leftovers", "recovery", "deleted"].map(|kind| share(&tally, kind).1);
    assert_eq!(freed, [1000, 8, 144, 256, 96]);

    store(&mut tally, in_shard("1-2", 0, "layers/c"), 1);
    assert_eq!(
        sizes(tally.figures(true).0),
        [Some(3024), None, None, Some(4), None]
    );
    let (unlisted, _) = tally.figures(false);
    assert_eq!((sizes(unlisted), unlisted.database_bytes), ([None; 5], Some(7)));
}

#[test]
fn history_is_freed_only_by_its_last_reader() {
    for (history, expected) in [
        (
            layer("only the first reads it", (0, 90), 10, &[101]),
            [(1000, 1000), (0, 0)],
        ),
        (layer("both read it", (0, 90), 10, &[201]), [(1000, 0), (1000, 0)]),
        (
            layer("each has its own version", (0, 190), 10, &[101, 201]),
            [(500, 500), (500, 500)],
        ),
        (
            layer("each page has one version", (0, 90), 20, &[101, 201]),
            [(1000, 500), (500, 0)],
        ),
        (
            layer("the period reads it too", (150, 190), 10, &[501]),
            [(0, 0), (1000, 0)],
        ),
    ] {
        let mut tally = tree(
            Kind::Branch,
            &[(Kind::Snapshot, 0, 100), (Kind::Snapshot, 0, 200)],
        );
        fill(&mut tally, 0, std::slice::from_ref(&history), &[]);
        assert_eq!(
            ["1", "2"].map(|name| share(&tally, name)),
            expected,
            "{}",
            history.name
        );
    }
}

#[test]
fn a_reader_frees_what_is_unread_without_it() {
    for mut seed in 0..500_u64 {
        let mut draw = |limit: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % limit
        };
        let (first, horizon, points) = (draw(30), draw(60), [(); 4].map(|()| draw(60)));
        let history = layer(
            "h",
            (first, first + draw(30)),
            draw(40),
            &[(); 3].map(|()| first + 1 + draw(30)),
        );
        let without = |removed| {
            let mut readers = Readers::new(
                horizon,
                points.into_iter().zip(0..).filter(|(_, at)| *at != removed),
            );
            readers.add(&history, 1000);
            readers
        };
        let all = without(points.len());
        for (_, at, share) in &all.points {
            assert!(
                (without(*at).unread - all.unread - share.exclusive).abs() < 1e-6,
                "{history:?} {points:?}"
            );
            assert!(0.0 <= share.exclusive && share.exclusive <= share.retained && share.retained < 1001.0);
        }
    }
}

#[test]
fn a_purge_frees_what_no_descendant_needs() {
    use Kind::{Ancestor, Backup, Branch, Deleted};
    for (root, others, purged, freed) in [
        (Backup, &[(Branch, 0, 100)][..], "0", 750),
        (Ancestor, &[(Ancestor, 0, 400), (Branch, 1, 400)], "2", 3000),
        (Ancestor, &[(Branch, 0, 100), (Branch, 0, 400)], "2", 1750),
        (Ancestor, &[(Branch, 0, 100), (Branch, 0, 400)], "1", 1000),
        (Branch, &[(Branch, 0, 100), (Deleted, 1, 400)], "1", 2000),
    ] {
        let mut tally = tree(root, others);
        for timeline in 0..=others.len() as u8 {
            fill(&mut tally, timeline, &[layer("c", (0, 400), 10, &[])], &[]);
        }
        assert_eq!(share(&tally, purged).1, freed, "{root:?} {others:?}");
    }
}

#[test]
fn only_the_oldest_slot_frees_wal() {
    let mut tally = tree(Kind::Branch, &[]);
    fill(&mut tally, 0, &[], &[("old", 100), ("new", 300)]);
    (1..=6).for_each(|segment| store(&mut tally, wal(0, segment * 100), 1));
    let shares = ["wal_archive", "old", "new", "retention"].map(|name| share(&tally, name));
    assert_eq!(shares, [(1, 1), (5, 2), (3, 0), (1, 0)]);
}

#[test]
fn a_restart_makes_counts_partial_only_for_earlier_branches_and_periods() {
    let (mut reading, mut row) = (v1::MeterReading::default(), v1::MeterRow::default());
    (row.tenant, row.timeline) = (TENANT.0.to_vec().into(), id(0).0.to_vec().into());
    row.counts.get_or_insert_default().writes = 3;
    (reading.rows, reading.complete_since_unix_micros) = (vec![row; 2], 50);
    for (since, created, is_partial) in [(10, 20, true), (10, 60, false), (60, 20, false)] {
        let mut activity = Activity::since(since);
        activity.add(Source::Storage, "pageserver-1", &reading);
        let figures = activity.add_to(Default::default(), (TENANT, None), created);
        assert_eq!(
            (
                figures.counts.unwrap().writes,
                figures.requests_partial,
                figures.compute_partial
            ),
            (6, is_partial, false)
        );
        assert_eq!(activity.gaps(created).count(), usize::from(is_partial));
    }
    let mut activity = Activity::since(60);
    activity.add(Source::Agent, "agent a1", &reading);
    assert!(activity.gaps(60).any(|text| text.contains("size-hours")));
}

#[test]
fn the_metrics_list_an_idle_tenant_once_and_a_busy_one_at_most_a_page_a_minute() {
    let surveys_in_a_day = |version: fn(u64) -> u64, last| {
        let (mut schedule, mut surveys) = (Schedule::default(), 0);
        for second in (0..86_400).step_by(30) {
            let now = Duration::from_secs(second);
            if let Some(need) = schedule.need(TENANT, version(second), last, now) {
                schedule.record(TENANT, version(second), now);
                surveys += u32::from(need == Need::Survey);
            }
        }
        surveys
    };
    assert_eq!(
        [false, true].map(|has_gaps| surveys_in_a_day(|_| 0, (0, has_gaps))),
        [1, 1]
    );
    assert_eq!(surveys_in_a_day(|second| second.min(60), (0, false)), 2);
    assert_eq!(
        [0, 139].map(|pages| surveys_in_a_day(|second| second, (pages, false))),
        [288, 10]
    );
}

#[test]
fn the_series_are_limited_and_leave_out_unknown_figures() {
    let usage = |number: u64| {
        let (mut usage, mut branch) = (v1::TenantUsage::default(), v1::BranchUsage::default());
        let figures = usage.total.get_or_insert_default();
        (figures.wal_bytes, figures.compute_partial) = (Some(number), true);
        (branch.name, branch.figures) = ("main".to_owned(), usage.total);
        (usage.name, usage.branches) = (number.to_string(), vec![branch]);
        usage
    };
    let all = series::of(&(1..=1000).map(usage).collect::<Vec<_>>());
    let values = |end| {
        all.iter()
            .filter(|it| it.name.ends_with(end))
            .map(|it| it.value)
            .collect::<Vec<_>>()
    };
    for bytes in ["tenant_bucket_bytes", "branch_bucket_bytes"].map(values) {
        assert_eq!((bytes.len(), bytes.iter().sum()), (101, 500_500.0));
    }
    assert!(values("compute_seconds").is_empty() && values("database_bytes").is_empty());
    assert_eq!(values("incomplete_tenants"), [1000.0, 1000.0, 0.0, 1000.0]);
    let catalog = lakebed_admin::metrics::catalog::all();
    assert!(
        all.iter()
            .all(|it| catalog.iter().any(|metric| metric.name == it.name))
    );
}
