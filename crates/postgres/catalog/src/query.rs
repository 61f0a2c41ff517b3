//! A query with a typed result.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;

/// A result that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the result of a catalog query: {0}")]
pub struct Error(String);

/// One line of SQL that returns one value: JSON in hexadecimal, which no encoding or quoting alters.
#[derive(Debug)]
pub struct Query<T> {
    sql: String,
    column: &'static str,
    result: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Query<T> {
    /// The value of a JSON expression. `column` distinguishes it from other queries of a session.
    pub fn value(column: &'static str, expression: &str) -> Query<T> {
        // SQL_ASCII databases may have any bytes in their names.
        let encoding = "case getdatabaseencoding() when 'SQL_ASCII' then 'SQL_ASCII' else 'UTF8' end";
        Query {
            sql: format!(
                "select encode(convert_to(({})::text, {encoding}), 'hex') as {column}",
                one_line(expression)
            ),
            column,
            result: PhantomData,
        }
    }

    /// The rows of a `SELECT`, as an array of objects.
    pub fn rows(column: &'static str, select: &str) -> Query<T> {
        let array = format!("select coalesce(json_agg(found), '[]') from ({select}) found");
        Query::value(column, &array)
    }

    /// The statement.
    pub fn sql(&self) -> &str {
        &self.sql
    }

    /// Reads the value, or finds it in the output of `postgres --single`.
    ///
    /// # Errors
    /// It is missing or malformed.
    pub fn parse(&self, output: &str) -> Result<T, Error> {
        let quoted = output.split_once(&format!(": {} = \"", self.column));
        let hex = quoted
            .and_then(|(_, rest)| rest.split_once('"'))
            .map_or(output, |(hex, _)| hex);
        let bytes: Option<Vec<u8>> = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok())
            .collect();
        let bytes = bytes.ok_or_else(|| Error(format!("`{}` is missing", self.column)))?;
        serde_json::from_str(&String::from_utf8_lossy(&bytes)).map_err(|error| Error(error.to_string()))
    }
}

/// Joins the lines of a statement and drops those that are comments. Its literals must have no line breaks.
pub fn one_line(sql: &str) -> String {
    let lines = sql.lines().map(str::trim);
    Vec::from_iter(lines.filter(|line| !line.starts_with("--"))).join(" ")
}

/// A string constant without line breaks.
pub fn literal(text: &str) -> String {
    let escaped = text.replace('\\', "\\\\").replace('\'', "''");
    format!("E'{}'", escaped.replace('\n', "\\n").replace('\r', "\\r"))
}
