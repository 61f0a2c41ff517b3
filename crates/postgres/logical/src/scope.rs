//! Which objects of a database are followed. The conditions read the user's choice from settings of the session.

use postgres_protocol::escape::escape_literal;

use crate::session::{Session, array};

/// The user's choice, which applies to each database.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Scope {
    /// With all their objects.
    pub omitted_schemas: Vec<String>,
    /// With the objects that depend on them.
    pub omitted_extensions: Vec<String>,
    /// It is used as it is, in place of one of the follower's own.
    pub publication: Option<String>,
}

macro_rules! omitted_schemas {
    () => {
        "(select oid from pg_namespace where nspname = any(current_setting('lakebed.omitted_schemas', true)::name[]))"
    };
}
// Neon keeps tables of its own among the user's.
macro_rules! is_excluded {
    () => {
        concat!(
            "(c.relnamespace in ",
            omitted_schemas!(),
            " or c.relowner in (select r.oid from pg_roles r, pg_extension x where r.rolsuper and x.extname = 'neon'))"
        )
    };
}

/// A subquery for their OIDs.
pub(crate) const OMITTED_SCHEMAS: &str = omitted_schemas!();
/// On `pg_extension`. By default, those that exist only at a provider, or that act on the server and hold no application data.
pub(crate) const IS_OMITTED: &str = concat!(
    "(extname ~ '^(rds_|aws_|apg_|aurora_|google_|alloydb_|azure|aiven_|neon(_|$))|^(pgaadauth|pg_cron|pgaudit|pg_repack|pglogical)$'
    or extname in (select unnest(current_setting('lakebed.omitted_extensions', true)::name[])) or extnamespace in ",
    omitted_schemas!(),
    ")"
);
/// On `pg_class c`, for a relation of no extension.
pub(crate) const IS_EXCLUDED: &str = is_excluded!();
/// On `pg_class c`: the followed relations, without those of extensions. Users' objects have OIDs from 16384.
pub(crate) const IS_USERS: &str = concat!(
    "c.oid >= 16384 and c.relpersistence <> 't' and not ",
    is_excluded!(),
    " and not exists (select from pg_depend where (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))"
);
/// On `pg_roles`: those whose powers come from a provider's changes to Postgres.
pub(crate) const HAS_PROVIDED_POWERS: &str = "rolname ~ '^(rds_(superuser|replication|iam|password)|(cloudsql|alloydb|neon_)superuser|azure_pg_admin|supabase_privileged_role)$'";
/// On `pg_roles`: those that the customer of a managed service can neither join nor disconnect.
pub(crate) const IS_PROVIDERS: &str = "(rolsuper or rolname ~ '^(supabase_|pgbouncer$)')";

/// On `pg_class c`: the tables that are published.
pub(crate) fn is_published() -> String {
    format!("c.relkind = 'r' and c.relpersistence = 'p' and {IS_USERS}")
}

pub(crate) async fn has_published_tables(session: &Session) -> anyhow::Result<bool> {
    session
        .is_true(&format!(
            "select exists (select from pg_class c where {})",
            is_published()
        ))
        .await
}

/// A query for the tables of which this publication lacks any change, row or column.
pub(crate) fn unpublished(publication: &str) -> String {
    format!(
        "select c.oid::regclass::text from pg_class c where {} except
        select format('%I.%I', schemaname, tablename) from pg_publication p join pg_publication_tables using (pubname)
        where pubname = {} and pubinsert and pubupdate and pubdelete and pubtruncate and coalesce(to_jsonb(p) ->> 'pubgencols', 'n') = 'n'
            and not exists (select from pg_publication_rel where prpubid = p.oid and (prqual is not null or prattrs is not null))",
        is_published(),
        escape_literal(publication)
    )
}

impl Scope {
    pub(crate) async fn apply(&self, session: &Session) -> anyhow::Result<()> {
        for (kind, names) in [
            ("schemas", &self.omitted_schemas),
            ("extensions", &self.omitted_extensions),
        ] {
            if !names.is_empty() {
                session
                    .execute(&format!(
                        "select set_config('lakebed.omitted_{kind}', {}::text, false)",
                        array(names)
                    ))
                    .await?;
            }
        }
        Ok(())
    }

    /// That of a slot.
    pub(crate) fn publication<'a>(&'a self, slot: &'a str) -> &'a str {
        self.publication.as_deref().unwrap_or(slot)
    }
}
