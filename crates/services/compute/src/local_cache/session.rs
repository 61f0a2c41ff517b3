//! The evictor's requests to Postgres.

use std::time::Duration;

use anyhow::{Context, bail};
use lakebed_types::Lsn;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

/// How long Postgres may take to answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// A connection to Postgres, for as long as a round takes.
pub(super) struct Session(Client);

impl Session {
    pub(super) async fn open(config: &tokio_postgres::Config) -> anyhow::Result<Session> {
        let connected = tokio::time::timeout(PATIENCE, config.connect(NoTls)).await;
        let (client, connection) = connected
            .context("Postgres does not answer")?
            .context("connecting to Postgres, see `local_cache_connection`")?;
        // It ends with its client.
        tokio::spawn(connection);
        Ok(Session(client))
    }

    async fn ask(&mut self, query: &str) -> anyhow::Result<Vec<String>> {
        let answer = tokio::time::timeout(PATIENCE, self.0.simple_query(query)).await;
        let answer = answer.with_context(|| format!("Postgres does not answer {query}"))??;
        let row = answer.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        let row = row.with_context(|| format!("{query} has no result"))?;
        let columns = (0..row.len()).map(|column| row.get(column).unwrap_or_default().to_owned());
        Ok(columns.collect())
    }

    /// The end of WAL, and a transaction ID that is assigned afterwards.
    ///
    /// The transaction is rolled back. One that wrote nothing commits without a flush of WAL, and until that comes nobody can tell of its
    /// neighbours in `pg_xact` whether their commits are safe (`SetHintBits` in `heapam_visibility.c`): a vacuum at that moment would not
    /// mark their pages as visible to all, and plans would become worse.
    pub(super) async fn mark(&mut self) -> anyhow::Result<(Lsn, u64)> {
        let row = self
            .ask("begin; select pg_current_wal_insert_lsn(), pg_current_xact_id(); rollback")
            .await?;
        match row.as_slice() {
            [end, id] => Ok((end.parse()?, id.parse()?)),
            _ => bail!("Postgres returned no transaction ID: {row:?}"),
        }
    }

    /// Whether a database is being created or moved to another tablespace. Both may copy all files first and log that afterwards
    /// (`createdb` and `movedb` in `dbcommands.c`), and lock the source meanwhile. The lock of `NOTIFY` is on database 0.
    pub(super) async fn copies_a_database(&mut self) -> anyhow::Result<bool> {
        let held = "select count(*) from pg_locks where locktype = 'object' and classid = 'pg_database'::regclass \
                    and objid <> 0 and mode in ('ShareLock', 'AccessExclusiveLock') and granted";
        Ok(self.ask(held).await?.first().is_some_and(|count| count != "0"))
    }

    /// Has no timeout: a second request would only queue behind this one.
    pub(super) async fn checkpoint(&mut self) -> anyhow::Result<()> {
        let done = self.0.batch_execute("checkpoint").await;
        done.context("the role of `local_cache_connection` needs pg_checkpoint")
    }

    /// The lowest transaction id that has not ended.
    pub(super) async fn oldest(&mut self) -> anyhow::Result<u64> {
        let row = self.ask("select pg_snapshot_xmin(pg_current_snapshot())").await?;
        Ok(row
            .first()
            .context("Postgres returned no transaction ID")?
            .parse()?)
    }
}
