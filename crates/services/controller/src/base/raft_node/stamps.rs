//! The clock that commands carry, by which leases end.
//!
//! It never goes back. So after the system's clock was ahead and is set right, it would stand still until the right time is
//! there again, perhaps for a month, and with it every lease. It goes at half speed instead: leases end, and the right time
//! catches up.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// See the module header.
pub struct Stamps {
    /// The last one, in microseconds since 1970, and when it was given.
    last: Mutex<(i64, Instant)>,
}

impl Stamps {
    /// None was given.
    pub fn new() -> Stamps {
        Stamps {
            last: Mutex::new((0, Instant::now())),
        }
    }

    /// The time now. `known` is the highest that a command carried, and `system` what the system's clock says.
    pub fn next(&self, known: i64, system: i64) -> i64 {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let (before, at) = *last;
        // Another leader may have advanced `known`, and then the time since `before` is already in it.
        let now = after(before, at.elapsed()).max(known).max(system);
        *last = (now, Instant::now());
        now
    }
}

fn after(unix_micros: i64, elapsed: Duration) -> i64 {
    unix_micros.saturating_add(i64::try_from(elapsed.as_micros() / 2).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use lakebed_placement::{Command, Outcome, Rejection, Stamped, State};

    use super::*;

    #[test]
    fn a_member_that_leads_again_does_not_run_ahead() {
        const SECOND: i64 = 1_000_000;
        let stamps = Stamps::new();
        stamps.next(0, 1_000 * SECOND);
        stamps.last.lock().unwrap().1 -= Duration::from_secs(200);
        assert_eq!(stamps.next(1_199 * SECOND, 1_200 * SECOND), 1_200 * SECOND);
    }

    #[test]
    fn a_lease_ends_soon_after_a_clock_that_was_ahead_is_set_right() {
        const SECOND: i64 = 1_000_000;
        let (right, month) = (1_000 * SECOND, 30 * 86_400 * SECOND);
        let mut state = State::default();
        let stamps = Stamps::new();
        let mut acquire = |holder: &str, passed: u64, system: i64| {
            stamps.last.lock().unwrap().1 -= Duration::from_secs(passed);
            let command = Command::AcquireLease {
                name: "import".parse().unwrap(),
                holder: holder.to_owned(),
                micros: 15 * SECOND as u32,
            };
            let at_unix_micros = stamps.next(state.clock_unix_micros, system);
            state.apply(&Stamped {
                at_unix_micros,
                command,
            })
        };
        assert_eq!(acquire("died", 0, right + month), Ok(Outcome::Applied));
        for passed in [10, 10] {
            let held = acquire("next", passed, right);
            assert!(matches!(held, Err(Rejection::LeaseHeld { .. })), "{held:?}");
        }
        assert_eq!(acquire("next", 11, right), Ok(Outcome::Applied));
        // A clock that is right is followed.
        assert_eq!(stamps.next(0, right + 2 * month), right + 2 * month);
    }
}
