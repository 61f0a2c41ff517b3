//! Estimates who reads the versions in a layer, without reading the layer.
//!
//! A version is read from its own LSN until it is superseded. Manifests record the second LSN of a history layer's versions, but
//! not the first, which is taken to be spread evenly over the layer. Only the versions beyond one for each page are known to be
//! young: they replaced a version that an older reader needs.

use lakebed_proto::v1::LayerInventory;
use lakebed_types::PAGE_SIZE;

/// The bytes that a reader needs, and those of them that no other needs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Share {
    pub retained: f64,
    pub exclusive: f64,
}

impl Share {
    pub fn sole(bytes: u64) -> Share {
        Share {
            retained: bytes as f64,
            exclusive: bytes as f64,
        }
    }

    pub fn add(&mut self, other: Share) {
        self.retained += other.retained;
        self.exclusive += other.exclusive;
    }
}

/// The fraction of the versions between two LSNs that exist at `lsn`.
pub(crate) fn written_by(lsn: u64, first: u64, last: u64) -> f64 {
    match lsn {
        _ if lsn < first => 0.0,
        _ if lsn >= last => 1.0,
        _ => (lsn - first) as f64 / (last - first) as f64,
    }
}

/// The readers of one timeline's history on one shard.
pub(crate) struct Readers<T> {
    horizon: u64,
    /// Of the retention period, which reads every LSN from the horizon on.
    pub period: Share,
    /// Single LSNs, ascending.
    pub points: Vec<(u64, T, Share)>,
    /// Bytes that wait for a compaction.
    pub unread: f64,
}

impl<T> Readers<T> {
    pub fn new(horizon: u64, points: impl Iterator<Item = (u64, T)>) -> Readers<T> {
        let mut points: Vec<_> = points
            .map(|(lsn, reader)| (lsn, reader, Share::default()))
            .collect();
        points.sort_by_key(|(lsn, ..)| *lsn);
        Readers {
            horizon,
            period: Share::default(),
            points,
            unread: 0.0,
        }
    }

    /// Divides a history layer of this size.
    pub fn add(&mut self, layer: &LayerInventory, bytes: u64) {
        let all: f64 = layer.superseded.values().map(|size| *size as f64).sum();
        let Some(oldest) = layer.superseded.values().next().filter(|_| all > 0.0) else {
            // An earlier release recorded nothing.
            return self.add_step(layer, layer.last_lsn.saturating_add(1), bytes as f64, 0.0);
        };
        let surplus = all - layer.pages as f64 * PAGE_SIZE as f64;
        let young = (surplus / (all - *oldest as f64).max(1.0)).clamp(0.0, 1.0);
        for (until, size) in &layer.superseded {
            self.add_step(layer, *until, bytes as f64 * *size as f64 / all, young);
        }
    }

    fn add_step(&mut self, layer: &LayerInventory, until: u64, bytes: f64, young: f64) {
        let last = layer.last_lsn.min(until.saturating_sub(1));
        let read_at = |lsn| match lsn >= last {
            true => bytes,
            false => bytes * written_by(lsn, layer.first_lsn, last) * (1.0 - young),
        };
        let end = self.points.partition_point(|(lsn, ..)| *lsn < until);
        let points = self.points[..end]
            .iter_mut()
            .rev()
            .take_while(|(lsn, ..)| *lsn >= layer.first_lsn);
        let period = (until > self.horizon).then_some((bytes, &mut self.period));
        // Newest first. Each reads all that the older ones read.
        let mut readers = period
            .into_iter()
            .chain(points.map(|(lsn, _, share)| (read_at(*lsn), share)))
            .peekable();
        let Some((read, newest)) = readers.next() else {
            self.unread += bytes;
            return;
        };
        self.unread += bytes - read;
        newest.retained += read;
        newest.exclusive += read - readers.peek().map_or(0.0, |(shared, _)| *shared);
        readers.for_each(|(read, share)| share.retained += read);
    }
}
