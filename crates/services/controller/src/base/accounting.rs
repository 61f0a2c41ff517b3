//! The calculations of [usage](crate::work::accounting), without I/O.

pub(crate) mod activity;
pub(crate) mod layout;
pub(crate) mod readers;
pub(crate) mod retainers;
pub(crate) mod schedule;
pub(crate) mod series;
pub(crate) mod shared;
pub(crate) mod tally;
#[cfg(test)]
mod tests;
