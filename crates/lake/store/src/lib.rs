//! The files and catalogs of lake tables.
//!
//! A [`Store`] is a directory or a prefix in a bucket, over the tier's `BlobStore`. It serves the `iceberg` crate
//! ([`Store::file_io`]), Delta Kernel ([`Store::delta_engine`]) and Parquet readers ([`Store::parquet`]), and lets none of
//! them leave its root. [`RestCatalog`] is a client of an Iceberg REST catalog.
//!
//! A file has four names:
//!
//! | name | example | escaping |
//! |---|---|---|
//! | address | `s3://bucket/a%20b?region=eu-west-1` | percent-encoded; may have parameters |
//! | path | `data/city=Z%C3%BCrich/1.parquet` | none: the exact name below the root |
//! | URI, in Iceberg metadata | `s3://bucket/a b/data/city=Z%C3%BCrich/1.parquet` | none |
//! | URL, in Delta | `s3://bucket/a%20b/data/city=Z%25C3%25BCrich/1.parquet` | percent-encoded |
#![forbid(unsafe_code)]

pub mod batch_budget;
mod catalog;
mod confined;
mod credentials;
mod delta_io;
mod grant;
mod iceberg_io;
mod metadata;
mod metadata_json;
mod pages;
mod parquet_limits;
mod root;
mod sigv4;
mod store;
mod vended;
mod verbatim;

pub use catalog::{CatalogError, CatalogTable, RestCatalog};
pub use lakebed_blobstore::{BlobError, Listed};
pub use metadata::{current_metadata, metadata_version, split_metadata_address};
pub use metadata_json::{read_metadata, unknown_type};
pub use pages::{GuardedReader, PageLimits};
pub use root::address_of_uri;
pub use store::Store;
pub use vended::TableAccess;
