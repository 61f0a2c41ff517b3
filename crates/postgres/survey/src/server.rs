//! A Postgres that can be queried, one database at a time.

use anyhow::Context;
use tokio_postgres::{Client, SimpleQueryMessage};

/// A superuser's sessions, with `search_path = pg_catalog`.
pub trait Server: Send {
    /// Whether it can open a database that allows no connections.
    const OPENS_ALL: bool;

    /// Runs a statement, and returns its output for [`Query::parse`](lakebed_catalog::Query::parse).
    fn run(&mut self, database: &str, sql: &str) -> impl Future<Output = anyhow::Result<String>> + Send;
}

/// A running server.
pub struct Connections<F> {
    log_in: F,
    open: Option<(String, Client)>,
}

impl<F> Connections<F> {
    /// `log_in` takes the name of a database.
    pub fn new(log_in: F) -> Connections<F> {
        Connections { log_in, open: None }
    }
}

impl<F, C> Server for Connections<F>
where
    F: Fn(String) -> C + Send,
    C: Future<Output = anyhow::Result<Client>> + Send,
{
    const OPENS_ALL: bool = false;

    async fn run(&mut self, database: &str, sql: &str) -> anyhow::Result<String> {
        let client = match self.open.take().filter(|(open, _)| open == database) {
            Some((_, client)) => client,
            None => (self.log_in)(database.to_owned()).await?,
        };
        let messages = client.simple_query(&format!("set jit = off; {sql}")).await?;
        self.open = Some((database.to_owned(), client));
        let value = messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        value.map(str::to_owned).context("the query returned no row")
    }
}
