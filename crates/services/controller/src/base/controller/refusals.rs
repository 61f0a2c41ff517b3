//! Limits the refusals in the audit log, since any client can cause them.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::lock;

/// Refusals that a controller records in each [`WINDOW`]; the others are counted.
const REFUSALS: u32 = 300;

const WINDOW: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Refusals(Mutex<Window>);

#[derive(Default)]
struct Window {
    began: Option<Instant>,
    recorded: u32,
    skipped: u64,
}

impl Refusals {
    /// None if this one is to be skipped; otherwise how many were skipped before it.
    pub fn admit(&self, now: Instant) -> Option<u64> {
        let mut window = lock(&self.0);
        if window.began.is_none_or(|began| now - began >= WINDOW) {
            (window.began, window.recorded) = (Some(now), 0);
        }
        if window.recorded == REFUSALS {
            window.skipped += 1;
            return None;
        }
        window.recorded += 1;
        Some(std::mem::take(&mut window.skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_counted_instead_of_recorded() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        assert_eq!(
            (0..1000).filter_map(|_| refusals.admit(now)).count(),
            REFUSALS as usize
        );
        assert_eq!(refusals.admit(now + WINDOW), Some(1000 - u64::from(REFUSALS)));
        assert_eq!(refusals.admit(now + WINDOW), Some(0));
    }
}
