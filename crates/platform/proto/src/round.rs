//! The rounds of a handover on an `Agent.Attach` stream. `proto/endpoint.proto` describes their encoding.

use std::time::Duration;

/// Request metadata of a gateway that takes part in handovers.
pub const HANDOVER_HEADER: &str = crate::metadata::HANDOVER;
/// The time that a gateway has to examine its sessions, in addition to [`Handover::wait`].
pub const EXAMINE_TIME: Duration = Duration::from_secs(15);
/// The least time for which a gateway holds its clients after its answer was due.
pub const HOLD_TIME: Duration = Duration::from_secs(15);

/// What a gateway does with each session at its next transaction boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// Examines it and lets it continue.
    Survey = 1,
    /// Examines and holds it. The first blocker ends the round.
    Hold = 2,
    /// Examines and holds it, despite blockers.
    Force = 3,
}

/// The parameters of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Handover {
    /// What the gateway does.
    pub kind: Kind,
    /// How long a session may take to reach a transaction boundary.
    pub wait: Duration,
}

impl Handover {
    /// The ID of the round with this serial number.
    pub fn encode(kind: Kind, wait: Duration, serial: u64) -> u64 {
        let wait = u16::try_from(wait.as_millis()).unwrap_or(u16::MAX);
        ((kind as u64) << 56) | (u64::from(wait) << 40) | (serial % (1 << 40))
    }

    /// `None` for the round of a suspension.
    pub fn decode(round: u64) -> Option<Handover> {
        let mut kinds = [Kind::Survey, Kind::Hold, Kind::Force].into_iter();
        Some(Handover {
            kind: kinds.find(|kind| *kind as u64 == round >> 56)?,
            wait: Duration::from_millis((round >> 40) & 0xffff),
        })
    }
}
