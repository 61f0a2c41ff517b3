//! Position delete files. Each refers to one data file, because Polars 1 applies a delete file without looking at its paths.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::anyhow;
use arrow_array::cast::AsArray;
use arrow_array::types::Int64Type;
use arrow_array::{ArrayRef, Int64Array, RecordBatch, StringArray};
use arrow_schema::{DataType, Field, Schema};
use parquet::arrow::ArrowWriter;
use parquet::basic::Encoding;
use roaring::RoaringBitmap;

use crate::lake::Place;
use crate::names::{Id, Kind};
use crate::read::Scan;
use crate::record::{File, Snapshot};
use crate::rows::Segment;
use crate::schema::{Column, Ids, with_id};
use crate::{Result, Type, tasks, tiers, write};

/// Iceberg's reserved field IDs.
pub const FILE_PATH: i32 = 2_147_483_546;
const POS: i32 = 2_147_483_545;
/// A reader expands the path in every row.
const GROUP_ROWS: usize = 32 << 10;
/// Up to this many deleted rows, a data file has one delete file.
const FEW_ROWS: u64 = 1024;

/// Deleted positions by data file.
type Positions = HashMap<Id, RoaringBitmap>;

pub async fn read_deletes(place: &Place, files: &[File]) -> Result<Positions> {
    let mut positions = Positions::new();
    let requests = files.iter().map(|file| read(place, file)).collect();
    for (target, deleted) in tasks::all(requests).await?.into_iter().flatten() {
        *positions.entry(target).or_default() |= deleted;
    }
    Ok(positions)
}

async fn read(place: &Place, file: &File) -> Result<Positions> {
    let mut positions = Positions::new();
    let columns = [(FILE_PATH, Type::String), (POS, Type::Long)].map(|(column, kind)| Column {
        ids: Ids {
            column,
            element: None,
            has_long_name: false,
        },
        kind,
    });
    let path = Kind::PositionDeletes.path(file.id);
    let corrupt = || anyhow!("{} is corrupt", place.store.uri(&path));
    let mut scan = Scan::open(place, &path, file.bytes, &columns, None).await?;
    while let Some(batch) = scan.next().await? {
        let (targets, numbers) = (
            batch[0].as_string::<i32>(),
            batch[1].as_primitive::<Int64Type>().values(),
        );
        let mut row = 0;
        while row < numbers.len() {
            let target = targets.value(row);
            let deleted = positions
                .entry(Kind::Data.id_in(target).ok_or_else(corrupt)?)
                .or_default();
            while row < numbers.len() && targets.value(row) == target {
                deleted.insert(numbers[row].try_into().map_err(|_| corrupt())?);
                row += 1;
            }
        }
    }
    Ok(positions)
}

/// Brings the delete files of `snapshot`, which are still those of its predecessor, up to the segments.
pub async fn write_deletes(
    place: &Place,
    new_id: impl Fn() -> Id,
    segments: impl Iterator<Item = &Segment>,
    snapshot: &mut Snapshot,
) -> Result<()> {
    let mut by_target: HashMap<Option<Id>, Vec<File>> = HashMap::new();
    for file in snapshot.delete_files.drain(..) {
        by_target.entry(file.target).or_default().push(file);
    }
    let mut uploads = Vec::new();
    for segment in segments {
        let files = by_target.remove(&Some(segment.id)).unwrap_or_default();
        let listed: u64 = files.iter().map(|file| file.rows).sum();
        let (all, new) = (segment.deleted.len(), segment.newly_deleted.len());
        let merges = new > 0 && (all <= FEW_ROWS || files.len() >= tiers::FAN_IN);
        // Positions are missing if they were in a file of an earlier format, which had no single target.
        let positions = if merges || listed + new != all {
            segment.deleted.clone()
        } else {
            snapshot.delete_files.extend(files);
            Arc::new(segment.newly_deleted.clone())
        };
        if !positions.is_empty() {
            uploads.push(upload(place, new_id(), segment.id, positions, snapshot.version));
        }
    }
    snapshot.delete_files.extend(tasks::all(uploads).await?);
    Ok(())
}

async fn upload(
    place: &Place,
    id: Id,
    target: Id,
    positions: Arc<RoaringBitmap>,
    version: u64,
) -> Result<File> {
    let (uri, rows) = (place.store.uri(&Kind::Data.path(target)), positions.len());
    let bytes = tasks::blocking(move || encode(&uri, &positions)).await??;
    let file = File {
        target: Some(target),
        ..File::new(id, bytes.len() as u64, rows, version)
    };
    place
        .store
        .put(&Kind::PositionDeletes.path(id), bytes.into())
        .await?;
    Ok(file)
}

/// The result is about as large as the bitmap.
fn encode(target: &str, deleted: &RoaringBitmap) -> Result<Vec<u8>> {
    let schema = Arc::new(Schema::new(vec![
        with_id(Field::new("file_path", DataType::Utf8, false), FILE_PATH),
        with_id(Field::new("pos", DataType::Int64, false), POS),
    ]));
    // Whole paths in the statistics let readers skip row groups.
    let properties = write::properties()
        .set_max_row_group_row_count(Some(GROUP_ROWS))
        .set_statistics_truncate_length(None)
        .set_column_dictionary_enabled("pos".into(), false)
        .set_column_encoding("pos".into(), Encoding::DELTA_BINARY_PACKED);
    let mut writer =
        ArrowWriter::try_new_with_options(Vec::new(), schema.clone(), write::options(properties))?;
    let targets = StringArray::from_iter_values(std::iter::repeat_n(
        target,
        GROUP_ROWS.min(deleted.len() as usize),
    ));
    let mut positions = deleted.iter().map(i64::from).peekable();
    while positions.peek().is_some() {
        let numbers = Int64Array::from(positions.by_ref().take(GROUP_ROWS).collect::<Vec<_>>());
        let columns: Vec<ArrayRef> = vec![Arc::new(targets.slice(0, numbers.len())), Arc::new(numbers)];
        writer.write(&RecordBatch::try_new(schema.clone(), columns)?)?;
    }
    Ok(writer.into_inner()?)
}
