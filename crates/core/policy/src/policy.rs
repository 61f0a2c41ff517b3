//! A parsed policy, and the matching of its rules to the columns that tables really have.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_lake_spec::TableName;
use sha2::{Digest, Sha256};

use crate::mask::{Mask, Rule};
use crate::parse::{self, ParseError};
use crate::refusal::{self, Refusal};
use crate::types::hex;

/// Lists the columns of the tables whose OIDs are in `$1` (`oid[]`), in order: the table's `oid`, the two fields of
/// [`Column`] (`text`), and whether the column is generated and whether it refuses null (`bool`).
pub const COLUMNS_SQL: &str = "
    with recursive c as (
        select attrelid, attnum, attname, attgenerated <> '' as generated, atttypid as type, atttypmod as modifier, attnotnull as required
        from pg_attribute where attrelid = any($1) and attnum > 0 and not attisdropped
        union all
        select attrelid, attnum, attname, generated, typbasetype, typtypmod, required or typnotnull
        from c join pg_type t on t.oid = c.type where typtype = 'd')
    select attrelid, attname::text, format_type(type, modifier), generated, required
    from c join pg_type t on t.oid = c.type where typtype <> 'd' order by attrelid, attnum";

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// Its exact name.
    pub name: String,
    /// The result of `format_type` with the modifier, such as `character varying(20)`; for a domain, that of its base type.
    pub type_name: String,
}

/// A table and its columns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// Its database.
    pub database: String,
    /// Its name.
    pub name: TableName,
    /// The columns whose values leave the branch.
    pub columns: Vec<Column>,
    /// Columns that the target computes. They may have a rule, and need none.
    pub generated: Vec<String>,
}

/// The mask of a column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnRule {
    /// The column.
    pub name: String,
    /// Its mask.
    pub mask: Mask,
}

/// What a policy does to one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRules {
    /// False for `rows = "none"`. The filter is then `(false)`, and every mask gives null.
    pub has_rows: bool,
    /// One SQL expression over the original row, in parentheses. It needs `standard_conforming_strings` on.
    pub filter: Option<String>,
    /// One for each column that was given, in the same order.
    pub columns: Vec<ColumnRule>,
}

impl TableRules {
    /// The mask of a column.
    pub fn mask(&self, column: &str) -> Option<&Mask> {
        self.columns
            .iter()
            .find(|rule| rule.name == column)
            .map(|rule| &rule.mask)
    }

    /// 32 hexadecimal digits that change with the filter or a mask, but not with kept columns or the layout of the file.
    pub fn fingerprint(&self) -> String {
        let mut masked: Vec<_> = self.columns.iter().filter(|rule| !rule.mask.is_keep()).collect();
        masked.sort_by_key(|rule| &rule.name);
        // No part contains a null character.
        let mut parts = vec![self.filter.as_deref().unwrap_or("")];
        for ColumnRule { name, mask } in masked {
            let constant = if let Rule::Constant(text) = mask.rule() {
                text.as_str()
            } else {
                ""
            };
            parts.extend([name, mask.rule().name(), constant]);
        }
        hex(&Sha256::digest(parts.join("\0"))[..16])
    }
}

/// A table in one database, or in any.
pub(crate) type Scope = (Option<String>, TableName);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Columns {
    Keep,
    NoRows,
    /// Each rule with its line.
    Each(BTreeMap<String, (Rule, usize)>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) line: usize,
    pub(crate) filter: Option<String>,
    pub(crate) columns: Columns,
}

/// Applies to the tables that a schema-only policy does not name.
static EMPTY_TABLE: Entry = Entry {
    line: 0,
    filter: None,
    columns: Columns::NoRows,
};

/// A policy file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    entries: BTreeMap<Scope, Entry>,
    databases: BTreeSet<String>,
    is_schema_only: bool,
    sha256: String,
}

impl Policy {
    /// Reads the text of a policy file.
    ///
    /// # Errors
    /// The first mistake in it.
    pub fn parse(text: &str) -> Result<Policy, ParseError> {
        let file = parse::file(text)?;
        Ok(Policy {
            entries: file.entries,
            databases: file.databases,
            is_schema_only: file.is_schema_only,
            sha256: hex(&Sha256::digest(text)),
        })
    }

    /// What `sha256sum` prints for the file. It identifies the policy without quoting its filters.
    pub fn sha256(&self) -> &str {
        &self.sha256
    }

    /// Whether a table without rules is empty, instead of being refused.
    pub fn is_schema_only(&self) -> bool {
        self.is_schema_only
    }

    /// Whether the policy has rules for a table.
    pub fn covers(&self, database: &str, table: &TableName) -> bool {
        self.entry(database, table).is_some()
    }

    /// Each database that the policy names, with the tables that have rules of their own there.
    pub fn database_overrides(&self) -> Vec<(String, Vec<TableName>)> {
        let with_tables = |database: &String| {
            let own = self
                .entries
                .keys()
                .filter(|scope| scope.0.as_ref() == Some(database));
            (database.clone(), own.map(|scope| scope.1.clone()).collect())
        };
        self.databases.iter().map(with_tables).collect()
    }

