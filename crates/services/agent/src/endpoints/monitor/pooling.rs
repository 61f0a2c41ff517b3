//! What the pools need to know of a compute.

use std::collections::BTreeMap;

use anyhow::Context;
use tokio_postgres::types::Type;

use super::{Monitor, TIMEOUT};
use crate::endpoints::pool::{Blocked, Key};

const UNRESERVED: &str = "
    select current_setting('max_connections')::int8 - current_setting('superuser_reserved_connections')::int8
           - coalesce(current_setting('reserved_connections', true), '0')::int8
    where current_setting('lakebed.pool', true) <> ''";
const CONNECTIONS: &str = "select count(*) from pg_stat_get_activity(null) where backend_type = 'client backend' and pid <> pg_backend_pid()";
/// Finds the holders of locks that have been awaited for 2 seconds, and all backends that wait behind them. A holder that is
/// working needs no other backend, so it counts only if it waits for a client or another server, sleeps, or is a prepared
/// transaction (0). Gateways report a holder outside a transaction as pinned.
const BLOCKED: &str = "
    with recursive backend as materialized (
        select pid, usename, datname, state, wait_event_type as wait,
               case when wait_event_type = 'Lock' then pg_blocking_pids(pid) end as blockers
        from pg_stat_activity
    ), blocked (pid) as (
        select blocker from backend, unnest(blockers) as blocker
        where pid in (select pid from pg_locks where waitstart < clock_timestamp() - interval '2 s')
            and (blocker = 0 or blocker in (select pid from backend where wait in ('Client', 'Extension', 'Timeout')))
        union select backend.pid from blocked join backend on blocked.pid = any(blockers)
    )
    select convert_to(usename, getdatabaseencoding()), convert_to(datname, getdatabaseencoding()),
           count(blockers), count(*) filter (where blockers is null and state <> 'idle')
    from blocked join backend using (pid) where usename is not null and datname is not null group by 1, 2";
/// Covers the rows that a login reads. Memberships and privileges decide on `pg_hba.conf` and on startup settings.
const LOGIN_VERSION: &str = "
    select current_setting('lakebed.terminations', true)::int8, (
        select concat_ws(' ', r.xmin, r.oid, d.xmin, d.oid, d.datconnlimit, has_database_privilege(r.oid, d.oid, 'connect'),
            pg_conf_load_time(), pg_is_in_recovery(), array(select xmin from pg_parameter_acl),
            array(select xmin from pg_db_role_setting where setrole in (0, r.oid) and setdatabase in (0, d.oid)),
            (with recursive reached (role, version) as (
                select r.oid, r.xmin union select roleid, m.xmin from reached join pg_auth_members m on member = role
            ) select sum(hashtextextended(concat(role, ' ', version), 0)) from reached))
        from pg_authid r, pg_database d where rolname = $1::name and datname = $2::name),
    coalesce(current_setting('lakebed.hba_sees_clients', true), '') in ('', 'off')";

impl Monitor {
    /// The connections that any role may use. `None` if the compute's shim cannot pin pooled backends.
    pub async fn pool_capacity(&self, role: &str) -> anyhow::Result<Option<u64>> {
        self.number(role, UNRESERVED).await
    }

    pub async fn connections(&self, role: &str) -> anyhow::Result<u64> {
        self.number(role, CONNECTIONS).await?.context("no count")
    }

    /// By role and database. Postgres cannot tell pooled backends from direct ones, so both count.
    pub async fn blocked(&self, role: &str) -> anyhow::Result<BTreeMap<Key, Blocked>> {
        let mut found = BTreeMap::new();
        for row in self.frequent(role, BLOCKED, &[], &[]).await? {
            let name = |column| row.try_get::<_, Vec<u8>>(column).map(Into::into);
            let count = |column| row.try_get(column).map(i64::unsigned_abs);
            let blocked = Blocked {
                waiters: count(2)?,
                holders: count(3)?,
            };
            found.insert([name(0)?, name(1)?], blocked);
        }
        Ok(found)
    }

    pub(super) async fn number(&self, role: &str, query: &str) -> anyhow::Result<Option<u64>> {
        self.request(role, TIMEOUT, async |client| {
            let rows = client.query_typed(query, &[]).await?;
            rows.first()
                .map(|row| Ok(row.try_get::<_, i64>(0)?.try_into()?))
                .transpose()
        })
        .await
    }

    /// `version`, `terminations` and `ignores_origin` of a `LoginCheck`.
    pub async fn login_version(
        &self,
        role: &str,
        of: &str,
        database: &str,
    ) -> anyhow::Result<(String, Option<u64>, bool)> {
        let rows = self
            .frequent(role, LOGIN_VERSION, &[Type::TEXT, Type::TEXT], &[&of, &database])
            .await?;
        let row = rows.first().context("no row")?;
        let terminations = row.try_get::<_, Option<i64>>(0)?.map(i64::unsigned_abs);
        Ok((
            row.try_get::<_, Option<String>>(1)?.unwrap_or_default(),
            terminations,
            row.try_get(2)?,
        ))
    }
}
