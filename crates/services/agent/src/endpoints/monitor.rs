//! The agent's own session in a compute.
//!
//! It lasts only moments, because a permanent one would block `DROP DATABASE` and `CREATE DATABASE ... TEMPLATE`.

mod pooling;
mod statistics;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use lakebed_control_client::endpoint::{FIRST_XID, is_written_since};
use lakebed_proto::v1;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, NoTls, Row, Statement};

use super::idle::{Backend, Observation};
use super::workers::Workers;
use crate::computes::Access;

/// Limit on logging in and one request.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Limit on a password change, whose commit may wait for storage.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// A session serves the requests of this long, so that a burst of logins needs only one.
const LIFETIME: Duration = Duration::from_secs(1);
/// The most roles that are read at once.
const MAX_ROLES: i64 = 10_000;
/// Role and database settings must not change what the agent's queries do.
const OPTIONS: &str = "-c search_path=pg_catalog -c statement_timeout=30s -c default_transaction_read_only=off \
                       -c default_transaction_isolation=read\\ committed -c log_statement=none";

/// Without the agent's own sessions and the walsenders of exports, which drain while Postgres stops.
const BACKENDS: &str = "
    select pid, coalesce(backend_type, ''), coalesce(state, ''), coalesce(usename::text, ''),
           coalesce(extract(epoch from clock_timestamp() - coalesce(state_change, backend_start)), 0)::float8,
           pid in (select pid from pg_locks where locktype = 'advisory' and pid is not null)
    from pg_stat_activity
    where pid <> pg_backend_pid() and (client_port = -1 and (application_name = 'lakebed'
        or application_name = 'lakebed-lake' and backend_type = 'walsender')) is not true";
const TOTALS: &str = "
    select (select coalesce(sum(sessions), 0) from pg_stat_database)::int8,
           not pg_is_in_recovery() and current_setting('max_logical_replication_workers')::int > 0
               and exists (select from pg_subscription where subenabled),
           coalesce(current_setting('cron.launch_active_jobs', true), 'on') <> 'off',
           coalesce(current_setting('lakebed.workers', true), ''),
           coalesce(current_setting('lakebed.suspendable_workers', true), ''),
           coalesce(current_setting('lakebed.pins', true), '')";
const ROLES: &str = "
    select rolname::text, rolpassword, nullif(rolvaliduntil, 'infinity')
    from pg_authid
    where rolcanlogin and rolpassword is not null and coalesce(rolvaliduntil > now(), true) and ($1 = '' or rolname = $1::name)
    limit $2";

/// A role's setting with the ID of the endpoint through which it was given a password.
const ISSUER: &str = "lakebed.password_issuer";
/// A role's setting with the timeline on which it was last given a password through an endpoint.
pub(super) const ISSUED_ON: &str = "lakebed.password_issued_on";
const PASSWORDS: &str = "
    select rolname::text, rolpassword, oid in (select setrole from pg_db_role_setting where $1 = any(setconfig))
    from pg_authid limit $2";
const MARKED: &str = "
    select rolname::text from pg_authid where oid in (select setrole from pg_db_role_setting where $1 = any(setconfig))";
/// The most roles, with or without a password, that a reset compares.
const MAX_COMPARED: i64 = 100_000;

const STATISTICS: &str = "
    select (select coalesce(sum(blks_hit + blks_read), 0) from pg_stat_database)::int8,
           (case when pg_is_in_recovery() then 0 else pg_current_wal_insert_lsn() - '0/0' end)::int8";
const DATABASES: &str =
    "select oid, datname::text from pg_database where datallowconn and datconnlimit <> -2 and oid = any($1)";
const RELATIONS: &str = "
    select file.tablespace, file.node, c.oid::regclass::text,
           case c.relkind when 'i' then 'index' when 'S' then 'sequence' when 't' then 'TOAST table'
                          when 'm' then 'materialized view' else 'table' end
    from unnest($1, $2) as file(tablespace, node)
    join pg_class c on c.oid = pg_filenode_relation(file.tablespace, file.node)";

const SLOTS: &str = "
    select slot_name::text, coalesce(greatest(pg_current_wal_lsn() - restart_lsn, 0), 0)::int8
    from pg_replication_slots where not temporary";