    /// The rule that is written for a column by its name.
    pub fn rule(&self, database: &str, table: &TableName, column: &str) -> Option<&Rule> {
        match &self.entry(database, table)?.1.columns {
            Columns::Each(rules) => rules.get(column).map(|(rule, _)| rule),
            Columns::Keep | Columns::NoRows => None,
        }
    }

    /// The rules for these columns of a table. Rules for other tables and columns are ignored.
    ///
    /// # Errors
    /// All columns that have no rule, or one that does not fit their type.
    pub fn table(
        &self,
        database: &str,
        table: &TableName,
        columns: &[Column],
    ) -> Result<TableRules, Refusal> {
        let mut refusal = Refusal::default();
        let rules = self.resolve(database, table, columns, false, &mut refusal);
        refusal.or(rules)
    }

    /// The rules for all tables of a branch, in the same order.
    ///
    /// # Errors
    /// As [`Policy::table`] for all tables together, and all rules for tables or columns that do not exist.
    pub fn tables(&self, tables: &[Table]) -> Result<Vec<TableRules>, Refusal> {
        let has_databases = tables.iter().any(|table| table.database != tables[0].database);
        let mut refusal = Refusal::default();
        let mut found: BTreeMap<&Scope, BTreeSet<&str>> = BTreeMap::new();
        let mut rules = Vec::new();
        for table in tables {
            rules.push(self.resolve(
                &table.database,
                &table.name,
                &table.columns,
                has_databases,
                &mut refusal,
            ));
            // A general entry is not a mistake where a database has its own.
            for database in [Some(table.database.clone()), None] {
                if let Some((scope, _)) = self.entries.get_key_value(&(database, table.name.clone())) {
                    let names = table
                        .columns
                        .iter()
                        .map(|column| &column.name)
                        .chain(&table.generated);
                    found.entry(scope).or_default().extend(names.map(String::as_str));
                }
            }
        }
        for (scope, entry) in &self.entries {
            let name = refusal::shown(scope.0.as_deref(), &scope.1);
            match (found.get(scope), &entry.columns) {
                (None, _) => refusal.add(format!(
                    "line {}: there is no table {name} to copy (names are case-sensitive; partitions, views, foreign tables and synced tables take no rules)",
                    entry.line
                )),
                (Some(existing), Columns::Each(rules)) => {
                    for (column, (_, line)) in rules.iter().filter(|(column, _)| !existing.contains(column.as_str())) {
                        refusal.add(format!("line {line}: table {name} has no column {column:?}"));
                    }
                }
                (Some(_), Columns::Keep | Columns::NoRows) => {}
            }
        }
        refusal.or(rules)
    }

    fn entry(&self, database: &str, table: &TableName) -> Option<(&Scope, &Entry)> {
        let find = |database| self.entries.get_key_value(&(database, table.clone()));
        find(Some(database.to_owned())).or_else(|| find(None))
    }

    /// The result is incomplete if something was added to `refusal`.
    fn resolve(
        &self,
        database: &str,
        table: &TableName,
        columns: &[Column],
        has_databases: bool,
        refusal: &mut Refusal,
    ) -> TableRules {
        let mut rules = TableRules {
            has_rows: true,
            filter: None,
            columns: Vec::new(),
        };
        let database_shown = has_databases.then_some(database);
        let (entry_database, entry) = match self.entry(database, table) {
            Some((scope, entry)) => (scope.0.as_deref(), entry),
            None if self.is_schema_only => (None, &EMPTY_TABLE),
            None => {
                refusal.add_table(database_shown, table, columns);
                return rules;
            }
        };
        rules.has_rows = entry.columns != Columns::NoRows;
        rules.filter = if rules.has_rows {
            entry.filter.clone()
        } else {
            Some("(false)".to_owned())
        };
        let mut unclassified = Vec::new();
        for column in columns {
            let Column { name, type_name } = column;
            let rule = match &entry.columns {
                Columns::Keep => Some((&Rule::Keep, entry.line)),
                Columns::NoRows => Some((&Rule::Null, entry.line)),
                Columns::Each(rules) => rules.get(name).map(|(rule, line)| (rule, *line)),
            };
            match rule.map(|(rule, line)| (Mask::new(rule, type_name), line)) {
                None => unclassified.push(column.clone()),
                Some((Ok(mask), _)) => rules.columns.push(ColumnRule {
                    name: name.clone(),
                    mask,
                }),
                Some((Err(reason), line)) => refusal.add(format!(
                    "line {line}: column {name:?} of {} is {type_name}: {reason}",
                    refusal::shown(database_shown, table)
                )),
            }
        }
        if !unclassified.is_empty() {
            refusal.add_columns(entry_database, table, &unclassified);
        }
        rules
    }
}
