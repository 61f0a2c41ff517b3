//! Starts Postgres on a branch of a temporary tier, and reads all its tables.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use lakebed_placement::endpoint::Options;
use lakebed_types::PgVersion;
use tokio_postgres::{Client, Config, NoTls};

use crate::child::{COMPUTE_END, Recipe};
use crate::layout::UpDirectory;
use crate::ports::Reservation;

/// The branch's own settings may be meant for a larger host, or name files that only exist there.
const PORTABLE: [&str; 6] = [
    "shared_buffers=128MB",
    "huge_pages=off",
    "ssl=off",
    "logging_collector=off",
    "log_destination=stderr",
    // Postgres does not start with a logical slot and a lower level.
    "wal_level=logical",
];
/// Without background workers, no subscription, scheduler or extension contacts another system.
const CONTAINED: [&str; 5] = [
    "max_worker_processes=0",
    "max_logical_replication_workers=0",
    "synchronous_standby_names=",
    "autovacuum=off",
    "unix_socket_permissions=0700",
];
/// Role and database settings must not hide rows, or skip the heap.
const SESSION: &str = "-c role=none -c default_transaction_read_only=off \
                       -c search_path=pg_catalog -c statement_timeout=0 -c row_security=off -c enable_seqscan=on \
                       -c enable_indexscan=off -c enable_indexonlyscan=off -c enable_bitmapscan=off";
/// With the statement that opens a closed one.
const DATABASES: &str = "
    select datname::text, case when datallowconn then '' else format('alter database %I allow_connections true', datname) end
    from pg_database where datname <> 'template0' and datconnlimit <> -2";
/// With whether a user created it.
const TABLES: &str = "
    select oid::regclass::text, oid >= 16384 and relkind <> 't' from pg_class
    where relkind in ('r', 'm', 't') and relpersistence <> 't' and relispopulated";

/// See the module header.
#[derive(Debug)]
pub struct BranchCheck<'a> {
    tier: &'a UpDirectory,
    run_as: &'a str,
    version: PgVersion,
    /// The Postgres binaries; the installed ones by default.
    pub pg_bin: Option<&'a Path>,
    /// Those of the branch's endpoint, for its settings and its admin role.
    pub options: Options,
    /// Further settings, as `name=value`.
    pub settings: &'a [String],
}

impl<'a> BranchCheck<'a> {
    /// For a branch of this Postgres version.
    pub fn new(tier: &'a UpDirectory, run_as: &'a str, version: PgVersion) -> BranchCheck<'a> {
        BranchCheck {
            tier,
            run_as,
            version,
            pg_bin: None,
            options: Options::default(),
            settings: &[],
        }
    }

    /// Returns the numbers of the users' tables and of their rows.
    ///
    /// # Errors
    /// Postgres does not start, or does not read all tables within `timeout`.
    pub async fn run(&self, tenant: &str, branch: &str, timeout: Duration) -> anyhow::Result<(u64, u64)> {
        let computes = self.tier.path.join("computes");
        let (directory, hba) = (computes.join("main"), computes.join("pg_hba.conf"));
        std::fs::write(&hba, "local all all trust\n")?;
        std::fs::set_permissions(&hba, std::fs::Permissions::from_mode(0o644))?;
        let reserved = Reservation::preferring(0)?;
        let mut settings: Vec<String> = self
            .options
            .settings
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        // The last value of a setting wins.
        settings.extend(PORTABLE.map(str::to_owned));
        settings.extend_from_slice(self.settings);
        settings.extend(CONTAINED.map(str::to_owned));
        settings.push(format!("hba_file={}", hba.display()));
        // A login trigger runs the users' code.
        settings.extend((self.version.major() >= 17).then(|| "event_triggers=off".to_owned()));
        let mut arguments = vec![
            "compute".to_owned(),
            format!(
                "--connect=lakebed://{}/{tenant}/{branch}",
                self.tier.layout.controller()
            ),
            format!("--dir={}", directory.display()),
            format!("--pg-port={}", reserved.port),
            format!("--run-as={}", self.run_as),
        ];
        arguments.extend(self.pg_bin.map(|path| format!("--pg-bin={}", path.display())));
        arguments.extend(settings.iter().map(|setting| format!("--set={setting}")));
        let recipe = Recipe {
            name: "its compute".to_owned(),
            arguments,
            log: self.tier.log(&format!("compute-{tenant}+{branch}")),
            environment: Vec::new(),
        };
        let compute = recipe.start().await?;
        let mut config = Config::new();
        config
            .host_path(&directory)
            .port(reserved.port)
            .user(&self.options.admin_role)
            .options(SESSION);
        let read = tokio::time::timeout(timeout, read_all(&config)).await;
        compute.stop(COMPUTE_END).await;
        read.with_context(|| format!("its tables were not read within {timeout:?}"))?
    }
}

async fn connect(config: &Config, database: &str) -> anyhow::Result<Client> {
    let connected = config.clone().dbname(database).connect(NoTls).await;
    let (client, connection) = connected.with_context(|| format!("cannot log in to database {database}"))?;
    tokio::spawn(connection);
    Ok(client)
}

async fn read_all(config: &Config) -> anyhow::Result<(u64, u64)> {
    let first = match connect(config, "postgres").await {
        Ok(client) => client,
        Err(_) => connect(config, "template1").await?,
    };
    let (mut tables, mut rows) = (0, 0);
    for database in first.query(DATABASES, &[]).await? {
        first.batch_execute(database.try_get(1)?).await?;
        let database: &str = database.try_get(0)?;
        let client = connect(config, database).await?;
        for table in client.query(TABLES, &[]).await? {
            // `regclass` has quoted it.
            let name: &str = table.try_get(0)?;
            let counted = client
                .query_one(&format!("select count(*) from only {name}"), &[])
                .await;
            let counted = counted.with_context(|| format!("cannot read {name} in database {database}"))?;
            if table.try_get(1)? {
                tables += 1;
                rows += counted.try_get::<_, i64>(0)?.unsigned_abs();
            }
        }
    }
    Ok((tables, rows))
}
