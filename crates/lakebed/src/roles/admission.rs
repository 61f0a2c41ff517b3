//! Keeps a starting node unready while the controllers may reject it, so that a rollout stops at one that they do.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::controller_probe::{Outcome, probe_all};

/// Running computes need no controller, so a node becomes ready when none has rejected it for this long.
const PATIENCE: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// What admits a node without further waiting.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Proof {
    /// The node calls [`Admission::grant`].
    Registration,
    /// A controller accepts its credentials.
    Authentication,
}

#[derive(Clone, Default)]
pub(super) struct Admission(watch::Sender<State>);

impl Admission {
    /// Call it when the node listens.
    pub fn await_from(&self, controllers: &[String], proof: Proof) {
        if controllers.is_empty() {
            return self.grant();
        }
        let (state, controllers, start) = (self.0.clone(), controllers.to_vec(), Instant::now());
        tokio::spawn(async move {
            while *state.borrow() != State::Granted {
                let outcome = probe_all(&controllers).await;
                state.send_modify(|state| state.observe(outcome, proof, start.elapsed()));
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        });
    }

    pub fn grant(&self) {
        self.0.send_replace(State::Granted);
    }

    pub fn problem(&self) -> Option<String> {
        self.0.borrow().problem().map(str::to_owned)
    }
}

/// Times count from the first probe.
#[derive(Default, PartialEq)]
enum State {
    #[default]
    Starting,
    Rejected {
        at: Duration,
        reason: String,
    },
    /// Ready, unless a controller comes up and rejects it.
    Presumed,
    Granted,
}

impl State {
    fn observe(&mut self, outcome: Outcome, proof: Proof, now: Duration) {
        *self = match (&*self, outcome) {
            (State::Granted, _) => return,
            (_, Outcome::Accepted) if proof == Proof::Authentication => State::Granted,
            (_, Outcome::Rejected(reason)) => State::Rejected { at: now, reason },
            (State::Starting, _) if now >= PATIENCE => State::Presumed,
            (State::Rejected { at, .. }, _) if now >= *at + PATIENCE => State::Presumed,
            _ => return,
        };
    }

    fn problem(&self) -> Option<&str> {
        match self {
            State::Starting => Some("starting: not registered with the controllers yet"),
            State::Rejected { reason, .. } => Some(reason),
            State::Presumed | State::Granted => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_once_admitted_or_not_rejected_for_a_while() {
        use Proof::{Authentication, Registration};
        // A probe every 5 s: accepted, rejected or unknown.
        for (case, proof, outcomes, expected) in [
            ("outage", Authentication, "????", "--++"),
            ("no leader", Registration, "aaaa", "--++"),
            ("slow rejections", Authentication, "?r?r?r", "------"),
            ("rejection, then outage", Registration, "rrr??", "----+"),
            ("outage, then rejection", Registration, "???r", "--+-"),
            ("admission is final", Authentication, "rar?", "-+++"),
        ] {
            let (mut state, mut readiness) = (State::default(), String::new());
            for (turn, outcome) in (0..).zip(outcomes.chars()) {
                let outcome = match outcome {
                    'a' => Outcome::Accepted,
                    'r' => Outcome::Rejected("unknown CA".to_owned()),
                    _ => Outcome::Unknown,
                };
                state.observe(outcome, proof, Duration::from_secs(5 * turn));
                readiness.push(if state.problem().is_none() { '+' } else { '-' });
            }
            assert_eq!(readiness, expected, "{case}");
        }
    }
}
