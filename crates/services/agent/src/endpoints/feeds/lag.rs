//! A feed's lag in time. A few bytes can take hours to apply.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use lakebed_proto::v1;

const MAX_LAG: Duration = Duration::from_secs(30);
/// Beyond them, the last one stands for later WAL too, which overstates the lag.
const MAX_SAMPLES: usize = 600;

/// The source's LSNs that have not arrived, and when each was first seen.
#[derive(Default)]
pub(super) struct Lag(VecDeque<(u64, Instant)>);

impl Lag {
    /// Takes a sample, and adds a finding if the feed is stale.
    pub fn judge(&mut self, progress: &mut v1::FeedProgress, now: Instant) {
        let is_full = self.0.len() >= MAX_SAMPLES;
        match self.0.back_mut() {
            Some((last, _)) if is_full || *last >= progress.source_lsn => *last = progress.source_lsn,
            _ => self.0.push_back((progress.source_lsn, now)),
        }
        self.0
            .retain(|(lsn, _)| progress.committed_lsn != 0 && *lsn > progress.committed_lsn);
        if let Some(lag) = self
            .0
            .front()
            .map(|(_, seen)| now - *seen)
            .filter(|lag| *lag > MAX_LAG)
        {
            let message = format!("it lags {} s behind its source", lag.as_secs());
            let fix = "check the network and the agent's load; a logical follower is slow to update a large table that has no key";
            let finding = super::finding(v1::follower_finding::Severity::Warning, "lag", message, fix);
            progress.findings.insert(0, finding);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_the_age_of_the_oldest_missing_wal() {
        let (mut lag, start) = (Lag::default(), Instant::now());
        let mut at = |seconds, source_lsn, committed_lsn| {
            let mut progress = v1::FeedProgress {
                source_lsn,
                committed_lsn,
                ..Default::default()
            };
            lag.judge(&mut progress, start + Duration::from_secs(seconds));
            progress
                .findings
                .pop()
                .map(|it| it.message.split(' ').nth(2).unwrap().parse::<u64>().unwrap())
        };
        // Always behind, but never for long.
        assert!((1..100).all(|second| at(second, second + 5, second).is_none()));
        assert_eq!(
            [at(100, 200, 200), at(900, 201, 200), at(931, 201, 200)],
            [None, None, Some(31)]
        );
        assert!((932..2000).all(|second| at(second, second, 200) == Some(second - 900)));
        assert_eq!([at(2000, 2000, 999), at(2001, 2000, 2000)], [Some(1000), None]);
    }
}
