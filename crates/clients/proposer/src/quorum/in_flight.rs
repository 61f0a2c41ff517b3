//! What the acknowledgements of one stream say about its link.
//!
//! A slow reply says little: the safekeeper's disk or processor may be the limit, and compression would then make it
//! worse. A fast one is proof: no link is slower than a transfer that it has carried. So the link counts as saturated only
//! if WAL is unacknowledged that was sent long before the *previous* reply, and no recent transfer was fast.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use lakebed_types::Lsn;
use lakebed_walcodec::choice::{Choice, FAST_LINK_NS_PER_KIB, LARGE_BYTES};

/// Appends that are tracked; further ones are not.
const TRACKED: usize = 4096;
/// WAL that is older than a reply by this much has waited for the link. It exceeds the round trips within a region.
const QUEUED: Duration = Duration::from_millis(50);
/// How long the rate of a saturated link is believed.
const REMEMBERED: Duration = Duration::from_secs(60);
/// A transfer of this size cannot pass in the burst that a rate limiter allows.
const PROOF_BYTES: usize = 256 << 10;
/// How long a fast transfer outweighs slow replies. A disk can be saturated for minutes; a link seldom changes.
const PROOF_LASTS: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug)]
struct Sent {
    end: Lsn,
    bytes: usize,
    /// Its bytes and those that were in flight before it.
    in_flight: usize,
    is_commit: bool,
    at: Instant,
}

/// See the module header.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    sent: VecDeque<Sent>,
    bytes: usize,
    last_reply: Option<Instant>,
    /// When a transfer last proved the link to be fast.
    fast_at: Option<Instant>,
    /// Bytes that the saturated link carried, and in which time, until they are enough for a measurement.
    carried: (usize, Duration),
    measured_at: Option<Instant>,
}

impl InFlight {
    /// A range of WAL was sent as `bytes` bytes.
    pub(super) fn sent(&mut self, wal: Range<Lsn>, bytes: usize, at: Instant) {
        // Postgres waits for a commit. Behind several appends, a small one is a piece of a bulk write.
        let is_commit = wal.end.0 - wal.start.0 < LARGE_BYTES as u64 && self.sent.len() <= 1;
        if self.sent.len() < TRACKED {
            self.bytes += bytes;
            self.sent.push_back(Sent {
                end: wal.end,
                bytes,
                in_flight: self.bytes,
                is_commit,
                at,
            });
        }
    }

    /// The safekeeper has everything below `flush`.
    pub(super) fn acknowledged(&mut self, flush: Lsn, now: Instant, choice: &mut Choice) {
        let mut bytes = 0;
        while let Some(sent) = self.sent.pop_front_if(|sent| sent.end <= flush) {
            bytes += sent.bytes;
            let ns = nanoseconds(now - sent.at);
            if sent.in_flight >= PROOF_BYTES && ns < (sent.in_flight as u64 >> 10) * FAST_LINK_NS_PER_KIB {
                self.fast_at = Some(now);
                choice.forget();
            } else if sent.is_commit && !self.is_fast(now) {
                choice.answered(sent.in_flight, ns);
            }
        }
        if bytes == 0 {
            return;
        }
        self.bytes -= bytes;
        let is_fast = self.is_fast(now);
        let waited =
            |last: &Instant| !is_fast && self.sent.front().is_some_and(|sent| sent.at + QUEUED < *last);
        if let Some(last) = self.last_reply.replace(now).filter(waited) {
            self.carried = (self.carried.0 + bytes, self.carried.1 + (now - last));
            if self.carried.0 >= LARGE_BYTES {
                let (bytes, time) = std::mem::take(&mut self.carried);
                choice.carried(bytes, nanoseconds(time));
                self.measured_at = Some(now);
            }
        } else if self.measured_at.take_if(|at| now - *at > REMEMBERED).is_some() {
            choice.forget_link();
        }
    }

    /// Whether a recent transfer proved the link to be fast.
    pub(super) fn is_fast(&self, now: Instant) -> bool {
        self.fast_at.is_some_and(|at| now - at < PROOF_LASTS)
    }
}

pub(super) fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use lakebed_walcodec::stream::Method;

    use super::*;

    /// Sends `batch` bytes every millisecond for two seconds. Every `flush_ms`, the safekeeper acknowledges what a link of
    /// `link` bytes per millisecond has delivered. Returns how the next batch would be sent.
    fn stream(batch: u64, link: u64, flush_ms: u64) -> Method {
        let (mut flight, mut choice, start) = (InFlight::default(), Choice::default(), Instant::now());
        for ms in 1..=2000 {
            let now = start + Duration::from_millis(ms);
            flight.sent(Lsn((ms - 1) * batch)..Lsn(ms * batch), batch as usize, now);
            if ms % flush_ms == 0 {
                flight.acknowledged(Lsn(ms.saturating_sub(2) * batch.min(link)), now, &mut choice);
            }
        }
        choice.choose(batch as usize)
    }

    #[test]
    fn one_fast_transfer_refutes_slow_replies() {
        let (mut flight, mut choice, start) = (InFlight::default(), Choice::default(), Instant::now());
        choice.carried(1 << 20, 1 << 30);
        assert_ne!(choice.choose(1 << 20), Method::Plain);
        flight.sent(Lsn(0)..Lsn(1 << 20), 1 << 20, start);
        flight.acknowledged(Lsn(1 << 20), start + Duration::from_millis(10), &mut choice);
        assert_eq!(choice.choose(1 << 20), Method::Plain);
        // A minute of a saturated disk: each batch waits for four seconds.
        for second in 1..60 {
            let now = start + Duration::from_secs(second);
            flight.sent(Lsn(second << 20)..Lsn((second + 1) << 20), 1 << 20, now);
            flight.acknowledged(Lsn(second.saturating_sub(3) << 20), now, &mut choice);
        }
        assert_eq!(choice.choose(1 << 20), Method::Plain);
    }

    #[test]
    fn a_bulk_write_is_compressed_for_a_slow_link_and_not_for_a_slow_disk() {
        for batch in [8 << 10, 64 << 10] {
            for flush_ms in [1, 10, 200] {
                assert_eq!(
                    stream(batch, u64::MAX, flush_ms),
                    Method::Plain,
                    "{batch} {flush_ms}"
                );
                assert_ne!(stream(batch, 1250, flush_ms), Method::Plain, "{batch} {flush_ms}");
            }
        }
    }
}
