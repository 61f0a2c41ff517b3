//! Empty tables for those that an existing publication has and the copy omits. Postgres needs them even to skip their changes.

use postgres_protocol::escape::escape_literal;

use crate::session::{Session, array};

/// The statement that recreates each object, and the one that drops it. Schemas come first.
pub(crate) async fn find(
    reader: &Session,
    writer: &Session,
    publication: &str,
) -> anyhow::Result<Vec<[String; 2]>> {
    let tables = array(
        writer
            .texts("select oid::regclass from pg_class where relkind = 'r'")
            .await?,
    );
    let schemas = array(writer.texts("select nspname from pg_namespace").await?);
    let query = format!(
        "with missing as (select *, format('%I.%I', schemaname, tablename) as name from pg_publication_tables
            where pubname = {} and format('%I.%I', schemaname, tablename) <> all({tables}))
        select format('create schema if not exists %I', schemaname), format('drop schema if exists %I', schemaname)
            from missing where schemaname <> all({schemas})
        union select format('drop table if exists %s; create table %1$s (%2$s); alter table %1$s replica identity full', name,
                (select string_agg(quote_ident(a) || ' text', ',') from unnest(attnames) a)), 'drop table if exists ' || name
            from missing order by 1",
        escape_literal(publication)
    );
    reader.rows(&query).await
}

/// A subscription ignores a table that is newer than itself.
pub(crate) async fn create(writer: &Session, stand_ins: &[[String; 2]]) -> anyhow::Result<()> {
    for [create, _] in stand_ins {
        writer.execute(create).await?;
    }
    Ok(())
}

pub(crate) async fn remove(writer: &Session, stand_ins: &[[String; 2]]) -> anyhow::Result<()> {
    for [_, drop] in stand_ins.iter().rev() {
        writer.execute(drop).await?;
    }
    Ok(())
}
