//! A lake table that mirrors a Postgres table: one set of Parquet files, described as Iceberg v2, Delta or both.
//!
//! A job opens one [`Lake`], and a [`Mirror`] for each table. A commit uploads its files, creates the next record of the
//! table's journal by put-if-absent, and then publishes that record in each format. Opening a table finishes an
//! interrupted commit. `docs/internals/lake-tables.md` has the layout and the rules.
#![forbid(unsafe_code)]

mod commit;
mod compact;
mod delta;
mod error;
mod expire;
mod fetch;
mod iceberg;
mod index;
mod journal;
mod keys;
mod lake;
mod names;
mod open;
mod read;
mod record;
mod rows;
mod run;
mod schema;
mod stats;
mod table;
mod tasks;
mod tiers;
mod write;

use arrow_array::RecordBatch;
use lakebed_lake_spec::TableName;
use serde::{Deserialize, Serialize};

pub use error::{Error, Result};
pub use lake::{Lake, Options};
pub use names::directory;
pub use schema::{Field, Schema, Type};
use table::Table;

/// What a commit says about its source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The timeline of the branch.
    pub timeline: String,
    /// The LSN at which the lake table equals Postgres.
    pub lsn: u64,
    /// The exporter's own text, stored with every commit. It should be short.
    pub state: String,
}

/// The writer of one table.
///
/// Readers see nothing before [`Mirror::commit`], and dropping the mirror discards what is uncommitted. After an error or
/// a cancelled call, every call fails with [`Error::Interrupted`]: drop the mirror and open the table again.
///
/// The first delete or fetch reads the key columns of the whole table to index them, so keep a mirror open for as long
/// as possible. An open mirror holds no connection to Postgres.
pub struct Mirror {
    table: Table,
    is_interrupted: bool,
}

impl Mirror {
    /// Claims a table for the job, recovers its last commit from the lake, and repairs a format that lacks it.
    ///
    /// # Errors
    /// [`Error::Foreign`] if the directory or the catalog's table is not this job's to write.
    pub async fn open(lake: &Lake, name: &TableName) -> Result<Mirror> {
        Ok(Mirror {
            table: Box::pin(Table::open(lake, name)).await?,
            is_interrupted: false,
        })
    }

    /// The stamp of this job's last commit. If there is none, the first change must be [`Mirror::replace`].
    pub fn stamp(&self) -> Option<&Stamp> {
        self.table.stamp()
    }

    /// The schema, with uncommitted changes. None until [`Mirror::replace`] if there is no stamp.
    pub fn schema(&self) -> Option<&Schema> {
        self.table.rows.as_ref().map(|rows| &rows.layout.schema)
    }

    /// The rows of the last commit.
    pub fn rows(&self) -> u64 {
        self.table.committed_rows()
    }

    /// The time of the last commit.
    pub fn committed_unix_ms(&self) -> Option<i64> {
        self.table.snapshot().map(|snapshot| snapshot.unix_ms)
    }

    /// The URL of the table's directory, as readers use it.
    pub fn location(&self) -> String {
        self.table.place.location()
    }

    /// Whether anything has changed since the last commit.
    pub fn has_changes(&self) -> bool {
        self.table.has_changes
    }

    /// The memory that [`Mirror::flush`] would free. One mirror keeps it below about half of [`Options::memory_bytes`];
    /// the caller limits the sum over its mirrors.
    pub fn buffered_bytes(&self) -> u64 {
        self.table.rows.as_ref().map_or(0, rows::Rows::buffered_bytes)
    }

    /// Removes all rows and sets any schema, for a first copy or a reload.
    ///
    /// # Errors
    /// [`Error::Schema`].
    pub async fn replace(&mut self, schema: Schema) -> Result<()> {
        let result = self.begin()?.replace(schema);
        self.end(result)
    }

    /// Renames, drops, reorders or adds fields, or changes the key. Fields are matched by ID; a new one is null in
    /// existing rows. An equal schema changes nothing.
    ///
    /// # Errors
    /// [`Error::Schema`] if a field changes its type, and those of [`Mirror::delete`].
    pub async fn evolve(&mut self, schema: Schema) -> Result<()> {
        let result = Box::pin(self.begin()?.evolve(schema)).await;
        self.end(result)
    }

