//! Detects changes that do not replicate, by comparing hashes of the source's catalog rows with those at the copy.
//!
//! Both are read on the source, so they need no normalisation and no event trigger. Some rows count with their `xmin`,
//! because the change leaves no other trace: `ALTER COLUMN ... USING` rewrites values, and a publication or a name can be changed
//! and changed back. Subscriptions match tables and labels by name, so the rows in between went elsewhere.
//! What `VACUUM`, `ANALYZE`, `TRUNCATE` and `REINDEX` change is excluded.

use std::collections::BTreeSet;

use postgres_protocol::escape::escape_literal;

use crate::scope::{IS_EXCLUDED, IS_OMITTED, OMITTED_SCHEMAS};
use crate::session::Session;
use crate::source::Source;

/// Catalogs whose rows are compared whole, each with the column that names a schema, if any.
const CATALOGS: [(&str, &str); 20] = [
    ("pg_proc", "pronamespace"),
    ("pg_type", "typnamespace"),
    ("pg_collation", "collnamespace"),
    ("pg_conversion", "connamespace"),
    ("pg_operator", "oprnamespace"),
    ("pg_opclass", "opcnamespace"),
    ("pg_opfamily", "opfnamespace"),
    ("pg_ts_config", "cfgnamespace"),
    ("pg_ts_dict", "dictnamespace"),
    ("pg_am", "0"),
    ("pg_amop", "0"),
    ("pg_amproc", "0"),
    ("pg_cast", "0"),
    ("pg_default_acl", "0"),
    ("pg_event_trigger", "0"),
    ("pg_extension", "0"),
    ("pg_foreign_data_wrapper", "0"),
    ("pg_foreign_server", "0"),
    ("pg_language", "0"),
    ("pg_transform", "0"),
];
/// Catalogs whose rows belong to a relation, each with the column that names it.
const PARTS: [(&str, &str); 9] = [
    ("pg_attrdef", "adrelid"),
    ("pg_trigger", "tgrelid"),
    ("pg_rewrite", "ev_class"),
    ("pg_policy", "polrelid"),
    ("pg_sequence", "seqrelid"),
    ("pg_inherits", "inhrelid"),
    ("pg_partitioned_table", "partrelid"),
    ("pg_foreign_table", "ftrelid"),
    ("pg_statistic_ext", "stxrelid"),
];

/// A query for the names and definitions of some objects.
pub(crate) struct Definitions(String);

