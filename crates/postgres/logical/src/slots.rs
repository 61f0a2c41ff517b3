//! What a follower creates on its source: one publication and one slot for each database that has tables.
//!
//! Their name has the epoch of the feed that took the copy. A feed removes only those of its own and earlier epochs, so one that
//! was frozen cannot replace its successor's slot.
//!
//! Nor can it create one after [`release`]. It names its sessions, then has its epoch confirmed, and creates only in those sessions,
//! which `release` ends first.

use anyhow::{Context as _, ensure};
use lakebed_types::Lsn;
use postgres_protocol::escape::{escape_identifier, escape_literal};

use crate::check::without_identity;
use crate::finding::{Finding, Severity, list};
use crate::scope::is_published;
use crate::session::Session;
use crate::source::Source;

pub(crate) fn prefix(id: u64) -> String {
    format!("lakebed_follow_{id:016x}_")
}

pub(crate) fn name(id: u64, epoch: u64, database: usize) -> String {
    format!("{}{epoch}_{database}", prefix(id))
}

/// Publishes the tables that exist now, and returns false if there are none.
///
/// `FOR ALL TABLES` would need a superuser, and would break updates of a later table without a key.
/// `end` is `commit`, or `rollback` for a trial.
pub(crate) async fn publish(session: &Session, name: &str, end: &str) -> anyhow::Result<bool> {
    let tables = session
        .texts(&format!(
            "select 'only ' || c.oid::regclass from pg_class c where {}
                and c.oid::regclass::text not in ('lakebed.follow_state', 'lakebed.follow_slots') order by c.oid",
            is_published()
        ))
        .await?;
    if tables.is_empty() {
        return Ok(false);
    }
    session
        .execute(&format!(
            "begin; create publication {name} for table {}",
            tables.join(",")
        ))
        .await?;
    // The transaction now holds a lock on each table.
    let unsafe_tables = session.texts(&without_identity()).await?;
    session
        .execute(if unsafe_tables.is_empty() { end } else { "rollback" })
        .await?;
    ensure!(
        unsafe_tables.is_empty(),
        "these tables have no replica identity: {}",
        list(unsafe_tables)
    );
    Ok(true)
}

/// Stops publishing the tables that have lost their replica identity, so that their updates work again.
/// A key whose removal was rolled back counts as lost: the publication has probably failed that migration.
pub(crate) async fn withdraw_unsafe_tables(session: &Session, name: &str) -> anyhow::Result<()> {
    let query = format!(
        "select format('alter publication %I drop table only %s', pubname, prrelid::regclass)
        from pg_publication_rel r join pg_publication p on p.oid = prpubid
        where (prrelid in (select relation from ({}) t(relation)) or r.oid in (
                select q.oid from pg_index i join pg_class t on t.oid = indrelid join pg_publication_rel q on q.prrelid = indrelid,
                    cast(pg_snapshot_xmax(pg_current_snapshot())::text as int8) latest, cast((latest - i.xmax::text::int8) & 4294967295 as int8) ago
                where (indisprimary and relreplident = 'd' or indisreplident) and case
                    when i.xmax <> 0 and ago between 1 and least(latest - 3, 2147483647, (latest - q.xmin::text::int8) & 4294967295)
                    then pg_xact_status((latest - ago)::text::xid8) = 'aborted' end))
            and pubname = {}",
        without_identity(),
        escape_literal(name)
    );
    let withdrawn = session.execute_each(&query).await;
    withdrawn.context("cannot stop publishing a table that has lost its replica identity")
}

/// Ends the walsenders of the slots that satisfy a condition.
async fn disconnect(session: &Session, condition: &str) -> anyhow::Result<()> {
    session
        .execute(&format!(
            "select pg_terminate_backend(active_pid, 5000) from pg_replication_slots where {condition}"
        ))
        .await
}

pub(crate) async fn drop_where(session: &Session, condition: &str) -> anyhow::Result<()> {
    disconnect(session, condition).await?;
    session
        .execute(&format!(
            "select pg_drop_replication_slot(slot_name) from pg_replication_slots where {condition}"
        ))
        .await
}

/// Drops a follower's slots and publications up to an epoch. Idempotent.
///
/// # Errors
/// The source is unavailable or refuses.
pub async fn release(source: &Source, id: u64, epoch: u64) -> anyhow::Result<()> {
    let is_own = |column| {
        format!(
            "substring({column} from '^{}([0-9]+)_[0-9]+$')::numeric <= {epoch}",
            prefix(id)
        )
    };
    let server = source.open_any().await?;
    let creators = format!("from pg_stat_activity where {}", is_own("application_name"));
    server
        .execute(&format!("select pg_terminate_backend(pid, 5000) {creators}"))
        .await?;
    ensure!(
        server.is_true(&format!("select count(*) = 0 {creators}")).await?,
        "a session of an earlier copy has not ended yet"
    );
    drop_where(&server, &is_own("slot_name"))
        .await
        .context("cannot drop the slots on the source")?;
    let publications = format!(
        "select format('drop publication if exists %I', pubname) from pg_publication where {}",
        is_own("pubname")
    );
    let databases = format!(
        "select datname from pg_database where {} and has_database_privilege(oid, 'connect')",
        source.filter()
    );
    for database in server.texts(&databases).await? {
        let dropped = source.open(&database).await?.execute_each(&publications).await;
        dropped
            .with_context(|| format!("cannot drop the publication in database {database} of the source"))?;
    }
    Ok(())
}

/// Reports the slots of a stopped follower that hold unconfirmed changes after `lsn`.
///
/// # Errors
/// The source is unavailable or refuses.
pub async fn changes_after(source: &Source, id: u64, lsn: Lsn) -> anyhow::Result<Vec<Finding>> {
    let (server, is_own) = (
        source.open_any().await?,
        format!("starts_with(slot_name, '{}')", prefix(id)),
    );
    disconnect(&server, &is_own).await?;
    let mut findings = Vec::new();
    for [slot, database] in server
        .rows(&format!(
            "select slot_name, database from pg_replication_slots where {is_own}"
        ))
        .await?
    {
        let query = format!(
            "select coalesce(max(lsn) > '{lsn}' or count(*) >= 1000, false)
            from pg_logical_slot_peek_binary_changes({0}, null, 1000, 'proto_version', '1', 'publication_names', {1})",
            escape_literal(&slot), escape_literal(&escape_identifier(source.scope.publication(&slot)))
        );
        if source.open(&database).await?.is_true(&query).await? {
            let message = format!(
                "database {database} of the source has commits after {lsn} that the branch may lack; slot {slot} keeps them"
            );
            findings.push(Severity::Warning.finding(
                "late_writes",
                message,
                "stop the source's clients and compare the data; `lakebed follow delete` drops the slot",
            ));
        }
    }
    Ok(findings)
}