    /// A name in `schema` that another column has had in Iceberg, or may have in Delta's files. ClickHouse applies a filter on
    /// it to that other column, and omits rows. [`Mirror::replace`] avoids that, and [`Mirror::evolve`] does not.
    pub fn reused_name<'a>(&self, schema: &'a Schema) -> Option<&'a str> {
        self.table.reused_name(schema)
    }

    /// Removes all rows.
    ///
    /// # Errors
    /// There is no schema yet.
    pub async fn truncate(&mut self) -> Result<()> {
        let result = self.begin()?.truncate();
        self.end(result)
    }

    /// Adds rows, whose columns have the order and types of [`Schema::arrow`]. Another thread encodes them, so the call
    /// waits only if that thread is behind.
    ///
    /// # Errors
    /// The columns do not match, or the scratch directory or the store fails.
    pub async fn append(&mut self, rows: RecordBatch) -> Result<()> {
        let result = Box::pin(self.begin()?.change()?.append(rows)).await;
        self.end(result)
    }

    /// Deletes, for each of `keys`, the oldest live row with that key. The columns are those of [`Schema::key`], in that
    /// order. Nulls are equal, and so are NaNs.
    ///
    /// A row must be appended before it is deleted; otherwise the order of appends and deletes does not matter. A caller
    /// that buffers both may therefore pass all its appends first, and then all its deletes.
    ///
    /// # Errors
    /// [`Error::RowNotFound`], from this call or a later one, at the latest from the commit.
    pub async fn delete(&mut self, keys: RecordBatch) -> Result<()> {
        let result = Box::pin(self.begin()?.change()?.delete(&keys)).await;
        self.end(result)
    }

    /// Reads the fields with these IDs from the newest row with each of `keys`, committed or not. The result has one row
    /// for each key, in the same order. Fetch a row before passing its delete. A call may read from the store, so pass
    /// many keys at once. None if several rows need more than `max_bytes` from the store: pass fewer keys.
    ///
    /// # Errors
    /// [`Error::RowNotFound`].
    pub async fn fetch(
        &mut self,
        keys: RecordBatch,
        fields: &[i32],
        max_bytes: usize,
    ) -> Result<Option<RecordBatch>> {
        let result = Box::pin(self.begin()?.rows_mut()?.fetch(&keys, fields, max_bytes)).await;
        self.end(result)
    }

    /// Moves buffers to the scratch directory. Commits nothing.
    ///
    /// # Errors
    /// Those of [`Mirror::append`] and [`Mirror::delete`].
    pub async fn flush(&mut self) -> Result<()> {
        let result = match &mut self.begin()?.rows {
            Some(rows) => Box::pin(rows.flush()).await,
            None => Ok(()),
        };
        self.end(result)
    }

    /// Publishes all changes as one snapshot in each format, even if only the stamp is new.
    ///
    /// # Errors
    /// [`Error::RowNotFound`], and nothing is committed; [`Error::Conflict`]; [`Error::Foreign`]. After any other error
    /// the outcome is unknown until the table is opened again.
    pub async fn commit(&mut self, stamp: Stamp) -> Result<()> {
        let result = Box::pin(self.begin()?.commit(stamp)).await;
        self.end(result)
    }

    /// Starts a compaction in the background, commits a finished one under the last stamp, and expires snapshots. Call it
    /// after each commit, and every few seconds while idle: it makes no request unless something is due. It does nothing
    /// while there are uncommitted changes. Returns whether a compaction is running.
    ///
    /// # Errors
    /// Those of [`Mirror::commit`].
    pub async fn maintain(&mut self) -> Result<bool> {
        let result = Box::pin(self.begin()?.maintain()).await;
        self.end(result)
    }

    /// Makes [`Mirror::maintain`] erase, without waiting for the retention period, every value whose removal is committed.
    /// That expires all snapshots but the newest and those of [`Mirror::holders`]. The request ends with this mirror.
    pub fn start_purge(&mut self) {
        self.table.is_purging = true;
        if let Some(rows) = &mut self.table.rows {
            rows.start_purge();
        }
    }

    /// Whether a purge needs more calls of [`Mirror::maintain`].
    pub fn is_purging(&self) -> bool {
        self.table.is_purging
    }

    /// The Iceberg tags and branches that kept a snapshot from the last expiry.
    pub fn holders(&self) -> &[String] {
        &self.table.iceberg.holders
    }

    /// Takes the messages about tags and branches that a catalog dropped because they were created during an expiry.
    pub fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.table.iceberg.warnings)
    }

    fn begin(&mut self) -> Result<&mut Table> {
        if std::mem::replace(&mut self.is_interrupted, true) {
            return Err(Error::Interrupted);
        }
        Ok(&mut self.table)
    }

    fn end<T>(&mut self, result: Result<T>) -> Result<T> {
        self.is_interrupted = result.is_err();
        result
    }
}
