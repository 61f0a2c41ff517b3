//! What the leader knows about one endpoint's standby, and the status that follows from it.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::Name;
use lakebed_proto::v1::{self, StandbyState};

use super::status;

/// A warmer that has exited is back sooner.
const PATIENCE: Duration = Duration::from_secs(20);
/// How long an agent is avoided after that. A return costs a warm cache, so it is rare.
const RETRY: Duration = Duration::from_secs(3600);
/// A failure on this many agents is probably the branch's.
const MAX_AGENTS: usize = 3;
/// Between two checks of the host: until one has passed, and afterwards.
const CHECK_INTERVALS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(60)];

/// Of the present agent.
#[derive(Default)]
struct Present {
    agent: Option<Name>,
    report: Option<v1::StandbyStatus>,
    /// Why the host would fail a start; empty if it would not.
    refusal: Option<String>,
    asked: Option<Duration>,
    failing_since: Option<Duration>,
}

#[derive(Default)]
pub(super) struct Evidence {
    present: Present,
    /// The agents on which it has failed for longer than [`PATIENCE`]: their processes, and when.
    failures: BTreeMap<Name, (u64, Duration)>,
}

impl Evidence {
    /// Forgets what does not concern the standby's `agent`, and the failures that are old or of processes that have ended.
    pub fn follow(&mut self, agent: Option<&Name>, process_of: impl Fn(&Name) -> Option<u64>, now: Duration) {
        if self.present.agent.as_ref() != agent {
            self.present = Present {
                agent: agent.cloned(),
                ..Present::default()
            };
        }
        self.failures
            .retain(|agent, (process, at)| process_of(agent) == Some(*process) && now - *at < RETRY);
        let state = self.status(None).state();
        let since = self.present.failing_since.take().unwrap_or(now);
        self.present.failing_since = (state == StandbyState::Failed).then_some(since);
        if let Some(agent) = agent {
            if matches!(state, StandbyState::Warm | StandbyState::Partial) {
                self.failures.remove(agent);
            } else if let Some(process) = process_of(agent).filter(|_| now - since >= PATIENCE)
                && state == StandbyState::Failed
            {
                self.failures.insert(agent.clone(), (process, now));
            }
        }
    }

    fn of(&mut self, agent: &str) -> Option<&mut Present> {
        Some(&mut self.present).filter(|it| it.agent.as_ref().is_some_and(|own| own.as_str() == agent))
    }

    pub fn record(&mut self, status: v1::StandbyStatus) {
        if let Some(present) = self.of(&status.agent) {
            present.report = Some(status);
        }
    }

    pub fn record_check(&mut self, agent: &str, refusal: String) {
        if let Some(present) = self.of(agent) {
            present.refusal = Some(refusal);
        }
    }

    /// Whether to check the host now.
    pub fn begin_check(&mut self, now: Duration) -> bool {
        let interval = CHECK_INTERVALS[usize::from(self.present.refusal.as_deref() == Some(""))];
        let is_due = self.present.asked.is_none_or(|at| now - at >= interval);
        if is_due {
            self.present.asked = Some(now);
        }
        is_due
    }

    /// Whether it is failing on the agent, or has lately kept failing there.
    pub fn blames(&self, agent: &Name) -> bool {
        self.has_failed_on(agent)
            || self.present.agent.as_ref() == Some(agent) && self.present.failing_since.is_some()
    }

    pub fn has_failed_on(&self, agent: &Name) -> bool {
        self.failures.contains_key(agent)
    }

    /// Whether another agent should be tried.
    pub fn has_given_up(&self, now: Duration) -> bool {
        let since = self.present.failing_since;
        since.is_some_and(|since| now - since >= PATIENCE) && self.failures.len() < MAX_AGENTS
    }

    /// `doubt` is the leader's own reason not to call it warm.
    pub fn status(&self, doubt: Option<&str>) -> v1::StandbyStatus {
        let agent = self.present.agent.as_ref().map_or("", Name::as_str);
        let report = self.present.report.clone();
        let mut status = report.unwrap_or_else(|| status(StandbyState::Warming, agent, ""));
        let (state, message) = match (self.present.refusal.as_deref(), doubt) {
            (Some(refusal), _) if !refusal.is_empty() => (
                StandbyState::Failed,
                format!("its host cannot start the endpoint: {refusal}"),
            ),
            _ if !matches!(status.state(), StandbyState::Warm | StandbyState::Partial) => return status,
            (_, Some(doubt)) => (StandbyState::Warming, doubt.to_owned()),
            (None, _) => (
                StandbyState::Warming,
                "its host has not been checked yet".to_owned(),
            ),
            _ => return status,
        };
        (status.state, status.message) = (state.into(), message);
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    #[test]
    fn a_full_cache_is_warm_only_on_a_host_that_can_start_the_endpoint() {
        let (mut evidence, agent) = (Evidence::default(), "a".parse().unwrap());
        evidence.follow(Some(&agent), |_| Some(1), second(0));
        evidence.record(status(StandbyState::Warm, "a", ""));
        evidence.record_check("former", String::new());
        assert_eq!(evidence.status(None).state(), StandbyState::Warming);
        assert_eq!(
            [0, 4, 5].map(|at| evidence.begin_check(second(at))),
            [true, false, true]
        );
        evidence.record_check("a", String::new());
        assert_eq!([64, 65].map(|at| evidence.begin_check(second(at))), [false, true]);
        assert_eq!(evidence.status(None).state(), StandbyState::Warm);
        assert_eq!(
            evidence.status(Some("it is silent")).state(),
            StandbyState::Warming
        );
        evidence.record_check("a", "no library".to_owned());
        assert_eq!(evidence.status(None).state(), StandbyState::Failed);
    }

    /// Reports a state of the standby on process 1 of `agent`.
    fn report(evidence: &mut Evidence, agent: &str, state: StandbyState, at: u64) {
        let name = agent.parse().unwrap();
        evidence.follow(Some(&name), |_| Some(1), second(at));
        evidence.record(status(state, agent, ""));
        evidence.record_check(agent, String::new());
        evidence.follow(Some(&name), |_| Some(1), second(at));
    }

    #[test]
    fn only_a_lasting_failure_is_remembered_until_it_is_cured() {
        use StandbyState::*;
        let (mut evidence, agent) = (Evidence::default(), "a".parse().unwrap());
        for (at, state, remembered) in [
            (0, Failed, false),
            (10, Warming, false),
            (20, Failed, false),
            (40, Failed, true),
            (50, Warming, true),
            (60, Partial, false),
        ] {
            report(&mut evidence, "a", state, at);
            assert_eq!(evidence.has_failed_on(&agent), remembered, "{at}");
        }
    }

    #[test]
    fn three_agents_are_tried_and_again_after_an_hour_or_a_restart() {
        let mut evidence = Evidence::default();
        let moves_on = [("a", 0), ("b", 30), ("c", 60)].map(|(agent, at)| {
            report(&mut evidence, agent, StandbyState::Failed, at);
            report(&mut evidence, agent, StandbyState::Failed, at + 20);
            evidence.has_given_up(second(at + 20))
        });
        assert_eq!(moves_on, [true, true, false]);
        evidence.follow(
            None,
            |agent| Some(1 + u64::from(agent.as_str() == "b")),
            second(3620),
        );
        assert_eq!(
            ["a", "b", "c"].map(|it| evidence.blames(&it.parse().unwrap())),
            [false, false, true]
        );
    }
}
