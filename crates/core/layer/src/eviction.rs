//! Chooses the cached layers, or ranges of them, that leave a full disk.

use crate::LayerKind;

/// A place in the order of eviction. The lowest is evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    is_attached: bool,
    /// Metadata is read only once, but no timeline opens without it during an outage of object storage.
    is_metadata: bool,
    last_read: Option<(u64, u64)>,
}

impl Rank {
    /// The rank of data of an attached shard. `last_read` is a time, and an order among the reads at that time.
    pub fn of(kind: LayerKind, last_read: Option<(u64, u64)>) -> Rank {
        Rank {
            is_attached: true,
            is_metadata: kind == LayerKind::Catalogue,
            last_read,
        }
    }

    /// The rank of a secondary's copy, which is below that of all attached shards.
    #[must_use]
    pub fn of_secondary(self) -> Rank {
        Rank {
            is_attached: false,
            ..self
        }
    }
}

/// Removes candidates in the order of their ranks until `needed` bytes are freed, and returns the freed bytes.
/// `remove` returns the bytes that it freed, which are none for a candidate in use.
pub fn evict<T>(mut candidates: Vec<(Rank, T)>, needed: u64, mut remove: impl FnMut(T) -> u64) -> u64 {
    candidates.sort_by_key(|(rank, _)| *rank);
    let mut freed = 0;
    for (_, candidate) in candidates {
        if freed >= needed {
            break;
        }
        freed += remove(candidate);
    }
    freed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_follows_the_ranks_and_stops_when_there_is_room() {
        let current = |read| Rank::of(LayerKind::Current, Some(read));
        let candidates = vec![
            (Rank::of(LayerKind::Catalogue, None), "metadata"),
            (current((2, 6)), "newer"),
            (current((2, 5)), "older"),
            (current((1, 9)), "in use"),
            (Rank::of(LayerKind::History, None), "unread"),
            (current((3, 7)).of_secondary(), "secondary"),
        ];
        let mut tried = Vec::new();
        let freed = evict(candidates, 35, |name| {
            tried.push(name);
            if name == "in use" { 0 } else { 10 }
        });
        assert_eq!(tried, ["secondary", "unread", "in use", "older", "newer"]);
        assert_eq!(freed, 40);
    }
}