const END_WALSENDER: &str =
    "select pg_terminate_backend(active_pid, 1000) from pg_replication_slots where slot_name = $1::name";
const DROP_SLOT: &str =
    "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1::name";

/// The stored passwords of roles that may log in, with their expiry.
pub(super) type Roles = BTreeMap<String, (String, Option<SystemTime>)>;

/// `rolpassword` by role.
pub(super) type Verifiers = BTreeMap<String, Option<String>>;

/// The passwords of all roles.
#[derive(Default)]
pub(super) struct Passwords {
    /// Of the roles that were given one through the endpoint.
    pub issued: Verifiers,
    pub others: Verifiers,
}

impl Passwords {
    /// None if the role does not exist.
    pub fn of(&self, role: &str) -> Option<&Option<String>> {
        self.issued.get(role).or_else(|| self.others.get(role))
    }
}

struct Session {
    client: Client,
    prepared: tokio::sync::Mutex<BTreeMap<&'static str, Statement>>,
}

pub(super) struct Monitor {
    access: Access,
    options: String,
    session: Arc<tokio::sync::Mutex<Option<Arc<Session>>>>,
    logins: AtomicI64,
}

impl Monitor {
    pub fn new(access: Access) -> Monitor {
        Monitor {
            access,
            options: OPTIONS.to_owned(),
            session: Arc::default(),
            logins: AtomicI64::new(0),
        }
    }

    /// Its sessions start with these further settings.
    pub fn with_settings(mut self, settings: &[(&String, &String)]) -> Monitor {
        for (name, value) in settings {
            // Postgres splits the options at any space that is not escaped.
            let value: String = value.chars().flat_map(|c| ['\\', c]).collect();
            self.options += &format!(" -c {name}={value}");
        }
        self
    }

    async fn session(&self, role: &str) -> anyhow::Result<Arc<Session>> {
        let mut session = self.session.lock().await;
        if let Some(open) = session.as_ref().filter(|open| !open.client.is_closed()) {
            return Ok(open.clone());
        }
        let client = match self.log_in(role, "postgres").await {
            Err(error) if code(&error) == Some(&SqlState::INVALID_CATALOG_NAME) => {
                self.log_in(role, "template1").await
            }
            result => result,
        };
        let client = client.with_context(|| format!("the agent cannot log in as {role}"))?;
        self.logins.fetch_add(1, Ordering::Relaxed);
        let prepared = Default::default();
        let (open, shared) = (
            session.insert(Arc::new(Session { client, prepared })).clone(),
            self.session.clone(),
        );
        tokio::spawn(async move {
            tokio::time::sleep(LIFETIME).await;
            shared.lock().await.take();
        });
        Ok(open)
    }

    /// A further session, which does not count as activity.
    pub async fn open(&self, role: &str, database: String) -> anyhow::Result<Client> {
        let session = self.log_in(role, &database).await?;
        self.logins.fetch_add(1, Ordering::Relaxed);
        Ok(session)
    }

