//! Coalesces the periodic checks of a process, because a wake-up costs more than most of them.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Differs between processes, so that their requests do not arrive together.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps for at most `period`, until the next of its multiples.
pub fn next_tick(period: Duration) -> tokio::time::Sleep {
    tokio::time::sleep(until_tick(ORIGIN.elapsed(), period))
}

fn until_tick(now: Duration, period: Duration) -> Duration {
    period - Duration::from_nanos((now.as_nanos() % period.as_nanos().max(1)) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleeps_end_together_and_never_at_once() {
        let ms = Duration::from_millis;
        for (now, period) in [(3000, 1000), (3999, 1000), (2001, 2000), (7, 4000)] {
            assert_eq!(ms(now) + until_tick(ms(now), ms(period)), ms(4000));
        }
    }
}
