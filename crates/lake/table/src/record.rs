//! A record of the journal: the whole state of a table, as JSON. Both formats are derived from it.

use anyhow::{Context as _, anyhow};
use lakebed_lake_spec::{Format, TableName};
use serde::{Deserialize, Serialize};

use crate::names::Id;
use crate::schema::Layout;
use crate::{Error, Result, Stamp};

const BASE_FORMAT: u32 = 1;
/// Adds [`Record::epoch`]. Only a recovered job writes it, so that workers that know no epochs refuse its tables.
const EPOCH_FORMAT: u32 = 2;
/// Adds [`File::stale_since_unix_ms`], [`File::target`] and long physical names. Its manifests have no statistics of removed files.
pub const FORMAT: u32 = 3;

/// The format of a record of this epoch that repeats the snapshot of `stored`. Only a commit upgrades a table.
pub fn format_after(stored: Option<&Record>, epoch: u64) -> u32 {
    let least = if epoch == 0 { BASE_FORMAT } else { EPOCH_FORMAT };
    stored.map_or(FORMAT, |record| record.format.max(least))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The property of both formats that holds [`Identity::id`].
pub const TABLE_PROPERTY: &str = "lakebed.table";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub cluster: String,
    pub job: u64,
}

/// What never changes after the first snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub id: Id,
    pub name: TableName,
    /// Iceberg's paths are absolute.
    pub location: String,
    pub formats: Vec<Format>,
    /// In the catalog, if there is one.
    pub namespace: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record {
    pub format: u32,
    /// From 1, without gaps.
    pub sequence: u64,
    /// A file that was begun before this sequence number, and is not in this record, is in no later record.
    pub floor: u64,
    /// The job that wrote the record.
    pub owner: Owner,
    /// The last disaster recovery of that job's branch. No run of the job from an earlier epoch appends to this record.
    #[serde(default, skip_serializing_if = "is_default")]
    pub epoch: u64,
    pub identity: Identity,
    /// A record that only fences other writers repeats that of its predecessor.
    pub snapshot: Option<Snapshot>,
}

impl Record {
    pub fn decode(bytes: &[u8], path: &str) -> Result<Record> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
        }
        let corrupt = || format!("{path} in the table's directory is corrupt");
        let Header { format } = serde_json::from_slice(bytes).with_context(corrupt)?;
        if !(BASE_FORMAT..=FORMAT).contains(&format) {
            return Err(Error::Foreign(format!(
                "{path} in the table's directory has format {format}; upgrade this worker"
            )));
        }
        let record: Record = serde_json::from_slice(bytes).with_context(corrupt)?;
        let is_sound = |snapshot: &Snapshot| {
            snapshot.layout.ids.len() == snapshot.layout.schema.fields.len()
                && snapshot.files.iter().all(|file| file.deleted < file.rows)
        };
        if !record.snapshot.iter().all(is_sound) || !(1..=record.sequence + 1).contains(&record.floor) {
            return Err(anyhow!(corrupt()).into());
        }
        Ok(record)
    }
}

/// What a snapshot did, in Iceberg's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Append,
    Delete,
    Overwrite,
    /// A compaction: the rows are the same.
    Replace,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// From 0, without gaps. It is Delta's version, and one less than Iceberg's sequence number.
    pub version: u64,
    pub unix_ms: i64,
    pub operation: Operation,
    /// The job whose stamp this is.
    pub owner: Owner,
    pub stamp: Stamp,
    pub layout: Layout,
    pub files: Vec<File>,
    /// Iceberg only.
    pub delete_files: Vec<File>,
    /// Iceberg only.
    pub manifest_list: Option<Id>,
}

impl Snapshot {
    /// The stamp, for Iceberg's summary and Delta's `commitInfo`.
    pub fn stamp_properties(&self) -> [(&'static str, String); 2] {
        let Stamp { timeline, lsn, .. } = &self.stamp;
        [
            ("lakebed.timeline", timeline.clone()),
            ("lakebed.lsn", format!("{:X}/{:X}", lsn >> 32, lsn & 0xffff_ffff)),
        ]
    }
}

/// A data file or a position delete file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    pub id: Id,
    pub bytes: u64,
    pub rows: u64,
    /// The version that added it.
    pub added: u64,
    /// The Iceberg manifest that lists it.
    pub manifest: Option<Id>,
    /// Rows of a data file that are deleted. A file without live rows is removed.
    pub deleted: u64,
    /// Delta's list of those rows.
    pub vector: Option<Vector>,
    /// Set if a data file holds a deleted row or a dropped column. Its rewrite is due half a retention period later.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stale_since_unix_ms: Option<i64>,
    /// The one data file that a position delete file refers to.
    #[serde(default, skip_serializing_if = "is_default")]
    pub target: Option<Id>,
}

impl File {
    pub fn new(id: Id, bytes: u64, rows: u64, added: u64) -> File {
        File {
            id,
            bytes,
            rows,
            added,
            manifest: None,
            deleted: 0,
            vector: None,
            stale_since_unix_ms: None,
            target: None,
        }
    }
}

/// Where a deletion vector is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vector {
    pub id: Id,
    pub offset: u32,
    pub bytes: u32,
}
