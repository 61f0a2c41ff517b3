//! The objects whose stored contents depend on rules that have changed, and the statements that repair them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Query, one_line};

/// The rules that have changed in one database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Change {
    /// Collations that may sort, classify or fold characters differently.
    pub collations: Vec<u32>,
    /// Collations that sort as before, but may classify or fold characters differently.
    pub character_classes: Vec<u32>,
    /// Postgres's own Unicode tables, which `normalize` uses.
    pub unicode: bool,
    /// The case folding of text search, `pg_trgm` and `ltree`. A change of the default collation implies it.
    pub case_folding: bool,
    /// The Snowball stemmers.
    pub stemmers: bool,
    /// The sign of C's `char`, by which `pg_trgm` sorts.
    pub char_signedness: bool,
}

/// A kind of affected object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Kind {
    /// It is rebuilt.
    #[serde(rename = "index")]
    Index,
    /// Its values are computed again.
    #[serde(rename = "generated column")]
    GeneratedColumn,
    /// A check constraint, a foreign key or the bounds of a range. It is validated.
    #[serde(rename = "constraint")]
    Constraint,
    /// Its rows are checked against its bounds.
    #[serde(rename = "partition")]
    Partition,
    /// It is only named, because a refresh would also show later changes of its tables.
    #[serde(rename = "materialized view")]
    MaterializedView,
    /// A `tsvector` column that the application fills. It is only named.
    #[serde(rename = "tsvector column")]
    SearchVector,
}

/// An object that a [`Change`] may have invalidated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Affected {
    /// What it is.
    pub kind: Kind,
    /// Qualified and quoted.
    pub name: String,
    /// The table that its repair reads.
    pub table: String,
    /// The size of that table.
    pub table_bytes: u64,
    /// One statement, which fails if rows violate the object under the new rules. It has no line breaks.
    pub repair: Option<String>,
}

impl fmt::Display for Affected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.serialize(&mut *f)?;
        write!(f, " {}", self.name)
    }
}

/// The affected objects of the current database, in the order of their repair. In doubt, an object counts as affected.
pub fn affected(change: &Change) -> Query<Vec<Affected>> {
    Query::rows(
        "affected",
        &format!("{},\n{}", dependents(change), include_str!("repairs.sql")),
    )
}

/// Whether any key or stored expression is affected. Unlike [`affected`], it locks no table.
pub fn affects_stored_data(change: &Change) -> Query<bool> {
    let select = "select exists (table changed_keys) or exists (table changed_trees)";
    Query::value("affects", &format!("{}\n{select}", dependents(change)))
}

/// The names of the affected indexes. It locks no table either.
pub fn affected_indexes(change: &Change) -> Query<Vec<String>> {
    let select = "select to_json(array(select indexrelid::regclass::text from pg_index
        where indexrelid in (table changed_keys) or ('index', indexrelid) in (table changed_trees) order by 1))";
    Query::value("indexes", &format!("{}\n{select}", dependents(change)))
}

fn dependents(change: &Change) -> String {
    format!(
        "with recursive given(sorting, classes, unicode, folding, stemmers, signedness) as \
         (select array{:?}::oid[], array{:?}::oid[], {}, {}, {}, {}), {}",
        change.collations,
        change.character_classes,
        change.unicode,
        change.case_folding,
        change.stemmers,
        change.char_signedness,
        one_line(include_str!("affected.sql"))
    )
}
