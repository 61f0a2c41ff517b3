//! Keeps a controller's late call from undoing a later one.
//!
//! A leader can freeze, or give up on a call that is still on its way. Such a call could delete a timeline on a safekeeper that has
//! since rejoined, or bring back a deleted one. So calls that create or delete carry a token:
//!
//! 1. A node answers a call without a valid token by issuing a new one.
//! 2. The controller confirms that it still leads, and only then uses the token. Tokens in use thus rise with the leaders.
//! 3. When a call's outcome is unknown, the controller stops using its token.
//! 4. The first use of a token invalidates all earlier ones, and so does a restart. Nothing is stored.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

/// Issued by a [`Fence`]. The default is valid nowhere, and asks for a token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FencingToken {
    process: u64,
    sequence: u64,
}

/// A node's side of the protocol.
#[derive(Clone, Debug)]
pub struct Fence {
    process: u64,
    oldest_valid: u64,
    last_issued: u64,
}

impl Fence {
    /// `process` must differ between processes.
    pub fn new(process: u64) -> Fence {
        Fence {
            process,
            oldest_valid: 1,
            last_issued: 0,
        }
    }

    /// Admits a call. The caller must hold the lock under which the call takes effect.
    ///
    /// # Errors
    /// The call must have no effect, and is answered with this new token.
    pub fn admit(&mut self, token: FencingToken) -> Result<(), FencingToken> {
        if token.process == self.process && (self.oldest_valid..=self.last_issued).contains(&token.sequence) {
            self.oldest_valid = token.sequence;
            return Ok(());
        }
        self.last_issued += 1;
        Err(FencingToken {
            process: self.process,
            sequence: self.last_issued,
        })
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", self.process, self.sequence)
    }
}

impl FromStr for FencingToken {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<FencingToken, ParseIntError> {
        let (process, sequence) = text.split_once('-').unwrap_or_default();
        Ok(FencingToken {
            process: process.parse()?,
            sequence: sequence.parse()?,
        })
    }
}
