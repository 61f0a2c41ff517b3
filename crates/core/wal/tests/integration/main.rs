//! The WAL formats against Postgres and against corrupt input.

mod against_pg_waldump;
mod boot;
mod hostile;
