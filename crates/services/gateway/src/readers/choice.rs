//! Which reader gets a session.

/// What a probe has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    Running {
        lag_ms: u64,
    },
    Starting,
    Suspended,
    /// Its compute has exited or did not start. A connection starts it again.
    Failed,
    Unavailable(String),
}

impl Condition {
    pub fn silent() -> Condition {
        Condition::Unavailable("it does not respond".to_owned())
    }

    /// Applies a limit on the lag; 0 is none.
    pub fn within(self, max_lag_ms: u64) -> Condition {
        match self {
            Condition::Running { lag_ms } if max_lag_ms != 0 && lag_ms > max_lag_ms => {
                Condition::Unavailable(format!(
                    "it lags by {lag_ms} ms, and the limit is {max_lag_ms} ms"
                ))
            }
            other => other,
        }
    }
}

pub struct Candidate {
    pub condition: Condition,
    pub sessions: usize,
    /// A login or a start has failed recently.
    pub has_failed: bool,
}

/// The running reader with the fewest sessions, or else one to wake. Among equals, the first from index `turn` on.
pub fn choose(candidates: &[Candidate], turn: usize) -> Option<usize> {
    let rank = |(index, it): (usize, &Candidate)| {
        let order = match it.condition {
            Condition::Running { .. } => 0,
            Condition::Starting => 1,
            Condition::Suspended => 2,
            Condition::Failed => 3,
            Condition::Unavailable(_) => return None,
        };
        Some(((it.has_failed, order, it.sessions, index < turn), index))
    };
    candidates
        .iter()
        .enumerate()
        .filter_map(rank)
        .min()
        .map(|(_, index)| index)
}

/// A stopped reader to start, if even the chosen one has a session already.
pub fn spare(candidates: &[Candidate], chosen: usize) -> Option<usize> {
    let is_spare = |it: &Candidate| {
        matches!(it.condition, Condition::Suspended | Condition::Failed) && it.sessions == 0 && !it.has_failed
    };
    candidates
        .iter()
        .position(is_spare)
        .filter(|_| candidates[chosen].sessions > 0)
}

#[cfg(test)]
mod tests {
    use super::Condition::*;
    use super::*;

    fn candidates<const N: usize>(conditions: [Condition; N]) -> [Candidate; N] {
        conditions.map(|condition| Candidate {
            condition: condition.within(1000),
            sessions: 0,
            has_failed: false,
        })
    }

    #[test]
    fn sessions_go_evenly_to_the_readers_that_are_current() {
        let lag = |lag_ms| Running { lag_ms };
        let mut all = candidates([lag(0), lag(1001), Condition::silent(), Failed, lag(1000)]);
        assert_eq!([0, 1, 5].map(|turn| choose(&all, turn).unwrap()), [0, 4, 0]);
        all[0].sessions = 4;
        for turn in 0..10 {
            all[choose(&all, turn).unwrap()].sessions += 1;
        }
        assert_eq!(all.each_ref().map(|it| it.sessions), [7, 0, 0, 0, 7]);
        all[0].has_failed = true;
        assert_eq!(choose(&all, 0), Some(4));
        assert_eq!(choose(&all[..3], 0), Some(0));
        assert_eq!(choose(&all[1..3], 0), None);
    }

    #[test]
    fn a_reader_is_woken_if_none_can_serve_or_all_are_in_use() {
        let mut all = candidates([Running { lag_ms: 5000 }, Failed, Suspended, Starting]);
        assert_eq!(
            [4, 3, 2].map(|count| choose(&all[..count], 0).unwrap()),
            [3, 2, 1]
        );
        assert_eq!(spare(&all, 3), None);
        (all[3].sessions, all[1].has_failed) = (1, true);
        assert_eq!(spare(&all, 3), Some(2));
    }
}
