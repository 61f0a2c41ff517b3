//! The caller's view of a table's columns, and how they map to the columns of the lake.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use anyhow::anyhow;
use arrow_array::cast::AsArray;
use arrow_array::types::TimestampMicrosecondType;
use arrow_array::{Array, ArrayRef, ListArray};
use arrow_schema::{DataType, Field as ArrowField, Schema as ArrowSchema, SchemaRef, TimeUnit};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;
use serde::{Deserialize, Serialize};

use crate::{Error, Result};

/// The type of a field. Every field and list element may be null.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Type {
    /// `Boolean` in Arrow.
    Boolean,
    /// `Int32`.
    Int,
    /// `Int64`.
    Long,
    /// `Float32`.
    Float,
    /// `Float64`.
    Double,
    /// `Decimal128`.
    Decimal {
        /// From 1 to 38.
        precision: u8,
        /// At most the precision.
        scale: u8,
    },
    /// `Date32`.
    Date,
    /// `Timestamp(Microsecond, None)`.
    Timestamp,
    /// `Timestamp(Microsecond, Some("UTC"))`.
    Timestamptz,
    /// `Utf8`.
    String,
    /// `Binary`.
    Binary,
    /// `List` of any other type, with the element field that `ListBuilder` makes by default.
    List(Box<Type>),
}

impl Type {
    /// The type of its arrays.
    pub fn arrow(&self) -> DataType {
        match self {
            Type::Boolean => DataType::Boolean,
            Type::Int => DataType::Int32,
            Type::Long => DataType::Int64,
            Type::Float => DataType::Float32,
            Type::Double => DataType::Float64,
            Type::Decimal { precision, scale } => DataType::Decimal128(*precision, scale.cast_signed()),
            Type::Date => DataType::Date32,
            Type::Timestamp => DataType::Timestamp(TimeUnit::Microsecond, None),
            Type::Timestamptz => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
            Type::String => DataType::Utf8,
            Type::Binary => DataType::Binary,
            Type::List(element) => DataType::new_list(element.arrow(), true),
        }
    }

    fn is_valid(&self) -> bool {
        match self {
            Type::Decimal { precision, scale } => (1..=38).contains(precision) && scale <= precision,
            Type::List(element) => !matches!(**element, Type::List(_)) && element.is_valid(),
            _ => true,
        }
    }
}

/// A column of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// Identifies the column across renames, such as its `attnum`. The lake's field IDs are independent of it.
    pub id: i32,
    /// Any text.
    pub name: String,
    /// Its type.
    pub kind: Type,
}

impl Field {
    /// Whether its name has the short form of [`Column::physical_name`].
    pub(crate) fn looks_physical(&self) -> bool {
        self.name
            .strip_prefix('c')
            .is_some_and(|id| id.parse::<u32>().is_ok())
    }
}

/// The columns of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schema {
    /// At least one.
    pub fields: Vec<Field>,
    /// The IDs of the fields that identify a row: a unique key, or all fields, in which case rows may repeat. Empty if no
    /// row is ever deleted.
    pub key: Vec<i32>,
}

impl Schema {
    /// The schema of appended rows.
    pub fn arrow(&self) -> SchemaRef {
        arrow_schema(self.fields.iter())
    }

    /// The schema of keys.
    pub fn key_arrow(&self) -> SchemaRef {
        let field = |id: &i32| self.fields.iter().find(|field| field.id == *id);
        arrow_schema(self.key.iter().filter_map(field))
    }

    fn check(&self) -> Result<()> {
        if self.fields.is_empty() {
            return Err(Error::Schema("a lake table needs at least one column".to_owned()));
        }
        let (mut ids, mut names) = (HashSet::new(), HashSet::new());
        for Field { id, name, kind } in &self.fields {
            if !ids.insert(id) || !names.insert(name) {
                return Err(Error::Schema(format!("column {name:?} appears twice")));
            }
            if !kind.is_valid() {
                return Err(Error::Schema(format!(
                    "column {name:?} has the unsupported type {kind:?}"
                )));
            }
        }
        match self.key.iter().find(|id| !ids.contains(id)) {
            Some(id) => Err(Error::Schema(format!(
                "the key names column {id}, which does not exist"
            ))),
            None => Ok(()),
        }
    }
}

pub(crate) fn arrow_schema<'a>(fields: impl Iterator<Item = &'a Field>) -> SchemaRef {
    let fields = fields.map(|field| ArrowField::new(&field.name, field.kind.arrow(), true));
    Arc::new(ArrowSchema::new(fields.collect::<Vec<_>>()))
}

/// The lake's field IDs of one column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ids {
    pub column: i32,
    /// Of a list.
    pub element: Option<i32>,
    /// Whether its physical name has the long form, since a field's name could be mistaken for the short one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_long_name: bool,
}

/// A column as Parquet files hold it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Column {
    pub ids: Ids,
    pub kind: Type,
}

