//! Counts this process's store requests and compute time, by branch and hour.
//!
//! The counts are in memory, and an idle branch has none. A reading says since when it is complete.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use lakebed_types::{TenantId, TimelineId};

/// The resolution of the counts.
pub const HOUR_MICROS: i64 = 3_600_000_000;
/// How many hours before the present one are kept.
pub const MAX_HOURS: u32 = 31 * 24;
/// Pairs of an account and an hour, of about 150 bytes each. Beyond this, the oldest hours are dropped.
const MAX_ROWS: usize = 100_000;

static METER: LazyLock<Mutex<Meter>> = LazyLock::new(|| Mutex::new(Meter::new(unix_micros())));

/// A branch, or a tenant as a whole.
pub type Account = (TenantId, Option<TimelineId>);

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Quantity {
    /// Requests for an object or its metadata.
    Reads,
    /// Requests that store an object or a part of one.
    Writes,
    /// Requests for a page of a listing.
    Lists,
    /// Requests that delete objects.
    Deletes,
    /// Time for which computes ran.
    ComputeMicros,
    /// Processor time of computes.
    CpuMicros,
    /// The time for which computes ran, times their sizes.
    SizeMicros,
}

/// The counts of one account.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    amounts: [u64; Quantity::SizeMicros as usize + 1],
    changed_unix_micros: i64,
}

impl Counts {
    /// One of them.
    pub fn get(&self, quantity: Quantity) -> u64 {
        self.amounts[quantity as usize]
    }

    /// The time of the last write or deletion, or 0.
    pub fn changed_unix_micros(&self) -> i64 {
        self.changed_unix_micros
    }

    fn add(&mut self, other: &Counts) {
        for (sum, amount) in self.amounts.iter_mut().zip(other.amounts) {
            *sum = sum.saturating_add(amount);
        }
        self.changed_unix_micros = self.changed_unix_micros.max(other.changed_unix_micros);
    }
}

/// The counts of a process at one moment.
#[derive(Clone, Debug)]
pub struct Meter {
    complete_since: i64,
    /// Ascending. Shared, so that a reader sums them without the lock.
    hours: VecDeque<(i64, Arc<BTreeMap<Account, Counts>>)>,
    rows: usize,
}

impl Meter {
    fn new(now: i64) -> Meter {
        Meter {
            complete_since: now,
            hours: VecDeque::new(),
            rows: 0,
        }
    }

    fn add(&mut self, account: Account, quantity: Quantity, amount: u64, now: i64) {
        let hour = now / HOUR_MICROS;
        let index = self.hours.partition_point(|(known, _)| *known < hour);
        if self.hours.get(index).is_none_or(|(known, _)| *known != hour) {
            self.hours.insert(index, (hour, Arc::default()));
        }
        let mut counts = Counts::default();
        counts.amounts[quantity as usize] = amount;
        if matches!(quantity, Quantity::Writes | Quantity::Deletes) {
            counts.changed_unix_micros = now;
        }
        let accounts = Arc::make_mut(&mut self.hours[index].1);
        let before = accounts.len();
        accounts.entry(account).or_default().add(&counts);
        self.rows += accounts.len() - before;
        while let Some((oldest, accounts)) = self.hours.front()
            && (self.rows > MAX_ROWS || hour - oldest > i64::from(MAX_HOURS))
        {
            self.complete_since = self.complete_since.max(now.min((oldest + 1) * HOUR_MICROS));
            self.rows -= accounts.len();
            self.hours.pop_front();
        }
    }

    /// Counts before this time are missing.
    pub fn complete_since_unix_micros(&self) -> i64 {
        self.complete_since
    }

    /// The sums from the hour of `since_unix_micros` on, for these tenants or, without any, for all.
    pub fn sums(&self, tenants: &BTreeSet<TenantId>, since_unix_micros: i64) -> BTreeMap<Account, Counts> {
        let mut sums = BTreeMap::<Account, Counts>::new();
        let hours = self
            .hours
            .iter()
            .filter(|(hour, _)| *hour >= since_unix_micros / HOUR_MICROS);
        for (account, counts) in hours.flat_map(|(_, accounts)| accounts.iter()) {
            if tenants.is_empty() || tenants.contains(&account.0) {
                sums.entry(*account).or_default().add(counts);
            }
        }
        sums
    }
}

fn unix_micros() -> i64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as i64)
}

fn meter() -> MutexGuard<'static, Meter> {
    METER.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Notes the start of the process. Otherwise the counts are known to be complete only from the first one on.
pub fn start() {
    LazyLock::force(&METER);
}

/// Adds to the present hour.
pub fn count(account: Account, quantity: Quantity, amount: u64) {
    meter().add(account, quantity, amount, unix_micros());
}

/// The counts so far.
pub fn read() -> Meter {
    meter().clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(number: u128) -> Account {
        (TenantId(number.to_be_bytes()), None)
    }

    #[test]
    fn a_sum_has_whole_hours_of_the_chosen_tenants() {
        let mut meter = Meter::new(5);
        // The clock is set back once.
        for (hour, quantity) in [(0, Quantity::Reads), (2, Quantity::Reads), (1, Quantity::Writes)] {
            meter.add(account(1), quantity, 3, hour * HOUR_MICROS + 7);
            meter.add(account(2), quantity, 9, hour * HOUR_MICROS + 8);
        }
        let sums = meter.sums(&[account(1).0].into(), HOUR_MICROS + 100);
        let own = sums[&account(1)];
        assert_eq!(
            (sums.len(), own.get(Quantity::Reads), own.get(Quantity::Writes)),
            (1, 3, 3)
        );
        assert_eq!(
            (own.changed_unix_micros, meter.complete_since),
            (HOUR_MICROS + 7, 5)
        );
    }

    #[test]
    fn memory_is_limited_and_the_remaining_period_is_exact() {
        for (accounts, hours, kept) in [(1, 1000, i64::from(MAX_HOURS) + 1), (30_000, 5, 3)] {
            let mut meter = Meter::new(0);
            for hour in 0..hours {
                (0..accounts).for_each(|id| meter.add(account(id), Quantity::Lists, 1, hour * HOUR_MICROS));
                assert!(meter.rows <= MAX_ROWS);
            }
            assert_eq!(meter.complete_since, (hours - kept) * HOUR_MICROS);
            assert_eq!(
                meter.sums(&BTreeSet::new(), 0)[&account(0)].get(Quantity::Lists),
                kept as u64
            );
        }
    }
}
