//! When an agent may stop a compute whose sessions are to continue on the next one.
//!
//! Each attempt first surveys the sessions, which pauses no client. Only if that finds no blocker are the clients held
//! at their transaction boundaries. So a session that always blocks, such as a listener, costs the others nothing.

use std::time::Duration;

const DEFAULT_WAIT: Duration = Duration::from_secs(2);
/// Below the time for which a gateway lets a new connection wait by default.
const MAX_WAIT: Duration = Duration::from_secs(20);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TIMEOUT: Duration = Duration::from_secs(600);
const MIN_DELAY: Duration = Duration::from_millis(500);

/// The result of a survey or a hold.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Findings {
    /// Sessions that cannot be carried over.
    pub blockers: Vec<String>,
    /// Why some sessions could not be checked. These may be healthy.
    pub doubts: Vec<String>,
}

/// What the agent does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Hold the clients, and report the findings.
    Hold,
    /// Stop the compute, which ends these sessions.
    Stop(Vec<String>),
    /// Release the clients, and survey again after this delay.
    Retry(Duration),
    /// Release the clients, and fail for these reasons.
    Refuse(Vec<String>),
}

/// One request for a handover. It begins with a survey.
#[derive(Clone, Debug)]
pub struct Restart {
    force: bool,
    wait: Duration,
    timeout: Duration,
    held_since: Option<Duration>,
}

impl Restart {
    /// Zero selects a default.
    ///
    /// # Errors
    /// A duration exceeds its limit.
    pub fn new(force: bool, wait_ms: u32, timeout_ms: u32) -> Result<Restart, String> {
        let checked = |name: &str, millis: u32, default, max| match Duration::from_millis(millis.into()) {
            given if given.is_zero() => Ok(default),
            given if given <= max => Ok(given),
            _ => Err(format!("the {name} of a handover must be at most {max:?}")),
        };
        Ok(Restart {
            force,
            wait: checked("wait", wait_ms, DEFAULT_WAIT, MAX_WAIT)?,
            timeout: checked("retry time", timeout_ms, DEFAULT_TIMEOUT, MAX_TIMEOUT)?,
            held_since: None,
        })
    }

    /// How long a session may take to reach a transaction boundary.
    pub fn wait(&self) -> Duration {
        self.wait
    }

    /// No attempt begins later.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Takes the findings of the last survey or hold. `now` counts from the first survey.
    pub fn next(&mut self, now: Duration, findings: Findings) -> Step {
        let held_since = self.held_since.take();
        // Clients run at least as long as they were held.
        let delay = held_since.map_or(MIN_DELAY, |since| now.saturating_sub(since).max(MIN_DELAY));
        let is_last = now + delay > self.timeout;
        let is_overruled = self.force && (findings.doubts.is_empty() || is_last);
        let reasons = [findings.doubts, findings.blockers].concat();
        match (reasons.is_empty() || is_overruled, held_since) {
            (true, Some(_)) => Step::Stop(reasons),
            (true, None) => {
                self.held_since = Some(now);
                Step::Hold
            }
            (false, _) if is_last => Step::Refuse(reasons),
            (false, _) => Step::Retry(delay),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Plays rounds of random length and findings, and returns how the request ended.
    fn play(seed: u64) -> &'static str {
        let mut state = seed;
        let mut below = |limit: u32| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            u32::try_from(state >> 33).unwrap() % limit
        };
        let force = below(2) == 0;
        let mut restart = Restart::new(force, 0, below(20_000)).unwrap();
        let (mut now, mut is_held) = (Duration::ZERO, false);
        loop {
            let took = Duration::from_millis(below(3000).into());
            now += took;
            let mut some = |name: &str| Vec::from_iter((below(3) == 0).then(|| format!("{name} at {now:?}")));
            let (blockers, doubts) = (some("blocker"), some("doubt"));
            let (all, is_sure) = ([&doubts[..], &blockers].concat(), doubts.is_empty());
            let has_time = now + took.max(MIN_DELAY) <= restart.timeout();
            let may_proceed = all.is_empty() || force && (is_sure || !has_time);
            match restart.next(now, Findings { blockers, doubts }) {
                Step::Hold => {
                    assert!(!is_held && may_proceed, "seed {seed}: a futile pause");
                    is_held = true;
                }
                Step::Stop(ended) => {
                    assert!(is_held && may_proceed, "seed {seed}: sessions are lost");
                    assert_eq!(ended, all, "seed {seed}");
                    return if ended.is_empty() { "clean" } else { "forced" };
                }
                Step::Retry(delay) => {
                    assert!(
                        !is_sure || !force && !all.is_empty(),
                        "seed {seed}: a needless retry"
                    );
                    assert!(!is_held || delay >= took, "seed {seed}: clients starve");
                    (now, is_held) = (now + delay, false);
                    assert!(now <= restart.timeout(), "seed {seed}: a late attempt");
                }
                Step::Refuse(reasons) => {
                    assert!(
                        !force && !has_time && !all.is_empty(),
                        "seed {seed}: a needless refusal"
                    );
                    assert_eq!(reasons, all, "seed {seed}");
                    return "refused";
                }
            }
        }
    }

    #[test]
    fn a_compute_stops_only_when_each_session_is_held_or_named() {
        let endings: BTreeSet<_> = (0..5000).map(play).collect();
        assert_eq!(endings, ["clean", "forced", "refused"].into());
    }
}
