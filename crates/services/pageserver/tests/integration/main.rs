//! The pageserver through its public interface.

mod daemon;
mod timelines;
