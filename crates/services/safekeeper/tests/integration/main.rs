//! The safekeeper through its public interface.

mod backup_plan;
mod daemon;
mod real_wal;
