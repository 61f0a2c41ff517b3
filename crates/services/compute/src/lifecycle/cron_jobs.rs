//! Points pg_cron's jobs at this compute.
//!
//! pg_cron stores the server's address with each job, and that of an earlier compute may now be the parent's or another
//! tenant's. The jobs are updated in single-user mode, which needs no login and ends before the scheduler can run any.
//! `cron.use_background_workers` would ignore the addresses, but cannot run jobs that control transactions.

use std::path::Path;

use anyhow::Context;
use postgres_protocol::escape::escape_literal;

use crate::config::ComputeConfig;
use crate::data_dir::Owner;
use crate::postgres::Postgres;
use crate::settings::Settings;

/// Updates the jobs if the scheduler will run. If Postgres refuses that, has it ignore their addresses, and returns a notice.
pub(crate) async fn readdress(
    config: &ComputeConfig,
    settings: &mut Settings,
    shm: &Path,
    owner: Owner,
) -> anyhow::Result<Option<String>> {
    if !settings.runs_cron() {
        return Ok(None);
    }
    let setting = |name, default: &str| settings.configured(name).unwrap_or_else(|| default.to_owned());
    let database = setting("cron.database_name", "postgres");
    let host = escape_literal(&setting("cron.host", "localhost"));
    let (sockets, port) = (escape_literal(&config.dir.to_string_lossy()), config.pg_port);
    let block = format!(
        "begin if exists (select from pg_extension where extname = 'pg_cron') then \
           update cron.job set nodename = {sockets} where nodename ~ '^(/|$)' and nodename <> {sockets}; \
           update cron.job set nodeport = {port} \
           where nodeport <> {port} and nodename in ('localhost', '127.0.0.1', '::1', {host}, {sockets}); \
         end if; end"
    );
    let statement = format!("do {}", escape_literal(&block));
    let succeeded = Postgres::run_single_user(config, settings, shm, owner, &database, &statement).await;
    if succeeded.context("updating the addresses of pg_cron's jobs")? {
        return Ok(None);
    }
    settings.pin(
        "cron.use_background_workers",
        "on",
        "the jobs may have another compute's address",
    );
    Ok(Some(format!(
        "could not update the addresses of pg_cron's jobs in database {database}, so until a restart they all run in \
         local background workers; see {}",
        config.log_path().display()
    )))
}
