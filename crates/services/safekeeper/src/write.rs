//! A proposer's stream, from the socket to the task that owns the timeline.

pub mod intake;
pub(crate) mod pack;
pub mod propose;
pub(crate) mod unpack;
