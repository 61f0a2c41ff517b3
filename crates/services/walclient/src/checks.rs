//! Read-only checks of a physical source: whether it can be followed, and what a promotion leaves behind.

mod admission;
mod host;
mod outside;
mod promotion;
mod settings;
#[cfg(test)]
mod tests;

pub use admission::source;
use anyhow::Context;
pub use host::Host;
use lakebed_catalog::Query;
use lakebed_pgtls::connection::{Connection, ConnectionError};
use lakebed_proto::v1::FollowerFinding;
use lakebed_proto::v1::follower_finding::Severity;
pub use outside::configuration;
pub use promotion::promotion;
use serde::de::DeserializeOwned;
pub use settings::drift;

use crate::source::Address;

const APPLICATION_NAME: &str = "lakebed check";
/// Each costs a connection.
const MAX_DATABASES: usize = 200;
const MAX_NAMES_SHOWN: usize = 10;

#[derive(Default)]
struct Findings(Vec<FollowerFinding>);

impl Findings {
    fn add(&mut self, severity: Severity, check: &str, message: impl Into<String>, fix: impl Into<String>) {
        self.0.push(FollowerFinding {
            severity: severity.into(),
            check: check.to_owned(),
            message: message.into(),
            fix: fix.into(),
        });
    }

    fn error(&mut self, check: &str, message: impl Into<String>, fix: impl Into<String>) {
        self.add(Severity::Error, check, message, fix);
    }

    fn warn(&mut self, check: &str, message: impl Into<String>, fix: impl Into<String>) {
        self.add(Severity::Warning, check, message, fix);
    }

    fn worst_first(mut self) -> Vec<FollowerFinding> {
        self.0.sort_by_key(|finding| -finding.severity);
        self.0
    }
}

/// The first few, and the number of the others.
fn some_of(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMES_SHOWN) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// An SQL session on the source.
struct Sql(Connection);

impl Sql {
    fn first_database(address: &Address) -> &str {
        address.target.options.database.as_deref().unwrap_or("postgres")
    }

    async fn open(address: &Address, database: &str) -> Result<Sql, ConnectionError> {
        let mut connection = address.open_sql(APPLICATION_NAME, database).await?;
        // Other roles' objects must not stand in for the catalog's.
        connection.query("set search_path = pg_catalog").await?;
        Ok(Sql(connection))
    }

    async fn get<T: DeserializeOwned>(&mut self, query: Query<T>) -> anyhow::Result<T> {
        let rows = self.0.query(query.sql()).await?;
        let value = rows.columns.first().and_then(|column| rows.text(column));
        Ok(query.parse(value.context("the source returned no result")?)?)
    }

    /// The only column of a `SELECT`, sorted.
    async fn texts(&mut self, select: &str) -> anyhow::Result<Vec<String>> {
        self.get(Query::value(
            "texts",
            &format!("to_json(array({select} order by 1))"),
        ))
        .await
    }

    /// The result of a query in each database. A warning names those that were left out.
    async fn everywhere<T: DeserializeOwned>(
        &mut self,
        address: &Address,
        query: fn() -> Query<T>,
        out: &mut Findings,
    ) -> anyhow::Result<Vec<(String, T)>> {
        let (mut found, mut skipped) = (Vec::new(), Vec::new());
        for (index, database) in self
            .get(lakebed_catalog::databases())
            .await?
            .into_iter()
            .enumerate()
        {
            if index < MAX_DATABASES
                && let Ok(mut sql) = Sql::open(address, &database.name).await
            {
                found.push((database.name, sql.get(query()).await?));
            } else {
                skipped.push(database.name);
            }
        }
        if !skipped.is_empty() {
            let fix = format!(
                "let role {} connect to them; at most {MAX_DATABASES} are checked",
                address.target.user
            );
            out.warn(
                "databases",
                format!("these databases were not checked: {}", some_of(&skipped)),
                fix,
            );
        }
        Ok(found)
    }
}
