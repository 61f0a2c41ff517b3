//! Materialized views. Their rows do not replicate, so the follower recomputes one after the source has.
//! That can give other rows, so a copy and a promotion take the source's.

use anyhow::Context as _;
use futures::SinkExt as _;
use postgres_protocol::escape::escape_literal;

use crate::configuration::CHANGE_RESULTS;
use crate::destination::{self, Destination};
use crate::session::{Session, plain};

/// Each view after those that it reads, with a value that a refresh changes. It is empty for a view without data.
/// A concurrent refresh keeps the file, and shows only in the statistics.
pub(crate) async fn versions(source: &Session) -> anyhow::Result<Vec<[String; 2]>> {
    let query = "with recursive reads(view, relation) as (
            select oid, oid from pg_class where relkind = 'm'
            union select view, refobjid from reads join pg_rewrite r on ev_class = relation
                join pg_depend on (classid, objid, refclassid) = (r.tableoid, r.oid, 1259))
        select view::regclass, case when relispopulated then (relfilenode, pg_stat_get_tuples_inserted(view), pg_stat_get_tuples_deleted(view)) end
        from reads join pg_class c on c.oid = view group by view, relispopulated, relfilenode order by count(*), view";
    source.rows(query).await
}

/// With the settings that its owner would have. Does nothing for a view that was omitted.
pub(crate) async fn refresh(
    destination: &Destination,
    database: &str,
    [name, version]: &[String; 2],
) -> anyhow::Result<()> {
    let data = if version.is_empty() { "no data" } else { "data" };
    let query = format!(
        "select concat((select string_agg(format('select pg_catalog.set_config(%L, %L, true);', option_name, option_value), '' order by setrole, setdatabase)
                from pg_db_role_setting, pg_options_to_table(setconfig)
                where setrole in (0, relowner) and setdatabase in (0, (select oid from pg_database where datname = current_database()))
                    and (option_name ~ '[.]' or lower(option_name) = any(string_to_array('{CHANGE_RESULTS}', ' ')))),
            'refresh materialized view ', oid::regclass, ' with {data}')
        from pg_class where oid = to_regclass({})",
        escape_literal(name)
    );
    let statements = destination.open(database).await?.texts(&query).await?.concat();
    let refreshed = destination
        .open_with(database, &destination::options())
        .await?
        .execute(&statements)
        .await;
    refreshed.with_context(|| format!("cannot refresh the materialized view {name}"))
}

/// Gives a view the source's rows unless it has them. Returns false if it has no data, was omitted, or the role may not read it.
/// After an error, `writer` is unusable.
pub(crate) async fn copy(
    reader: &Session,
    writer: &Session,
    [name, version]: &[String; 2],
) -> anyhow::Result<bool> {
    let literal = escape_literal(name);
    let is_readable = format!(
        "select exists (select from pg_class where relkind = 'm' and oid::regclass::text = {literal}
            and has_table_privilege(oid, 'select') and has_schema_privilege(relnamespace, 'usage'))"
    );
    for session in [reader, writer] {
        if version.is_empty() || !session.is_true(&is_readable).await? {
            return Ok(false);
        }
        session
            .execute("set intervalstyle = postgres; set extra_float_digits = 3; set statement_timeout = 0")
            .await?;
    }
    let (digest, view) = (
        format!("select count(*), sum(hashtextextended(row(v.*)::text collate \"C\", 0)) from {name} v"),
        format!("oid = {literal}::regclass"),
    );
    if writer
        .is_true(&format!("select relispopulated from pg_class where {view}"))
        .await?
    {
        let (theirs, ours) = tokio::try_join!(reader.row::<2>(&digest), writer.row::<2>(&digest))?;
        if theirs == ours {
            return Ok(true);
        }
    }
    // Postgres copies only into tables. No other transaction sees the view as one.
    writer
        .execute(&format!(
            "begin; refresh materialized view {name} with no data;
        update pg_class set relkind = 'r', relhasrules = false, relispopulated = true where {view}"
        ))
        .await?;
    let rows = async {
        let mut from = std::pin::pin!(
            reader
                .client
                .copy_out(&format!("copy (table {name}) to stdout"))
                .await?
        );
        let mut to = std::pin::pin!(writer.client.copy_in(&format!("copy {name} from stdin")).await?);
        to.send_all(&mut from).await?;
        to.finish().await
    };
    rows.await
        .map_err(plain)
        .with_context(|| format!("cannot copy the materialized view {name}"))?;
    writer
        .execute(&format!(
            "update pg_class set relkind = 'm', relhasrules = true where {view}; commit"
        ))
        .await?;
    Ok(true)
}
