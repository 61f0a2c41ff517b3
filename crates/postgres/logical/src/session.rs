//! An SQL session on either server.

use anyhow::{Context as _, anyhow};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};
use tokio_util::task::AbortOnDropHandle;

/// Settings of roles and databases must not hinder the statements.
pub(crate) const OPTIONS: &str = "-c default_transaction_read_only=off -c default_transaction_isolation=read\\ committed \
    -c idle_session_timeout=0 -c idle_in_transaction_session_timeout=0 -c jit=off";
/// Nor may they change what the follower's own statements mean, or how values are printed.
pub(crate) const NEUTRAL: &str =
    "-c search_path=pg_catalog -c timezone=UTC -c datestyle=ISO -c standard_conforming_strings=on";

/// Dropping it closes the connection, even during a statement.
pub(crate) struct Session {
    pub(crate) client: Client,
    _connection: AbortOnDropHandle<()>,
}

/// Without the details, which may quote rows.
pub(crate) fn plain(error: tokio_postgres::Error) -> anyhow::Error {
    match error.as_db_error() {
        Some(reported) => anyhow!(reported.message().to_owned()),
        None => error.into(),
    }
}

impl Session {
    pub(crate) async fn start(
        config: &Config,
        socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> anyhow::Result<Session> {
        let (client, connection) = config.connect_raw(socket, NoTls).await.map_err(plain)?;
        let has_transaction_timeout = connection
            .parameter("server_version")
            .is_some_and(|version| ("17".."9").contains(&version));
        let session = Session {
            client,
            _connection: AbortOnDropHandle::new(tokio::spawn(async { drop(connection.await) })),
        };
        if has_transaction_timeout {
            session.execute("set transaction_timeout = 0").await?;
        }
        Ok(session)
    }

    /// Runs statements as one transaction.
    pub(crate) async fn execute(&self, statements: &str) -> anyhow::Result<()> {
        self.client.batch_execute(statements).await.map_err(plain)
    }

    /// Runs each statement that a query returns.
    pub(crate) async fn execute_each(&self, query: &str) -> anyhow::Result<()> {
        for statement in self.texts(query).await? {
            self.execute(&statement).await?;
        }
        Ok(())
    }

    /// The first columns as text, in which null is empty.
    pub(crate) async fn rows<const N: usize>(&self, query: &str) -> anyhow::Result<Vec<[String; N]>> {
        let messages = self.client.simple_query(query).await.map_err(plain)?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        rows.map(|row| {
            let mut values = [const { String::new() }; N];
            for (column, value) in values.iter_mut().enumerate() {
                value.push_str(row.try_get(column)?.unwrap_or_default());
            }
            Ok(values)
        })
        .collect()
    }

    pub(crate) async fn row<const N: usize>(&self, query: &str) -> anyhow::Result<[String; N]> {
        self.rows(query).await?.pop().context("Postgres returned no row")
    }

    pub(crate) async fn texts(&self, query: &str) -> anyhow::Result<Vec<String>> {
        Ok(self.rows::<1>(query).await?.into_flattened())
    }

    pub(crate) async fn text(&self, query: &str) -> anyhow::Result<String> {
        self.row(query).await.map(|[text]| text)
    }

    pub(crate) async fn get<T: serde::de::DeserializeOwned>(
        &self,
        query: lakebed_catalog::Query<T>,
    ) -> anyhow::Result<T> {
        Ok(query.parse(&self.text(query.sql()).await?)?)
    }

    pub(crate) async fn number(&self, query: &str) -> anyhow::Result<u64> {
        Ok(self.text(query).await?.parse()?)
    }

    pub(crate) async fn is_true(&self, query: &str) -> anyhow::Result<bool> {
        Ok(self.text(query).await? == "t")
    }
}

/// An SQL expression of the type `text[]`.
pub(crate) fn array<T: AsRef<str>>(values: impl IntoIterator<Item = T>) -> String {
    let literals: Vec<String> = values
        .into_iter()
        .map(|value| postgres_protocol::escape::escape_literal(value.as_ref()))
        .collect();
    format!("array[{}]::text[]", literals.join(","))
}
