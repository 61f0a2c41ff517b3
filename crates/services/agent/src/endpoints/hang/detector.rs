//! Decides whether a compute hangs. It does no I/O and has no clock.
//!
//! A silent part is charged only the time in which it could have responded. Any response clears its account.

use std::time::Duration;

/// The time between two rounds of probes.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// A longer round means that the agent was stalled, and probably the compute too.
const MAX_ROUND: Duration = Duration::from_secs(3);

/// What can hang. The first is a likely cause of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Sidecar,
    Postmaster,
    Wal,
}

impl Part {
    pub const ALL: [Part; 3] = [Part::Sidecar, Part::Postmaster, Part::Wal];

    pub fn symptom(self) -> &'static str {
        match self {
            Part::Sidecar => "no response from its sidecar",
            Part::Postmaster => "no response from Postgres to new connections or a shutdown request",
            Part::Wal => "no WAL although backends wait for a lock",
        }
    }
}

/// What the threads of a silent part did during a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silence {
    /// By a signal or a debugger.
    Stopped,
    Blocked,
    /// One wants a processor, and got it for this long. That tells a starved or throttled thread from a spinning one.
    Runnable(Duration),
    /// One waits for the disk or for memory, but advances.
    Paging,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Round {
    pub length: Duration,
    /// In the order of [`Part::ALL`]. `None` if the part has responded, or cannot be probed.
    pub silent: [Option<Silence>; 3],
    /// The sidecar has just reported that Postgres waits for the tier.
    pub awaits_tier: bool,
    /// Backpressure has delayed Postgres. That excuses no stopped process, which itself keeps the cache from making room.
    pub is_throttled: bool,
    pub is_stopping: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Healthy,
    /// Half of the timeout is used.
    Suspect(Part),
    Hung(Part),
}

#[derive(Default)]
pub struct Detector {
    charged: [Duration; 3],
}

impl Detector {
    pub fn judge(&mut self, round: Round, timeout: Duration) -> Verdict {
        // Postgres needs its sidecar, and only the sidecar knows whether Postgres waits for the tier.
        let postgres_waits = round.awaits_tier || round.silent[Part::Sidecar as usize].is_some();
        let mut verdict = Verdict::Healthy;
        for part in Part::ALL {
            let is_excused = round.length > MAX_ROUND || part != Part::Sidecar && postgres_waits;
            let before = self.charged[part as usize];
            let charged = match round.silent[part as usize] {
                None | Some(Silence::Paging) => Duration::ZERO,
                Some(_) if is_excused => before,
                Some(Silence::Stopped) => before + round.length,
                Some(_) if round.is_stopping || round.is_throttled => before,
                Some(Silence::Blocked) => before + round.length,
                Some(Silence::Runnable(used)) => before + used.min(round.length),
            };
            self.charged[part as usize] = charged;
            if charged >= timeout && charged > before {
                return Verdict::Hung(part);
            }
            if charged >= timeout / 2 && verdict == Verdict::Healthy {
                verdict = Verdict::Suspect(part);
            }
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{DefaultHasher, Hasher};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    struct Random(DefaultHasher);

    impl Random {
        fn below(&mut self, limit: u64) -> u64 {
            self.0.write_u64(limit);
            self.0.finish() % limit
        }

        fn round(&mut self) -> Round {
            Round {
                length: INTERVAL + Duration::from_millis(self.below(300)),
                ..Round::default()
            }
        }

        /// Minutes in which a compute that does not hang is silent, and then one response.
        fn busy_spell(&mut self) -> Vec<Round> {
            let (cause, blocked) = (self.below(8), Some(Silence::Blocked));
            let mut rounds = Vec::from_iter((0..self.below(200)).map(|_| self.round()));
            for (index, round) in rounds.iter_mut().enumerate() {
                let starved = Some(Silence::Runnable(Duration::from_millis(self.below(20))));
                match cause {
                    0 => round.silent = [starved, blocked, blocked],
                    1 => round.silent = [None, starved, starved],
                    2 => (round.silent, round.awaits_tier) = ([None, blocked, blocked], true),
                    3 => (round.silent, round.is_stopping) = ([blocked; 3], true),
                    4 => (round.silent, round.length) = ([Some(Silence::Stopped); 3], 2 * TIMEOUT),
                    5 if index % 3 == 0 => round.silent = [Some(Silence::Paging); 3],
                    6 => (round.silent, round.is_throttled) = ([None, blocked, blocked], true),
                    _ if index % 10 == 0 => {}
                    _ => round.silent = [blocked; 3],
                }
            }
            rounds.push(self.round());
            rounds
        }
    }

    #[test]
    fn a_busy_compute_is_spared_and_a_hung_one_is_found_at_its_timeout() {
        for seed in 0..300 {
            let (mut random, mut detector) = (Random(DefaultHasher::new()), Detector::default());
            random.0.write_u64(seed);
            for round in (0..8).flat_map(|_| random.busy_spell()) {
                let verdict = detector.judge(round, TIMEOUT);
                assert!(!matches!(verdict, Verdict::Hung(_)), "seed {seed}: {round:?}");
            }
            let (part, how, mut lasted) = (random.below(3) as usize, random.below(3), Duration::ZERO);
            while lasted < TIMEOUT {
                let mut round = random.round();
                let ways = [
                    Silence::Stopped,
                    Silence::Blocked,
                    Silence::Runnable(round.length),
                ];
                round.silent[part..].fill(Some(ways[how as usize]));
                round.is_stopping = how == 0 && seed % 2 == 0;
                round.is_throttled = how == 0 && part > 0 && seed % 3 == 0;
                // An outage in between delays the verdict, but does not begin the count again.
                round.awaits_tier = part > 0 && random.below(4) == 0;
                lasted += round.length * u32::from(!round.awaits_tier);
                let expected = match lasted {
                    _ if lasted >= TIMEOUT => Verdict::Hung(Part::ALL[part]),
                    _ if lasted >= TIMEOUT / 2 => Verdict::Suspect(Part::ALL[part]),
                    _ => Verdict::Healthy,
                };
                assert_eq!(detector.judge(round, TIMEOUT), expected, "seed {seed}");
            }
        }
    }
}
