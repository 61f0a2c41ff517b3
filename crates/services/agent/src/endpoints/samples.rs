//! The recent counters of a compute, for the console's charts.

use std::collections::VecDeque;
use std::time::Duration;

use lakebed_pghost::supervision::Progress;
use lakebed_proto::v1::ComputeSample;

/// How often a running compute is sampled.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
const KEPT_MICROS: i64 = 15 * 60_000_000;
/// Bounds the number of samples, however many consoles ask.
const MIN_SPACING_MICROS: i64 = 1_500_000;
/// The agent logs in to Postgres at most this often on its own account.
const LOGIN_SPACING_MICROS: i64 = 30_000_000;

#[derive(Default)]
pub(super) struct Samples {
    /// Of the last 15 minutes, oldest first.
    recent: VecDeque<ComputeSample>,
    /// The time and the fetched blocks at the last login.
    login: Option<(i64, u64)>,
    /// From the last probe for hangs, until the next periodic sample.
    probed: Option<Work>,
}

/// Counters of WAL and of reads. No sampled metric changes without them.
type Work = (Option<u64>, u64, u64, u64);

impl Samples {
    pub fn note_progress(&mut self, now: &Progress) {
        self.probed = Some((now.wal_writes, now.durable_lsn, now.requests, now.responses));
    }

    /// The last sample, if nothing has happened since `work`, which this updates. That saves reading an idle compute's metrics.
    pub fn unchanged(&mut self, work: &mut Option<Work>) -> Option<ComputeSample> {
        let before = std::mem::replace(work, self.probed.take())?;
        let mut last = *self.recent.back()?;
        last.blocks_used = None;
        (Some(before) == *work).then_some(last)
    }

    pub fn add(&mut self, sample: ComputeSample) {
        // The clock may have been set back.
        let kept = sample.unix_micros - KEPT_MICROS..=sample.unix_micros;
        self.recent.retain(|known| kept.contains(&known.unix_micros));
        if let Some(last) = self.recent.back()
            && sample.unix_micros - last.unix_micros < MIN_SPACING_MICROS
        {
            if last.blocks_used.is_some() || sample.blocks_used.is_none() {
                return;
            }
            self.recent.pop_back();
        }
        self.recent.push_back(sample);
    }

    /// Whether the next sample should include Postgres's statistics. Without a cache miss they can wait: the hit rate is 1.
    /// An attempt counts even if it fails, so that a Postgres that refuses the agent does not fill its log.
    pub fn take_login(&mut self) -> bool {
        let (Some(first), Some(&last)) = (self.recent.front(), self.recent.back()) else {
            return false;
        };
        let (since, fetched) = self.login.unwrap_or((first.unix_micros, 0));
        let is_due =
            (last.unix_micros - since).abs() >= LOGIN_SPACING_MICROS && last.blocks_fetched != fetched;
        if is_due {
            self.login = Some((last.unix_micros, last.blocks_fetched));
        }
        is_due
    }

    pub fn list(&self) -> Vec<ComputeSample> {
        self.recent.iter().copied().collect()
    }
}

/// The value of an unlabelled compute metric in OpenMetrics text; 0 if it is absent, as some are on replicas.
pub(super) fn metric(text: &str, name: &str) -> u64 {
    let value = |line: &str| {
        let rest = line.strip_prefix("lakebed_compute_")?.strip_prefix(name)?;
        rest.strip_prefix(' ')?.parse().ok()
    };
    text.lines().find_map(value).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(second: i64, blocks_fetched: u64, blocks_used: Option<u64>) -> ComputeSample {
        ComputeSample {
            unix_micros: second * 1_000_000,
            blocks_fetched,
            blocks_used,
            ..Default::default()
        }
    }

    #[test]
    fn samples_are_bounded_however_often_they_come() {
        let mut samples = Samples::default();
        for second in 0..5000 {
            (0..3).for_each(|_| samples.add(sample(second, 0, Some(1))));
        }
        assert_eq!(samples.list().len(), 450);
        samples.add(sample(10, 0, None));
        assert_eq!(samples.list().len(), 1, "the clock was set back");
    }

    #[test]
    fn postgres_is_asked_only_after_misses_and_a_pause() {
        let mut samples = Samples::default();
        for (next, expected) in [
            (sample(0, 5, Some(100)), false),
            (sample(5, 9, None), false),
            (sample(30, 9, None), true),
            (sample(35, 9, Some(200)), false),
            (sample(300, 9, None), false),
        ] {
            samples.add(next);
            assert_eq!(samples.take_login(), expected, "{next:?}");
        }
    }

    #[test]
    fn a_sample_is_repeated_only_while_probes_show_no_work() {
        let (mut samples, mut progress) = (Samples::default(), Progress::default());
        samples.note_progress(&progress);
        let mut work = None;
        samples.add(sample(0, 5, Some(9)));
        assert_eq!(samples.unchanged(&mut work), None);
        samples.note_progress(&progress);
        assert_eq!(samples.unchanged(&mut work), Some(sample(0, 5, None)));
        progress.requests += 1;
        samples.note_progress(&progress);
        assert_eq!(samples.unchanged(&mut work), None);
        for _ in 0..2 {
            assert_eq!(samples.unchanged(&mut work), None, "no probe");
        }
    }

    #[test]
    fn a_metric_is_found_by_its_whole_name() {
        let text = "# TYPE lakebed_compute_term gauge\nlakebed_compute_terms 1\nlakebed_compute_term 7\n";
        assert_eq!((metric(text, "term"), metric(text, "other")), (7, 0));
    }
}
