//! The usual ways to keep an application from writing during a cut-over: `NOLOGIN`, `REVOKE CONNECT`, a connection limit of 0
//! and a read-only default. None of them is meant for the new primary.

use std::collections::BTreeSet;

use crate::finding::{Finding, Severity, list, statements};
use crate::session::{Session, array};

const RESET: &str = " RESET default_transaction_read_only;";

fn read_only_defaults() -> String {
    format!(
        "select case when setrole = 0 and setdatabase <> 0 then format('ALTER DATABASE %I', datname)
            else concat('ALTER ROLE ', coalesce(nullif(setrole, 0)::regrole::text, 'ALL'), ' IN DATABASE ' || quote_ident(datname)) end || '{RESET}'
        from pg_db_role_setting left join pg_database d on d.oid = setdatabase, unnest(setconfig) pair
        where pair ~* '^default_transaction_read_only=(on|t|y|1)'"
    )
}

/// The statement that grants each right that is in force, and the one that ends each read-only default. `filter` selects databases.
pub(crate) async fn access(session: &Session, filter: &str) -> anyhow::Result<Vec<String>> {
    let query = format!(
        "select format('ALTER ROLE %I LOGIN;', rolname) from pg_roles where rolcanlogin
        union select format('ALTER ROLE %I CONNECTION LIMIT %s;', rolname, rolconnlimit) from pg_roles where rolconnlimit <> 0
        union select format('ALTER DATABASE %I ALLOW_CONNECTIONS true CONNECTION LIMIT %s;', datname, datconnlimit)
            from pg_database where {filter} and datallowconn and datconnlimit not in (0, -2)
        union select format('GRANT %s ON DATABASE %I TO %s;', privilege_type, datname, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
            from pg_database, aclexplode(coalesce(datacl, acldefault('d', datdba))) where {filter} and pg_get_userbyid(grantee) <> session_user
        union {}",
        read_only_defaults()
    );
    session.texts(&query).await
}

/// The statements that undo the lockouts between two results of [`access`].
pub(crate) fn undo(before: &[String], now: &[String]) -> Vec<String> {
    let (before, now) = (BTreeSet::from_iter(before), BTreeSet::from_iter(now));
    let changed = before.symmetric_difference(&now);
    changed
        .filter(|it| it.ends_with(RESET) == now.contains(*it))
        .map(|it| (*it).clone())
        .collect()
}

/// If two sets of [`Kind::Access`](crate::state::Kind::Access) differ only in new lockouts, turns `changed` into a warning.
pub(crate) fn alone(
    before: &[[String; 2]],
    now: &[[String; 2]],
    changed: &mut BTreeSet<String>,
) -> Option<Finding> {
    let [old, new] =
        [before, now].map(|rows| Vec::from_iter(rows.iter().map(|[statement, _]| statement.clone())));
    (before.first()?[1] == now.first()?[1] && undo(&new, &old).is_empty()).then_some(())?;
    let names = list(std::mem::take(changed));
    let message =
        format!("the source has restricted logins or writes since the copy, and the branch has not: {names}");
    let fix = "if that is meant to last, repeat it after a promotion, or refresh the follower";
    (!names.is_empty() && !undo(&old, &new).is_empty())
        .then(|| Severity::Warning.finding("lockout", message, fix))
}

/// Warns if the follower would share the application's lockout from these databases.
pub(crate) async fn of_follower(server: &Session, databases: &[String]) -> anyhow::Result<Option<Finding>> {
    let query = format!(
        "select format('GRANT CONNECT ON DATABASE %I TO %I;', datname, session_user) from pg_database
        where datname = any({}) and not current_setting('is_superuser')::bool and not exists (
            select from aclexplode(coalesce(datacl, acldefault('d', datdba))) where (pg_get_userbyid(grantee), privilege_type) = (session_user, 'CONNECT'))",
        array(databases)
    );
    let fix = statements(server.texts(&query).await?);
    let message =
        "stopping writes with REVOKE CONNECT would lock the follower out too, and the promotion would wait";
    Ok((!fix.is_empty()).then(|| Severity::Warning.finding("lockout", message, fix)))
}

/// What looks like a lockout, and may as well be intended. It needs a superuser.
pub(crate) async fn suspects(session: &Session) -> anyhow::Result<Option<Finding>> {
    let query = format!(
        "select format('ALTER ROLE %I LOGIN CONNECTION LIMIT -1;', rolname) from pg_authid
            where rolpassword is not null and (not rolcanlogin or rolconnlimit = 0)
        union select format('ALTER DATABASE %I ALLOW_CONNECTIONS true CONNECTION LIMIT -1;', datname) from pg_database
            where not datistemplate and (datconnlimit = 0 or not datallowconn)
        union select format('GRANT CONNECT ON DATABASE %I TO <role>;', datname) from pg_database d, pg_authid r
            where not datistemplate and rolcanlogin and not rolsuper and not rolreplication
            group by datname having not bool_or(has_database_privilege(r.oid, d.oid, 'connect'))
        union {} order by 1",
        read_only_defaults()
    );
    let fix = statements(session.texts(&query).await?);
    let message = "roles or databases are locked or read-only; if that was only to stop writes, run this on the promoted branch";
    Ok((!fix.is_empty()).then(|| Severity::Warning.finding("lockout", message, fix)))
}
