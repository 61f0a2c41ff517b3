//! Whether a store's requests keep failing. Each kind of request is judged alone: reads may work while writes are refused.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A shorter run of failures is left to retries.
const SHORTEST: Duration = Duration::from_secs(3);
/// A failure says nothing about the present after this long.
const MEMORY: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct Run {
    first: Instant,
    last: Instant,
    cause: String,
}

/// The unbroken runs of failures, by operation.
#[derive(Debug, Default)]
pub(crate) struct Outage {
    runs: Mutex<BTreeMap<&'static str, Run>>,
    /// When the first request since the last success was sent.
    waiting: Mutex<Option<Instant>>,
}

impl Outage {
    pub fn waiting(&self) -> MutexGuard<'_, Option<Instant>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a request that took from `began` to `now`, and why it failed if it did.
    pub fn record(&self, operation: &'static str, (began, now): (Instant, Instant), failure: Option<String>) {
        self.waiting().take_if(|_| failure.is_none());
        let mut runs = self.runs.lock().unwrap_or_else(PoisonError::into_inner);
        let run = runs
            .remove(operation)
            .filter(|run| now.duration_since(run.last) < MEMORY);
        if let Some(cause) = failure {
            let first = run.map_or(began, |run| run.first);
            runs.insert(
                operation,
                Run {
                    first,
                    last: now,
                    cause,
                },
            );
        }
    }

    pub fn describe(&self, now: Instant) -> Option<String> {
        let runs = self.runs.lock().unwrap_or_else(PoisonError::into_inner);
        let is_current =
            |run: &Run| now.duration_since(run.first) >= SHORTEST && now.duration_since(run.last) < MEMORY;
        let (operation, run) = runs.iter().find(|(_, run)| is_current(run))?;
        let seconds = now.duration_since(run.first).as_secs();
        Some(format!(
            "{operation} requests have failed for {seconds} s: {}",
            run.cause
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_success_of_the_same_kind_or_time_ends_an_outage() {
        let (outage, start) = (Outage::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        outage.record("put", (at(0), at(0)), Some("refused".to_owned()));
        assert_eq!(outage.describe(at(1)), None);
        outage.record("put", (at(4), at(4)), Some("refused".to_owned()));
        outage.record("get", (at(5), at(5)), None);
        assert_eq!(
            outage.describe(at(5)).unwrap(),
            "put requests have failed for 5 s: refused"
        );
        assert_eq!(outage.describe(at(200)), None);
        outage.record("put", (at(6), at(6)), None);
        assert_eq!(outage.describe(at(7)), None);
    }
}
