//! Synced tables: an Iceberg or Delta table as a read-only Postgres table.
//!
//! 1. `run` decides when to look at the lake and when to wake Postgres.
//! 2. `source` pins a version. Iceberg's manifests or Delta Kernel list its files and their deletes.
//! 3. `scan` reads the files and encodes their rows for a binary `COPY`. It is one reader for both formats, because those
//!    of the libraries keep whole row groups in memory and cannot select the rows that differ between two versions.
//! 4. `refresh` changes the table and its row in `lakebed.synced_tables` in one transaction.
#![forbid(unsafe_code)]

mod audit;
mod avro;
mod binary;
pub mod columns;
mod delete_index;
mod deletes;
mod delta_table;
mod error;
mod fidelity;
mod iceberg_table;
mod json;
mod manifest;
mod parquet_file;
mod projection;
mod refresh;
mod registry;
mod run;
mod scan;
mod schema;
mod slots;
mod source;
mod target;
mod value;

pub use registry::State;
pub use run::{remove, run, run_sharing, run_with};
pub use slots::Slots;
