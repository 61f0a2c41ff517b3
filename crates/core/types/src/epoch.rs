//! Epochs: the directories of object storage that keep the sites before and after a disaster recovery apart.
//!
//! A recovery copies the objects of what it restores into a new epoch, and issues generations that name that epoch:
//!
//! | bits of a generation | meaning |
//! |---|---|
//! | 44 and up | the epoch that holds the objects |
//! | 32 to 43 | raised by a recovery that leaves the objects where they are |
//! | 0 to 31 | raised by the controllers |
//!
//! A pageserver takes the epoch from its shard's generation, and a safekeeper from its membership's. A node of an earlier site
//! therefore cannot name an object of a later one.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Generation, Term};

const GENERATION_SHIFT: u32 = 44;
const TERM_SHIFT: u32 = 32;

/// See the module header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(u64);

impl Epoch {
    /// The epoch of everything that no recovery has moved.
    pub const ORIGINAL: Epoch = Epoch(0);
    /// The limit on recoveries of one cluster, so that the middle bits of a generation cannot overflow.
    pub const LAST: Epoch = Epoch(2047);

    /// The epoch with this number.
    pub const fn new(number: u64) -> Epoch {
        Epoch(number)
    }

    /// Its number.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The epoch whose objects the holder of this generation uses.
    pub const fn of(generation: Generation) -> Epoch {
        Epoch(generation.0 >> GENERATION_SHIFT)
    }

    /// The generation under which the recovery itself writes. It exceeds all generations of earlier epochs.
    pub const fn first_generation(self) -> Generation {
        Generation(self.0 << GENERATION_SHIFT)
    }

    /// The term that its acceptors have promised from the start, which fences the proposers of earlier epochs.
    pub const fn first_term(self) -> Term {
        Term(self.0 << TERM_SHIFT)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, out)
    }
}