impl Column {
    /// Never changes, and is valid in every reader.
    pub fn physical_name(&self) -> String {
        // No name in Postgres has 64 bytes.
        let width = if self.ids.has_long_name { 63 } else { 0 };
        format!("c{:0width$}", self.ids.column)
    }

    pub fn arrow(&self) -> ArrowField {
        let data_type = match (&self.kind, self.ids.element) {
            (Type::List(element), Some(id)) => DataType::List(Arc::new(with_id(
                ArrowField::new("element", element.arrow(), true),
                id,
            ))),
            (kind, _) => kind.arrow(),
        };
        with_id(
            ArrowField::new(self.physical_name(), data_type, true),
            self.ids.column,
        )
    }
}

pub(crate) fn with_id(field: ArrowField, id: i32) -> ArrowField {
    field.with_metadata(HashMap::from([(
        PARQUET_FIELD_ID_META_KEY.to_owned(),
        id.to_string(),
    )]))
}

/// A schema with the lake's field IDs. An ID is never reused, and never changes its type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    pub schema: Schema,
    /// One for each field.
    pub ids: Vec<Ids>,
    /// The highest ever assigned.
    pub last_id: i32,
}

impl Layout {
    /// Keeps the IDs of the fields of `previous` that are the `same`. New columns are numbered before new list elements,
    /// as a catalog numbers a new table.
    pub fn new(
        schema: Schema,
        previous: Option<&Layout>,
        has_long_names: bool,
        same: impl Fn(&Field, Ids, &Field) -> bool,
    ) -> Result<Layout> {
        schema.check()?;
        let mut last_id = previous.map_or(0, |layout| layout.last_id);
        let mut next = || {
            last_id += 1;
            last_id
        };
        let mut ids = Vec::with_capacity(schema.fields.len());
        for field in &schema.fields {
            let mut old = previous
                .iter()
                .flat_map(|old| old.schema.fields.iter().zip(&old.ids));
            ids.push(match old.find(|(old, ids)| same(old, **ids, field)) {
                Some((old, ids)) if old.kind == field.kind => *ids,
                Some(_) => return Err(Error::Schema(format!("column {:?} changed its type", field.name))),
                None => Ids {
                    column: next(),
                    element: None,
                    has_long_name: has_long_names,
                },
            });
        }
        for (field, ids) in schema.fields.iter().zip(&mut ids) {
            if matches!(field.kind, Type::List(_)) && ids.element.is_none() {
                ids.element = Some(next());
            }
        }
        Ok(Layout { schema, ids, last_id })
    }

    /// All columns have the same form of physical name, which only a reload changes.
    pub fn has_long_names(&self) -> bool {
        self.ids.iter().any(|ids| ids.has_long_name)
    }

    /// Whether a column was ever dropped or replaced.
    pub fn has_lost_columns(&self) -> bool {
        let in_use = self.ids.iter().map(|ids| 1 + i32::from(ids.element.is_some()));
        in_use.sum::<i32>() < self.last_id
    }

    pub fn column(&self, position: usize) -> Column {
        Column {
            ids: self.ids[position],
            kind: self.schema.fields[position].kind.clone(),
        }
    }

    pub fn columns(&self) -> Vec<Column> {
        (0..self.ids.len())
            .map(|position| self.column(position))
            .collect()
    }

    /// The positions of the fields with these IDs of the caller.
    pub fn positions(&self, ids: &[i32]) -> Result<Vec<usize>> {
        let position = |id: &i32| {
            let found = self.schema.fields.iter().position(|field| field.id == *id);
            found.ok_or_else(|| Error::from(anyhow!("the lake table has no column {id}")))
        };
        ids.iter().map(position).collect()
    }
}

/// The same values with another name for a list's element or for UTC.
pub(crate) fn conform(array: &ArrayRef, to: &DataType) -> Result<ArrayRef> {
    match (array.data_type(), to) {
        (from, to) if from == to => Ok(array.clone()),
        (DataType::List(_), DataType::List(element)) => {
            let list = array.as_list::<i32>();
            let values = conform(list.values(), element.data_type())?;
            let list = ListArray::try_new(
                element.clone(),
                list.offsets().clone(),
                values,
                list.nulls().cloned(),
            )?;
            Ok(Arc::new(list))
        }
        (DataType::Timestamp(TimeUnit::Microsecond, Some(_)), DataType::Timestamp(_, Some(zone))) => {
            let times = array.as_primitive::<TimestampMicrosecondType>().clone();
            Ok(Arc::new(times.with_timezone(zone.clone())))
        }
        (from, to) => Err(anyhow!("a column has the type {from} instead of {to}").into()),
    }
}

/// Conforms arrays to the types of their columns.
pub(crate) fn conform_all(arrays: &[ArrayRef], columns: &[Column]) -> Result<Vec<ArrayRef>> {
    if arrays.len() != columns.len() {
        return Err(anyhow!(
            "a batch has {} columns instead of {}",
            arrays.len(),
            columns.len()
        )
        .into());
    }
    let pairs = arrays.iter().zip(columns);
    pairs
        .map(|(array, column)| conform(array, column.arrow().data_type()))
        .collect()
}
