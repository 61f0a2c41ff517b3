//! Points pg_cron's jobs at this compute.
//!
//! pg_cron stores the server's address with each job, and that of an earlier compute may now be the parent's or another
//! tenant's. The jobs are updated in single-user mode, which needs no login and ends before the scheduler can run any.
//! `cron.use_background_workers` would ignore the addresses, but cannot run jobs that control transactions.
//!
//! Any other host may be the parent, under an alias or behind a gateway. Such jobs are therefore deactivated when the
//! scheduler first runs on a new timeline, or under a new name: a restore gives the old name and address to another timeline.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use anyhow::Context;
use lakebed_types::Lsn;
use postgres_protocol::escape::escape_literal;

use crate::configuration::isolation::short_name;
use crate::configuration::settings::Settings;
use crate::lifecycle::instance::Instance;
use crate::lifecycle::postgres::Postgres;

/// A database's setting with the timeline and branch name under which the scheduler last ran, or `inherited` if it has yet to run on a branch.
const MARK: &str = "lakebed.cron_timeline";
/// In the compute's directory: the IDs of the jobs for other hosts, and whether each is active.
const REPORT: &str = "cron-jobs";
/// The most jobs that a notice names.
const MAX_NAMED: u64 = 50;

/// Updates the jobs if the scheduler will run. If Postgres refuses that, has it ignore their addresses. Returns a notice.
/// `branched` means that the timeline was created from another.
pub(crate) async fn readdress(
    instance: &Instance,
    start: Lsn,
    branched: bool,
    settings: &mut Settings,
) -> anyhow::Result<Option<String>> {
    let Instance { config, branch, .. } = instance;
    let (shm, owner) = (instance.memory.path(), instance.owner());
    // The timeline has no WAL of its own, so every job is inherited.
    let is_new = start == branch.start;
    let runs = settings.runs_cron();
    // Only the first start can tell that all jobs are inherited, and the parent may have left no mark.
    let must_mark = branched && is_new && settings.loads_cron();
    if !runs && !must_mark {
        return Ok(None);
    }
    let setting = |name, default: &str| settings.configured(name).unwrap_or_else(|| default.to_owned());
    let database = setting("cron.database_name", "postgres");
    let host = escape_literal(&setting("cron.host", "localhost"));
    let (sockets, port) = (escape_literal(&config.dir.to_string_lossy()), config.pg_port);
    let report = config.dir.join(REPORT);
    let (timeline, name) = (branch.timeline, short_name(branch));
    let own = escape_literal(&format!("{timeline}/{name}"));
    let path = escape_literal(&report.to_string_lossy());
    let remote = "nodename !~ '^/' and nodename not in ('localhost', '127.0.0.1', '::1')";
    // Without a mark, the jobs may have run on this branch under an earlier release, and an upgrade must not stop them.
    // No session or dump sees a setting for template0.
    let block = format!(
        "declare \
           home name := coalesce((select datname from pg_database where datname = 'template0'), current_database()); \
           mark text := (select split_part(item, '=', 2) from pg_db_role_setting, unnest(setconfig) item, pg_database d \
             where d.oid = setdatabase and datname = home and setrole = 0 and starts_with(item, '{MARK}=')); \
         begin \
         if not {runs} then \
           execute format('alter database %I set {MARK} = inherited', home); \
           return; \
         end if; \
         if mark is distinct from {own} then \
           execute format('alter database %I set {MARK} = %L', home, {own}); \
         end if; \
         if exists (select from pg_extension where extname = 'pg_cron') then \
           update cron.job set nodename = {sockets} where nodename ~ '^(/|$)' and nodename <> {sockets}; \
           update cron.job set nodeport = {port} \
           where nodeport <> {port} and nodename in ('localhost', '127.0.0.1', '::1', {host}, {sockets}); \
           update cron.job set active = false where active and {remote} and coalesce(mark <> {own}, {branched} and {is_new}); \
           copy (select jobid, active from cron.job where {remote} and ({branched} or not active) \
             order by 1 limit {MAX_NAMED}) to {path}; \
         end if; end"
    );
    let statement = format!("do {}", escape_literal(&block));
    let succeeded = Postgres::run_single_user(config, settings, shm, owner, &database, &statement).await;
    if succeeded.context("updating the addresses of pg_cron's jobs")? {
        return take_report(&report).with_context(|| format!("reading {}", report.display()));
    }
    if !runs {
        return Ok(Some(format!(
            "could not mark pg_cron's jobs in database {database} as inherited, so check those for other hosts before \
             activating the branch; see {}",
            config.log_path().display()
        )));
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

/// The notice about a branch's jobs for other hosts.
fn take_report(path: &Path) -> std::io::Result<Option<String>> {
    if !path.is_file() {
        return Ok(None);
    }
    let mut report = String::new();
    File::open(path)?
        .take(MAX_NAMED * 32)
        .read_to_string(&mut report)?;
    fs::remove_file(path)?;
    let describe = |line: &str| {
        let (id, active) = line.split_once('\t')?;
        let state = if active == "t" { "active" } else { "inactive" };
        Some(format!("{} ({state})", id.parse::<i64>().ok()?))
    };
    let jobs: Vec<String> = report.lines().filter_map(describe).collect();
    Ok((!jobs.is_empty()).then(|| {
        format!(
            "these pg_cron jobs name a host that may be this branch's successor or parent: {}; such jobs are deactivated on a new \
             or renamed branch, so check `nodename` and `nodeport` in cron.job, then set `active`",
            jobs.join(", ")
        )
    }))
}
