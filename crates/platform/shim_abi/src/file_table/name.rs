//! The name of a relation file as a number.

use core::fmt;

const FORKS: [&str; 4] = ["", "_fsm", "_vm", "_init"];
/// A fork has fewer than 2³² blocks.
const SEGMENTS: u32 = 1 << 15;

/// A name such as `16384_vm.2`. From the top: segment (15 bits), fork (2), relfilenode (32).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileName(u64);

impl FileName {
    pub(super) const BITS: u32 = 49;

    /// Accepts only the spelling that Postgres uses, so that no two files share a number.
    pub(super) fn parse(name: &[u8]) -> Option<FileName> {
        let name = core::str::from_utf8(name).ok()?;
        let (stem, segment) = match name.split_once('.') {
            Some((stem, segment)) => (stem, positive(segment).filter(|segment| *segment < SEGMENTS)?),
            None => (name, 0),
        };
        let (relfilenode, suffix) = stem.split_at(stem.find('_').unwrap_or(stem.len()));
        let fork = FORKS.iter().position(|fork| *fork == suffix)? as u64;
        Some(FileName(
            u64::from(segment) << 34 | fork << 32 | u64::from(positive(relfilenode)?),
        ))
    }

    pub(super) fn from_bits(bits: u64) -> FileName {
        FileName(bits & ((1 << FileName::BITS) - 1))
    }

    pub(super) fn bits(self) -> u64 {
        self.0
    }

    pub(super) fn relfilenode(self) -> u32 {
        self.0 as u32
    }

    pub(super) fn first_of_relation(self) -> FileName {
        FileName(self.relfilenode().into())
    }

    pub(super) fn segment(self) -> u64 {
        self.0 >> 34
    }

    pub(super) fn fork(self) -> usize {
        (self.0 >> 32) as usize % FORKS.len()
    }

    pub(super) fn is_main_fork(self) -> bool {
        self.fork() == 0
    }
}

fn positive(digits: &str) -> Option<u32> {
    digits.parse().ok().filter(|_| !digits.starts_with(['0', '+']))
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.relfilenode(), FORKS[self.fork()])?;
        match self.segment() {
            0 => Ok(()),
            segment => write!(f, ".{segment}"),
        }
    }
}
