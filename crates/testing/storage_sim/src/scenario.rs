//! Workloads and settings.

use lakebed_layer::{FlushPolicy, PlanPolicy};

use crate::shard::Shard;
use crate::table::Retained;
use crate::{Period, Table};

/// A day in seconds.
pub const DAY: f64 = 86_400.0;
const PAGE_BYTES: f64 = 8192.0;
const LAYER_BYTES: u64 = 64 << 20;

/// How a database changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Workload {
    /// Updates of random rows.
    Uniform,
    /// Of the updates, 80 % go to 1 % of the pages, and 15 % to another 9 %.
    Skewed,
    /// Inserts at the end of a table.
    Appends,
    /// All changes go to a thousandth of the pages.
    Queue,
    /// Each night, a table is loaded in an hour and replaces the previous one.
    Reload,
    /// One random row is updated each second.
    Trickle,
}

impl Workload {
    /// Every workload.
    pub const ALL: [Workload; 6] = [
        Self::Uniform,
        Self::Skewed,
        Self::Appends,
        Self::Queue,
        Self::Reload,
        Self::Trickle,
    ];
}

/// A branch and the settings of its pageservers.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Scenario {
    /// One shard's relations, in the order of their keys.
    pub tables: Vec<Table>,
    /// The number of shards.
    pub shards: u8,
    /// The retention period in seconds.
    pub retention: f64,
    /// Each day has a branch that lasts three days and a snapshot that lasts thirty. The first snapshot is never deleted.
    pub has_branches: bool,
    /// Plan compactions as release 0.2.0 did, until this time.
    pub released_planner_until: f64,
    /// When to flush.
    pub flush: FlushPolicy,
    /// When to compact.
    pub plan: PlanPolicy,
    /// One shard's local disk.
    pub disk_bytes: u64,
}

impl Scenario {
    /// These tables on one shard, with default settings and a disk that holds everything.
    pub fn new(tables: Vec<Table>) -> Scenario {
        Scenario {
            tables,
            shards: 1,
            retention: 7.0 * DAY,
            has_branches: false,
            released_planner_until: 0.0,
            flush: FlushPolicy::new(LAYER_BYTES),
            plan: PlanPolicy {
                layer_bytes: LAYER_BYTES,
                ..PlanPolicy::default()
            },
            disk_bytes: u64::MAX,
        }
    }

    /// A database of `bytes` that writes `daily_bytes` of WAL on each of `days`. Its pages compress to a half, and the
    /// disks hold a third of `bytes`.
    pub fn of(workload: Workload, shards: u8, (bytes, daily_bytes): (f64, f64), days: u32) -> Scenario {
        const IMAGE: f64 = PAGE_BYTES / 2.0;
        const DELTA: f64 = 150.0;
        let table = |pages| Table::new(pages, IMAGE, DELTA);
        let share = 1.0 / f64::from(shards);
        let (pages, daily) = (bytes * share / PAGE_BYTES, daily_bytes * share);
        let part = |size: f64, updates: f64| table(pages * size).updated(daily / DAY * updates);
        // The system catalogs and the commit log make every flush span all keys.
        let mut tables = vec![table(1000.0 * share).updated(1.0)];
        match workload {
            Workload::Uniform => tables.push(part(1.0, 1.0)),
            Workload::Skewed => tables.extend([part(0.09, 0.15), part(0.9, 0.05), part(0.01, 0.8)]),
            Workload::Queue => tables.extend([part(0.5, 0.0), part(0.001, 1.0), part(0.499, 0.0)]),
            Workload::Trickle => tables.push(table(pages).updated(DELTA * share)),
            Workload::Appends => {
                let days = f64::from(days);
                tables.extend([table(pages), table(daily * days / IMAGE).loaded(0.0..days * DAY)]);
            }
            Workload::Reload => {
                let nights = (0..=days).map(|night| (f64::from(night) - 1.0) * DAY);
                let copy = |start| {
                    table(daily / IMAGE)
                        .loaded(start..start + 3600.0)
                        .dropped(start + DAY + 60.0)
                };
                tables.extend([table(pages)].into_iter().chain(nights.map(copy)));
            }
        }
        tables.push(Table::new(1.0, 200.0, 10.0).updated(10.0));
        Scenario {
            shards,
            flush: FlushPolicy::for_shards(LAYER_BYTES, shards),
            disk_bytes: (bytes * share / 3.0) as u64,
            ..Scenario::new(tables)
        }
    }

    /// Runs `periods` of so many seconds each.
    ///
    /// # Panics
    /// The planner made an invalid change, or never finished.
    pub fn run(&self, periods: u32, seconds: f64) -> Vec<Period> {
        let mut shard = Shard::new(self, f64::from(periods) * seconds);
        (1..=periods)
            .map(|period| shard.run_until(f64::from(period) * seconds))
            .collect()
    }

    pub(crate) fn retained(&self, now: f64) -> Retained {
        let horizon = (now - self.retention).max(0.0);
        let days = (0..)
            .map(|day| f64::from(day) * DAY)
            .take_while(|day| self.has_branches && *day < horizon);
        let lives = days.flat_map(|day| {
            let snapshot = if day == 0.0 { f64::INFINITY } else { 30.0 };
            [(day + DAY / 4.0, snapshot), (day + DAY / 2.0, 3.0)]
        });
        let points = lives.filter(|(point, days)| *point < horizon && now < point + days * DAY);
        Retained {
            horizon,
            points: points.map(|(point, _)| point).collect(),
        }
    }
}