    async fn log_in(&self, role: &str, database: &str) -> anyhow::Result<Client> {
        let mut config = Config::new();
        config
            .user(role)
            .dbname(database)
            .application_name("lakebed")
            .options(&self.options);
        let refusal = match start(&config, self.access.connect_locally().await?).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };
        // `peer` authentication looks at the user who connected.
        if self.access.owner.is_some() {
            return start(&config, self.access.connect_as_owner().await?).await;
        }
        Err(refusal)
    }

    pub async fn request<T>(
        &self,
        role: &str,
        timeout: Duration,
        request: impl AsyncFnOnce(&Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        within(timeout, async {
            request(&self.session(role).await?.client).await
        })
        .await
    }

    /// For a query that runs at each login, and takes longer to plan than to execute.
    async fn frequent(
        &self,
        role: &str,
        query: &'static str,
        types: &[Type],
        values: &[&(dyn ToSql + Sync)],
    ) -> anyhow::Result<Vec<Row>> {
        within(TIMEOUT, async {
            let session = self.session(role).await?;
            let mut prepared = session.prepared.lock().await;
            if !prepared.contains_key(query) {
                prepared.insert(query, session.client.prepare_typed(query, types).await?);
            }
            let statement = prepared[query].clone();
            drop(prepared);
            Ok(session.client.query(&statement, values).await?)
        })
        .await
    }

    pub async fn observe(&self, role: &str) -> anyhow::Result<Observation> {
        self.request(role, TIMEOUT, async |client| {
            let (backends, totals) =
                tokio::try_join!(client.query_typed(BACKENDS, &[]), client.query_typed(TOTALS, &[]))?;
            let totals = totals.first().context("no statistics")?;
            let backend = |row: &Row| {
                anyhow::Ok(Backend {
                    pid: row.try_get::<_, i32>(0)?.try_into()?,
                    kind: row.try_get(1)?,
                    state: row.try_get(2)?,
                    role: row.try_get(3)?,
                    quiet: Duration::try_from_secs_f64(row.try_get(4)?).unwrap_or_default(),
                    has_advisory_lock: row.try_get(5)?,
                })
            };
            Ok(Observation {
                backends: backends.iter().map(backend).collect::<Result<_, _>>()?,
                sessions: totals.try_get::<_, i64>(0)? - self.logins.load(Ordering::Relaxed),
                subscribes: totals.try_get(1)?,
                schedules: totals.try_get(2)?,
                pins: totals.try_get(5)?,
                workers: Workers {
                    report: totals.try_get(3)?,
                    suspendable: totals.try_get(4)?,
                },
            })
        })
        .await
    }

    /// The password of one role, or of all if `wanted` is empty.
    pub async fn roles(&self, role: &str, wanted: &str) -> anyhow::Result<Roles> {
        let rows = self
            .frequent(
                role,
                ROLES,
                &[Type::TEXT, Type::INT8],
                &[&wanted, &(MAX_ROLES + 1)],
            )
            .await?;
        ensure!(
            rows.len() as i64 <= MAX_ROLES,
            "more than {MAX_ROLES} roles have passwords"
        );
        rows.iter()
            .map(|row| Ok((row.try_get(0)?, (row.try_get(1)?, row.try_get(2)?))))
            .collect()
    }

    pub async fn major_version(&self, role: &str) -> anyhow::Result<u32> {
        self.request(role, WRITE_TIMEOUT, async |client| {
            let query = "select current_setting('server_version_num')::int / 10000";
            let rows = client.query_typed(query, &[]).await?;
            Ok(rows
                .first()
                .context("no version")?
                .try_get::<_, i32>(0)?
                .try_into()?)
        })
        .await
    }

    pub async fn checkpoint(&self, role: &str) -> anyhow::Result<()> {
        self.request(role, WRITE_TIMEOUT, async |client| {
            // The password lookups of logins must not queue behind it.
            self.session.lock().await.take();
            Ok(client.batch_execute("checkpoint").await?)
        })
        .await
    }

    /// The size of all databases.
    pub async fn size(&self, role: &str) -> anyhow::Result<u64> {
        self.request(role, TIMEOUT, async |client| {
            // The password lookups of logins must not queue behind it.
            self.session.lock().await.take();
            let query = "select sum(pg_database_size(oid))::int8 from pg_database";
            let rows = client.query_typed(query, &[]).await?;
            Ok(rows
                .first()
                .context("no size")?
                .try_get::<_, i64>(0)?
                .try_into()?)
        })
        .await
    }

    /// Whether `shared_buffers` comes from the sidecar's own file, and thus from the endpoint's size.
    pub async fn has_derived_buffers(&self, role: &str) -> anyhow::Result<bool> {
        let query = "select 1::int8 from pg_settings where name = 'shared_buffers' and sourcefile like '%/lakebed.conf'";
        Ok(self.number(role, query).await?.is_some())
    }

    /// Whether a reloaded setting waits for a restart.
    pub async fn has_pending_restart(&self, role: &str) -> anyhow::Result<bool> {
        let query = "select 1::int8 from pg_settings where pending_restart";
        Ok(self.number(role, query).await?.is_some())
    }

    /// The size of Postgres's shared memory, whether or not it has been touched.
    pub async fn shared_bytes(&self, role: &str) -> anyhow::Result<u64> {
        let query = "select setting::int8 << 20 from pg_settings where name = 'shared_memory_size'";
        self.number(role, query).await?.context("no shared_memory_size")
    }

    /// The number of block accesses so far, and the WAL insert LSN, which is 0 on a replica.
    pub async fn statistics(&self, role: &str) -> anyhow::Result<(u64, u64)> {
        self.request(role, TIMEOUT, async |client| {
            let rows = client.query_typed(STATISTICS, &[]).await?;
            let row = rows.first().context("no statistics")?;
            let column = |index: usize| anyhow::Ok(u64::try_from(row.try_get::<_, i64>(index)?)?);
            Ok((column(0)?, column(1)?))
        })
        .await
    }

    /// The names of those of the relations that exist. Each database has its own catalog, and so needs its own session.
    pub async fn names(
        &self,
        role: &str,
        relations: &[v1::Relation],
    ) -> anyhow::Result<Vec<v1::RelationName>> {
        self.request(role, TIMEOUT, async |client| {
            let wanted: Vec<u32> = relations.iter().map(|relation| relation.database).collect();
            let databases = client
                .query_typed(DATABASES, &[(&wanted, Type::OID_ARRAY)])
                .await?;
            let mut names = names_in(client, (0, String::new()), relations).await?;
            for database in databases {
                let (oid, name): (u32, String) = (database.try_get(0)?, database.try_get(1)?);
                let session = self.open(role, name.clone()).await?;
                names.extend(names_in(&session, (oid, name), relations).await?);
            }
            Ok(names)
        })
        .await
    }

    /// The permanent replication slots, with the bytes of WAL that each retains.
    pub async fn slots(&self, role: &str) -> anyhow::Result<Vec<(String, u64)>> {
        self.request(role, TIMEOUT, async |client| {
            let rows = client.query_typed(SLOTS, &[]).await?;
            rows.iter()
                .map(|row| Ok((row.try_get(0)?, row.try_get::<_, i64>(1)?.try_into()?)))
                .collect()
        })
        .await
    }

    /// Drops a slot, even one that is in use.
    pub async fn drop_slot(&self, role: &str, slot: &str) -> anyhow::Result<()> {
        self.request(role, WRITE_TIMEOUT, async |client| {
            for statement in [END_WALSENDER, DROP_SLOT] {
                client.query_typed(statement, &[(&slot, Type::TEXT)]).await?;
            }
            Ok(())
        })
        .await
    }

    pub async fn set_password(
        &self,
        role: &str,
        endpoint: u64,
        timeline: &str,
        of: &str,
        verifier: &str,
    ) -> anyhow::Result<()> {
        let verifiers = Verifiers::from([(of.to_owned(), Some(verifier.to_owned()))]);
        self.request(role, WRITE_TIMEOUT, async |client| {
            issue(client, endpoint, timeline, &verifiers).await
        })
        .await
    }

    pub async fn passwords(&self, role: &str, endpoint: u64) -> anyhow::Result<Passwords> {
        let mark = format!("{ISSUER}={endpoint}");
        self.request(role, WRITE_TIMEOUT, async |client| {
            let rows = client
                .query_typed(
                    PASSWORDS,
                    &[(&mark, Type::TEXT), (&(MAX_COMPARED + 1), Type::INT8)],
                )
                .await?;
            ensure!(
                rows.len() as i64 <= MAX_COMPARED,
                "there are more than {MAX_COMPARED} roles"
            );
            let mut all = Passwords::default();
            for row in rows {
                let group = if row.try_get(2)? {
                    &mut all.issued
                } else {
                    &mut all.others
                };
                group.insert(row.try_get(0)?, row.try_get(1)?);
            }
            Ok(all)
        })
        .await
    }

    /// Skips the roles that have changed on this timeline, so that a late or repeated copy undoes no change. Returns those
    /// that were altered by SQL, which a client can do on the compute's own port or under an agent of an earlier release.
    pub async fn carry_passwords(
        self,
        role: &str,
        endpoint: u64,
        timeline: &str,
        verifiers: &Verifiers,
    ) -> anyhow::Result<Vec<String>> {
        let mark = format!("{ISSUED_ON}={timeline}");
        self.request(role, WRITE_TIMEOUT, async |client| {
            // No role can change between the check and the copy. After a failure, the end of the session releases the lock.
            client
                .batch_execute("begin; lock pg_authid in share row exclusive mode")
                .await?;
            let mut due = verifiers.clone();
            for row in client.query_typed(MARKED, &[(&mark, Type::TEXT)]).await? {
                due.remove(row.try_get::<_, &str>(0)?);
            }
            let mut altered = Vec::new();
            if !due.is_empty() {
                altered = altered_roles(client).await?;
                altered.retain(|role| due.remove(role).is_some());
            }
            issue(client, endpoint, timeline, &due).await?;
            client.batch_execute("commit").await?;
            Ok(altered)
        })
        .await
    }
}

