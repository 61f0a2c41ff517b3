//! Starting and stopping Postgres.

pub(crate) mod branch_point;
pub(crate) mod clean_stop;
pub(crate) mod cron_jobs;
pub mod data_dir;
mod delay_log;
pub(crate) mod directory;
pub mod failed_start;
pub(crate) mod instance;
pub mod postgres;
pub mod programs;
pub(crate) mod progress;
pub(crate) mod running;
pub(crate) mod server_log;
mod start_log;
pub mod unused;
