//! Hosts that this process keeps refusing. A node with wrong credentials never registers, so it shows nowhere else.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use lakebed_auth::unix_seconds;

const MAX_HOSTS: usize = 256;
const MAX_REPORTED: usize = 4;
const MAX_REASON_BYTES: usize = 200;
/// A node retries for ever, unlike a mistyped command.
const MIN_SECONDS: u32 = 3;
const FORGET_AFTER_S: u64 = 15;

static REFUSALS: Mutex<Refusals> = Mutex::new(Refusals(BTreeMap::new()));

#[derive(Default)]
struct Series {
    last_s: u64,
    /// In how many different seconds it was refused.
    seconds: u32,
    reason: String,
}

struct Refusals(BTreeMap<IpAddr, Series>);

impl Refusals {
    fn expire(&mut self, now_s: u64) {
        self.0
            .retain(|_, series| series.last_s.abs_diff(now_s) < FORGET_AFTER_S);
    }

    fn record(&mut self, host: IpAddr, reason: &str, now_s: u64) {
        self.expire(now_s);
        if self.0.len() < MAX_HOSTS || self.0.contains_key(&host) {
            let series = self.0.entry(host).or_default();
            series.seconds += u32::from(series.last_s != now_s);
            series.last_s = now_s;
            series.reason = reason[..reason.floor_char_boundary(MAX_REASON_BYTES)].to_owned();
        }
    }

    fn persistent(&mut self, now_s: u64) -> BTreeMap<String, String> {
        self.expire(now_s);
        let hosts = self.0.iter().filter(|(_, series)| series.seconds >= MIN_SECONDS);
        hosts
            .take(MAX_REPORTED)
            .map(|(host, series)| (host.to_string(), series.reason.clone()))
            .collect()
    }
}

/// Notes the refusal of what may be a node.
pub fn record(host: IpAddr, reason: &str) {
    REFUSALS.lock().unwrap_or_else(PoisonError::into_inner).record(
        host.to_canonical(),
        reason,
        unix_seconds(),
    );
}

/// The first few hosts that are being refused repeatedly, with the last reason.
pub fn persistent() -> BTreeMap<String, String> {
    REFUSALS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .persistent(unix_seconds())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_refusals_are_reported_and_their_number_is_bounded() {
        let mut refusals = Refusals(BTreeMap::new());
        for (now_s, expected) in [(1, 0), (1, 0), (1, 0), (2, 0), (9, MAX_REPORTED), (24, 0)] {
            for host in 0..300u32 {
                refusals.record(host.to_be_bytes().into(), "unknown CA", now_s);
            }
            assert_eq!(
                (refusals.persistent(now_s).len(), refusals.0.len()),
                (expected, MAX_HOSTS)
            );
        }
    }
}