/// Postgres may only be overloaded, so this is no reason to refuse a client.
#[derive(Debug, thiserror::Error)]
#[error("Postgres did not answer the agent within {0:?}")]
pub(super) struct TimedOut(Duration);

async fn within<T>(timeout: Duration, answer: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(timeout, answer)
        .await
        .map_err(|_| TimedOut(timeout))?
}

/// The roles that were created or altered on the compute's own timeline; all, if its branch point has expired.
async fn altered_roles(client: &Client) -> anyhow::Result<Vec<String>> {
    let rows = client
        .query_typed("select current_setting($1, true)", &[(&FIRST_XID, Type::TEXT)])
        .await?;
    let first = rows
        .first()
        .and_then(|row| row.try_get::<_, &str>(0).ok()?.parse().ok());
    let query = format!(
        "select rolname::text from pg_authid where {} order by 1",
        first.map_or("true".to_owned(), is_written_since)
    );
    let rows = client.query_typed(&query, &[]).await?;
    rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
}

/// Sets passwords, [`ISSUER`] and [`ISSUED_ON`] in one transaction.
async fn issue(client: &Client, endpoint: u64, timeline: &str, verifiers: &Verifiers) -> anyhow::Result<()> {
    // No session or dump sees a setting for template0.
    let template = client
        .query_typed("select from pg_database where datname = 'template0'", &[])
        .await?;
    let scope = if template.is_empty() {
        ""
    } else {
        "in database template0"
    };
    let timeline = escape_literal(timeline);
    let mut statements = String::new();
    for (role, verifier) in verifiers {
        let role = escape_identifier(role);
        let password = verifier.as_deref().map_or("null".to_owned(), escape_literal);
        statements += &format!("alter role {role} password {password};");
        statements += &format!("alter role {role} {scope} set {ISSUED_ON} = {timeline};");
        statements += &format!("alter role {role} {scope} set {ISSUER} = '{endpoint}';");
    }
    // The source of a copy is deleted next, so the commit must be durable.
    statements += "set local synchronous_commit = local";
    Ok(client.batch_execute(&statements).await?)
}

