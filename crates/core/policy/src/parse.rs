//! Reads a policy file. Anything unexpected is an error, because a misspelt rule that is ignored would leak data.
//!
//! Version 1 is the default. Version 2 adds `schema_only`.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_lake_spec::TableName;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::filter;
use crate::mask::Rule;
use crate::policy::{Columns, Entry, Scope};
use crate::refusal::UNDECIDED;

/// The size of the largest policy.
pub const MAX_POLICY_BYTES: usize = 256 << 10;

/// Why a text is not a policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// It has this many bytes.
    #[error("the policy has {0} bytes, and the limit is {MAX_POLICY_BYTES}")]
    TooLarge(usize),
    /// It has a mistake.
    #[error("line {line} of the policy: {message}")]
    Invalid {
        /// Counted from 1.
        line: usize,
        /// What is wrong there.
        message: String,
    },
}

/// A key, its value and its line.
struct Item<'a> {
    key: &'a str,
    value: &'a DeValue<'a>,
    line: usize,
}

impl Item<'_> {
    fn error<T>(&self, message: impl Into<String>) -> Result<T, ParseError> {
        Err(ParseError::Invalid {
            line: self.line,
            message: message.into(),
        })
    }

    fn unknown<T>(&self, expected: &str) -> Result<T, ParseError> {
        self.error(format!("unknown key {:?}; expected {expected}", self.key))
    }
}

struct Reader {
    newlines: Vec<usize>,
    entries: BTreeMap<Scope, Entry>,
}

/// The contents of a policy file.
pub(crate) struct File {
    pub(crate) entries: BTreeMap<Scope, Entry>,
    /// The names under `databases`.
    pub(crate) databases: BTreeSet<String>,
    pub(crate) is_schema_only: bool,
    version_line: Option<usize>,
}

/// The text of a policy with the same rules, under which every other table is empty. `text` may be empty.
///
/// # Errors
/// The first mistake in `text`, or the result is too large.
pub fn schema_only(text: &str) -> Result<String, ParseError> {
    let given = file(text)?;
    if given.is_schema_only {
        return Ok(text.to_owned());
    }
    let mut result = "version = 2\nschema_only = true\n".to_owned();
    let lines = text.trim_start_matches('\u{feff}').split_inclusive('\n');
    for (index, line) in lines.enumerate() {
        if given.version_line != Some(index + 1) {
            result.push_str(line);
        }
    }
    file(&result)?;
    Ok(result)
}

pub(crate) fn file(text: &str) -> Result<File, ParseError> {
    if text.len() > MAX_POLICY_BYTES {
        return Err(ParseError::TooLarge(text.len()));
    }
    // Line ends inside a string must not depend on the editor.
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let mut reader = Reader {
        newlines: text.match_indices('\n').map(|(at, _)| at).collect(),
        entries: BTreeMap::new(),
    };
    let document = DeTable::parse(&text).map_err(|error| ParseError::Invalid {
        line: reader.line(error.span().map_or(0, |span| span.start)),
        message: error.message().to_owned(),
    })?;
    let mut databases = BTreeSet::new();
    let (mut version_line, mut is_version_2, mut schema_only) = (None, false, None);
    for item in reader.items(document.get_ref()) {
        match (item.key, item.value) {
            ("version", DeValue::Integer(version)) if matches!(version.as_str(), "1" | "2") => {
                (version_line, is_version_2) = (Some(item.line), version.as_str() == "2");
            }
            ("version", _) => return item.error("this release reads only version = 1 or 2"),
            ("schema_only", DeValue::Boolean(true)) => schema_only = Some(item),
            ("schema_only", _) => return item.error("schema_only can only be true; otherwise omit it"),
            ("tables", _) => reader.tables(None, &item)?,
            ("databases", _) => {
                for database in reader.children(&item)? {
                    databases.insert(database.key.to_owned());
                    for tables in reader.children(&database)? {
                        if tables.key != "tables" {
                            return tables.unknown("[databases.DATABASE.tables.SCHEMA.TABLE]");
                        }
                        reader.tables(Some(database.key), &tables)?;
                    }
                }
            }
            _ => return item.unknown("tables, databases, schema_only or version"),
        }
    }
    if !is_version_2 && let Some(item) = &schema_only {
        return item.error("schema_only needs version = 2");
    }
    Ok(File {
        entries: reader.entries,
        databases,
        is_schema_only: schema_only.is_some(),
        version_line,
    })
}

impl Reader {
    fn line(&self, offset: usize) -> usize {
        self.newlines.partition_point(|at| *at < offset) + 1
    }