impl Definitions {
    /// Of the session's database.
    pub(crate) fn of_database(publication: &str) -> Definitions {
        let publication = escape_literal(publication);
        let mut query = format!(
            "with temporary as (select oid from pg_namespace where nspname ~ '^pg_(temp_|toast)' union {OMITTED_SCHEMAS}),
            relations as (select oid from pg_class c where oid >= 16384 and relkind not in ('i', 'I') and not {IS_EXCLUDED} and relnamespace not in (table temporary))
            select pg_describe_object(tableoid, oid, 0), (oid, relname, relnamespace, reloftype, relowner, relam, relpersistence, relkind,
                    relrowsecurity, relforcerowsecurity, relreplident, relacl, reloptions, relpartbound)::text
                from pg_class where oid in (table relations)
            union all select pg_describe_object(1259, attrelid, 0), (attrelid, attnum, xmin)::text
                from pg_attribute where attnum > 0 and attrelid in (table relations)
            union all select pg_describe_object(1259, indexrelid, 0), (indrelid, relname, relam, reloptions, indnkeyatts, indisunique,
                    indnullsnotdistinct, indisreplident, indkey, indcollation, indclass, indoption,
                    regexp_replace(concat(indexprs, indpred), ' :(location|list_start|list_end) -?[0-9]+', '', 'g'))::text
                from pg_index join pg_class c on c.oid = indexrelid where indisvalid and indrelid in (table relations)
            union all select pg_describe_object(tableoid, oid, 0), (to_jsonb(x) - 'conindid')::text
                from pg_constraint x where oid >= 16384 and connamespace not in (table temporary)
            union all select pg_describe_object(tableoid, oid, 0), x::text from pg_namespace x where oid not in (table temporary)
            union all select pg_describe_object(tableoid, oid, 0), (oid, xmin)::text from pg_namespace
                where oid in (select relnamespace from pg_class where relkind = 'r' and oid in (table relations))
            union all select pg_describe_object(1259, typrelid, 0), (oid, xmin)::text from pg_type where typrelid in (table relations)
            union all select pg_describe_object(1247, enumtypid, 0), (x, x.xmin)::text
                from pg_enum x join pg_type t on t.oid = enumtypid where typnamespace not in (table temporary)
            union all select pg_describe_object(1255, aggfnoid, 0), x::text from pg_aggregate x where aggfnoid::oid >= 16384
            union all select pg_describe_object(3602, mapcfg, 0), x::text from pg_ts_config_map x where mapcfg >= 16384
            union all select pg_describe_object(1259, objid, 0), x::text from pg_depend x
                where (classid, refclassid, deptype) = (1259, 1259, 'a') and objid in (table relations)
            union all select 'comment on ' || pg_describe_object(classoid, objoid, objsubid), x::text from pg_description x
                where objoid >= 16384 and (classoid <> 1259 or objoid in (table relations))
            union all select 'user mapping for ' || srvname, x::text from pg_user_mappings x
            union all select 'large objects', '' where exists (select from pg_largeobject_metadata)
            union all select 'the follower''s publication', (p.oid, p.xmin, r.oid, r.xmin)::text
                from pg_publication p left join pg_publication_rel r on prpubid = p.oid where pubname = {publication}
            union all select 'the follower''s publication', (n.oid, n.xmin)::text
                from pg_publication p join pg_publication_namespace n on pnpubid = p.oid where pubname = {publication}
            -- A table that a publication does not list by name can be unlogged for a while, which shows only in its file.
            union all select pg_describe_object(1259, c.oid, 0), (attnames, case when c.oid in (table relations)
                    and c.oid not in (select prrelid from pg_publication_rel join pg_publication p on p.oid = prpubid where p.pubname = {publication}) then relfilenode end)::text
                from pg_publication_tables join pg_namespace n on nspname = schemaname join pg_class c on (relnamespace, relname) = (n.oid, tablename)
                where pubname = {publication} and {publication} !~ '^(lakebed_follow_|$)'
            union all select 'rows of extension table ' || c.oid::regclass, query_to_xml(format(
                    'select sum(hashtextextended(x::text, 0)) from (select * from %s %s) x', c.oid::regclass, condition), true, true, '')::text
                from pg_extension, unnest(extconfig, extcondition) u(relation, condition) join pg_class c on c.oid = relation
                where relkind = 'r' and not {IS_OMITTED}"
        );
        for (catalog, schema) in CATALOGS {
            // The row type and the array type of a table would only repeat its name.
            let own = if catalog == "pg_type" {
                "and typrelid = 0 and typarray <> 0"
            } else {
                ""
            };
            query += &format!(
                " union all select pg_describe_object(tableoid, oid, 0), x::text from {catalog} x
                where oid >= 16384 and {schema}::oid not in (table temporary) {own}"
            );
        }
        for (catalog, relation) in PARTS {
            query += &format!(" union all select pg_describe_object(1259, {relation}, 0), (to_jsonb(x) - 'tgconstrindid')::text from {catalog} x
                where {relation} in (table relations)");
        }
        Definitions(query)
    }

    /// Of roles and databases, without the setting that stops writes for a promotion. The timeline counts too, because a slot that
    /// survives a failover does not show whether commits were lost or skipped.
    pub(crate) async fn of_server(source: &Source, session: &Session) -> anyhow::Result<Definitions> {
        Definitions::of_roles(source, session, true).await
    }

    /// The rows of [`Kind::Access`](crate::state::Kind::Access).
    pub(crate) async fn access(source: &Source, session: &Session) -> anyhow::Result<Vec<[String; 2]>> {
        let digest = Definitions::of_roles(source, session, false)
            .await?
            .digest(session)
            .await?;
        let statements = crate::lockouts::access(session, &source.filter())
            .await?
            .into_iter();
        Ok(statements
            .map(|statement| [statement, digest.to_string()])
            .collect())
    }

    async fn of_roles(
        source: &Source,
        session: &Session,
        with_lockouts: bool,
    ) -> anyhow::Result<Definitions> {
        let filter = source.filter();
        let [role, database, setting] = match with_lockouts {
            true => ["", ", datconnlimit, datacl", ""],
            false => [
                "- 'rolcanlogin' - 'rolconnlimit'",
                "",
                "and not starts_with(pair, 'default_transaction_read_only=')",
            ],
        };
        let mut query = format!(
            "select 'role ' || rolname, (to_jsonb(x) - 'rolconfig' {role})::text from pg_roles x
            union all select 'members of role ' || pg_get_userbyid(roleid), (to_jsonb(x) - 'oid')::text from pg_auth_members x
            union all select 'database ' || datname, (oid, datname, datdba{database})::text from pg_database where {filter}
            union all select 'a failover or recovery', left(pg_walfile_name(pg_current_wal_lsn()), 8)
            union all select 'privileges on ' || parname, x::text from pg_parameter_acl x
            union all select 'setting ' || split_part(pair, '=', 1), (setdatabase, setrole, pair)::text from {} {setting}",
            crate::cluster::settings_of(source)
        );
        if source.reads_passwords(session).await? {
            query += " union all select 'password of role ' || rolname, (oid, rolpassword)::text from pg_authid where rolname <> session_user";
        }
        Ok(Definitions(query))
    }

    /// Names and hashes.
    pub(crate) async fn read(&self, session: &Session) -> anyhow::Result<Vec<[String; 2]>> {
        session.rows(&format!("select coalesce(name, 'a dropped object'), sum(hashtextextended(definition, 0)) from ({}) d(name, definition) group by 1", self.0)).await
    }

    /// The [`digest`] of what [`Definitions::read`] would return, in one row.
    pub(crate) async fn digest(&self, session: &Session) -> anyhow::Result<i128> {
        Ok(session
            .text(&format!(
                "select sum(hashtextextended(definition, 0)) from ({}) d(name, definition)",
                self.0
            ))
            .await?
            .parse()?)
    }
}

pub(crate) fn digest(rows: &[[String; 2]]) -> anyhow::Result<i128> {
    rows.iter()
        .try_fold(0, |sum: i128, [_, hash]| Ok(sum.wrapping_add(hash.parse()?)))
}

/// The names of the objects that were created, changed or dropped.
pub(crate) fn changed(before: &[[String; 2]], now: &[[String; 2]]) -> BTreeSet<String> {
    let (before, now): (BTreeSet<_>, BTreeSet<_>) = (before.iter().collect(), now.iter().collect());
    before
        .symmetric_difference(&now)
        .map(|[name, _]| name.clone())
        .collect()
}