/// Database 0 stands for the shared catalogs.
async fn names_in(
    client: &Client,
    (database, database_name): (u32, String),
    relations: &[v1::Relation],
) -> anyhow::Result<Vec<v1::RelationName>> {
    let (tablespaces, nodes): (Vec<u32>, Vec<u32>) = relations
        .iter()
        .filter(|relation| relation.database == database)
        .map(|relation| (relation.tablespace, relation.relfilenode))
        .unzip();
    let rows = client
        .query_typed(
            RELATIONS,
            &[(&tablespaces, Type::OID_ARRAY), (&nodes, Type::OID_ARRAY)],
        )
        .await?;
    let name = |row: &Row| {
        anyhow::Ok(v1::RelationName {
            relation: Some(v1::Relation {
                tablespace: row.try_get(0)?,
                database,
                relfilenode: row.try_get(1)?,
                fork: 0,
            }),
            database: database_name.clone(),
            name: row.try_get(2)?,
            kind: row.try_get(3)?,
        })
    };
    rows.iter().map(name).collect()
}

fn code(error: &anyhow::Error) -> Option<&SqlState> {
    error.downcast_ref::<tokio_postgres::Error>()?.code()
}

/// The connection ends when the client is dropped.
pub(super) async fn start(
    config: &Config,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> anyhow::Result<Client> {
    let (client, connection) = config.connect_raw(stream, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}