    /// In the order of the file.
    fn items<'a>(&self, table: &'a DeTable<'a>) -> Vec<Item<'a>> {
        let mut pairs: Vec<(_, &Spanned<DeValue<'a>>)> = table.iter().collect();
        pairs.sort_by_key(|(key, _)| key.span().start);
        let items = pairs.into_iter().map(|(key, value)| Item {
            key: key.get_ref(),
            value: value.get_ref(),
            line: self.line(key.span().start),
        });
        items.collect()
    }

    fn children<'a>(&self, item: &Item<'a>) -> Result<Vec<Item<'a>>, ParseError> {
        match item.value {
            DeValue::Table(table) => Ok(self.items(table)),
            _ => item.error(format!(
                "{:?} is out of place; rules belong under [tables.SCHEMA.TABLE], with both names",
                item.key
            )),
        }
    }

    fn tables(&mut self, database: Option<&str>, tables: &Item<'_>) -> Result<(), ParseError> {
        for schema in self.children(tables)? {
            let named = self.children(&schema)?;
            if named.is_empty() {
                return schema.error(format!(
                    "{:?} has no table; write [tables.SCHEMA.TABLE]",
                    schema.key
                ));
            }
            for table in named {
                let name = TableName {
                    schema: schema.key.to_owned(),
                    name: table.key.to_owned(),
                };
                let entry = self.entry(&table)?;
                self.entries.insert((database.map(str::to_owned), name), entry);
            }
        }
        Ok(())
    }

    fn entry(&self, table: &Item<'_>) -> Result<Entry, ParseError> {
        let (mut filter, mut columns, mut has_rows) = (None, None, true);
        for item in self.children(table)? {
            match (item.key, item.value.as_str()) {
                ("where", Some(text)) => match filter::enclose(text) {
                    Ok(enclosed) => filter = Some(enclosed),
                    Err(reason) => return item.error(format!("the row filter {reason}")),
                },
                ("where", None) => return item.error("where must be an SQL expression in a string"),
                ("rows", Some("none")) => has_rows = false,
                ("rows", _) => return item.error("rows can only be \"none\"; use where to choose rows"),
                ("columns", Some("keep")) => columns = Some(Columns::Keep),
                ("columns", _) if item.value.is_table() => {
                    let mut rules = BTreeMap::new();
                    for column in self.children(&item)? {
                        rules.insert(column.key.to_owned(), (self.rule(&column)?, column.line));
                    }
                    columns = Some(Columns::Each(rules));
                }
                ("columns", _) => {
                    return item.error("columns must be \"keep\", or a table with a rule for each column");
                }
                _ => return item.unknown(
                    "where, rows or columns; rules for columns belong under [tables.SCHEMA.TABLE.columns]",
                ),
            }
        }
        let columns = match (has_rows, columns) {
            (true, Some(columns)) => columns,
            (true, None) => {
                return table.error(format!("table {:?} needs columns, or rows = \"none\"", table.key));
            }
            (false, None) if filter.is_none() => Columns::NoRows,
            (false, _) => {
                return table.error(format!(
                    "table {:?} has rows = \"none\", which excludes where and columns",
                    table.key
                ));
            }
        };
        Ok(Entry {
            line: table.line,
            filter,
            columns,
        })
    }

    fn rule(&self, column: &Item<'_>) -> Result<Rule, ParseError> {
        let word = column.value.as_str();
        if let Some(rule) = Rule::WORDS.into_iter().find(|rule| Some(rule.name()) == word) {
            return Ok(rule);
        }
        if let DeValue::Table(table) = column.value
            && let [item] = self.items(table).as_slice()
            && item.key == "constant"
        {
            let text = match item.value {
                DeValue::String(text) if !text.contains('\0') => text.to_string(),
                DeValue::Integer(number) if number.radix() == 10 => number.as_str().to_owned(),
                DeValue::Float(number) => number.as_str().to_owned(),
                DeValue::Boolean(value) => value.to_string(),
                DeValue::Datetime(time) => time.to_string(),
                _ => return item.error("a constant must be a string without null characters, a decimal number, a Boolean or a date"),
            };
            return Ok(Rule::Constant(text));
        }
        let problem = match word {
            Some(UNDECIDED) => "has no rule yet".to_owned(),
            Some(word) => format!("has the unknown rule {word:?}"),
            None => "has an unknown rule".to_owned(),
        };
        let words = Rule::WORDS.map(|rule| format!("{:?}", rule.name())).join(", ");
        column.error(format!(
            "column {:?} {problem}; choose {words} or {{ constant = VALUE }}",
            column.key
        ))
    }
}
