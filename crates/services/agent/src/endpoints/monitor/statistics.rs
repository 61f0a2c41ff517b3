//! Collects the planner statistics that `pg_upgrade` did not carry over: extended ones, and before version 18 all.

use anyhow::Context;

use super::Monitor;

const DATABASES: &str = "select datname::text from pg_database where datallowconn and datconnlimit <> -2";
/// `search_path` is `pg_catalog`, so the names are qualified and quoted.
const TABLES: &str = "
    select c.oid::regclass::text from pg_class c
    where c.oid >= 16384 and relkind in ('r', 'm', 'p') and relpersistence <> 't' and relispopulated
      and (not exists (select from pg_statistic where starelid = c.oid)
        or exists (select from pg_statistic_ext e
                   where stxrelid = c.oid and not exists (select from pg_statistic_ext_data where stxoid = e.oid)))";

impl Monitor {
    /// Continues after a database or table that fails, and returns the first failure.
    pub async fn analyze_missing(&self, role: &str) -> anyhow::Result<()> {
        let databases = self
            .session(role)
            .await?
            .client
            .query_typed(DATABASES, &[])
            .await?;
        let mut result = Ok(());
        for database in databases {
            result = result.and(self.analyze_database(role, database.try_get(0)?).await);
        }
        result
    }

    async fn analyze_database(&self, role: &str, database: &str) -> anyhow::Result<()> {
        let client = self.log_in(role, database).await?;
        client
            .batch_execute("set statement_timeout = '10min'; set synchronous_commit = off")
            .await?;
        let mut result = Ok(());
        for table in client.query_typed(TABLES, &[]).await? {
            let statement = format!("analyze {}", table.try_get::<_, &str>(0)?);
            let analyzed = client.batch_execute(&statement).await;
            result = result.and(analyzed.context(statement));
        }
        result
    }
}
