//! Converts between virtual time and LSNs.

use lakebed_types::Lsn;

use crate::Scenario;

/// Seconds between two looks at the flush policy.
pub(crate) const TICK: f64 = 10.0;

/// The LSN at each tick, strictly ascending.
pub(crate) struct Clock(Vec<Lsn>);

impl Clock {
    pub fn new(scenario: &Scenario, end: f64) -> Clock {
        let wal = |time| {
            scenario.tables.iter().map(|table| table.wal(time)).sum::<f64>() * f64::from(scenario.shards)
        };
        let before = wal(0.0);
        let lsn = |tick: u64| Lsn((wal(tick as f64 * TICK) - before) as u64 + 8 * (tick + 1));
        Clock((0..=(end / TICK).ceil() as u64).map(lsn).collect())
    }

    pub fn lsn(&self, time: f64) -> Lsn {
        self.0[((time / TICK).ceil() as usize).min(self.0.len() - 1)]
    }

    pub fn time(&self, lsn: Lsn) -> f64 {
        self.0.partition_point(|at| *at < lsn) as f64 * TICK
    }
}
