//! The minor releases of November 2026 give each column a version, in its option `pg_attver`, and stamp composite values with it.
//!
//! An earlier release rejects the option, or its `pg_dump` loses it. Without the option, every later release refuses to read those values.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use lakebed_catalog::Query;
use lakebed_types::PgVersion;

use crate::globals::Globals;
use crate::programs::Programs;

/// Servers with versions have this function, and their `pg_dump` calls it.
const CARRIER: &[u8] = b"binary_upgrade_set_next_attribute_versions";
/// An error names at most so many columns.
const MAX_NAMED: usize = 10;

const REMOVE: &str = "update pg_attribute set attoptions = (select array_agg(item) from unnest(attoptions) item \
    where not starts_with(item, 'pg_attver=')) where attoptions is not null and attrelid >= 16384\n";

/// The stored columns whose values can have a stamp, at any depth.
const STAMPED: &str = "to_json(array(
    with recursive part (relation, name, type) as (
        select attrelid, attname, atttypid from pg_attribute join pg_class c on c.oid = attrelid
        where relkind in ('r', 'm', 'i') and atttypid >= 16384
        union
        select relation, name, element from part join pg_type t on t.oid = type, lateral (
            values (typelem), (typbasetype)
            union all select rngsubtype from pg_range where t.oid in (rngtypid, rngmultitypid)
            union all select atttypid from pg_attribute where attrelid = typrelid
        ) elements (element) where element >= 16384)
    select distinct format('%s.%I', relation::regclass, name)
    from part join pg_type t on t.oid = type join pg_attribute on attrelid = typrelid, unnest(attoptions) item
    where starts_with(item, 'pg_attver=') order by 1))";

fn has_versions(bin: &Path, program: &str) -> anyhow::Result<bool> {
    Ok(memchr::memmem::find(&fs::read(bin.join(program))?, CARRIER).is_some())
}

/// Removes the versions from the skeleton if the new programs cannot keep them, and returns a notice of that.
///
/// # Errors
/// Stored values may depend on them.
pub(crate) async fn remove_if_unsupported(
    programs: &Programs<'_>,
    globals: &Globals,
    to: PgVersion,
) -> anyhow::Result<Option<String>> {
    let (old, new) = (&programs.job.old_bin, &programs.job.new_bin);
    if has_versions(new, "postgres")? && has_versions(new, "pg_dump")? {
        return Ok(None);
    }
    // Also if the old release has none: a later one may have written the branch.
    let query = Query::<Vec<String>>::value("stamped", STAMPED);
    for database in &globals.databases {
        let columns = query.parse(&programs.in_old(database, &[query.sql(), REMOVE]).await?)?;
        ensure!(
            columns.is_empty(),
            "this release of Postgres {to} cannot keep the versions of composite types, so later releases could not read \
             these columns in database {database} ({} in all): {}; install a minor release of November 2026 or later, with its pg_dump",
            columns.len(),
            columns[..columns.len().min(MAX_NAMED)].join(", ")
        );
    }
    Ok(has_versions(old, "postgres")?.then(|| {
        format!(
            "this release of Postgres {to} does not know the column option pg_attver, which is left out; it may \
             lack fixes that the old version has, so prefer its latest minor release"
        )
    }))
}
