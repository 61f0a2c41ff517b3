//! The composite types that have a version, which Postgres's minor releases of November 2026 keep in the column option `pg_attver`.

use crate::Query;

/// Selects the `name` of each stored column whose values can have a stamp, at any depth.
const STAMPED: &str = "
    with recursive part (relation, name, type) as (
        select attrelid, attname, atttypid from pg_attribute join pg_class c on c.oid = attrelid
        where relkind in ('r', 'm', 'i') and atttypid >= 16384
        union
        select relation, name, element from part join pg_type t on t.oid = type, lateral (
            values (typelem), (typbasetype)
            union all select rngsubtype from pg_range where t.oid in (rngtypid, rngmultitypid)
            union all select atttypid from pg_attribute where attrelid = typrelid
        ) elements (element) where element >= 16384)
    select format('%s.%I', relation::regclass, name) as name
    from part join pg_type t on t.oid = type join pg_attribute on attrelid = typrelid, unnest(attoptions) item
    where starts_with(item, 'pg_attver=')";

/// Selects the results of `CREATE TYPE`. Those of extensions mostly serve functions, and are not stored.
const DECLARED: &str = "
    select from pg_type t join pg_class c on c.oid = typrelid join pg_attribute on attrelid = c.oid, unnest(attoptions) item
    where relkind = 'c' and starts_with(item, 'pg_attver=')
        and not exists (select from pg_depend where (classid, objid, deptype) = ('pg_type'::regclass, t.oid, 'e'))";

/// The stored columns whose values can have a stamp.
pub fn stamped_columns() -> Query<Vec<String>> {
    let names = format!("to_json(array(select distinct name from ({STAMPED}) found order by 1))");
    Query::value("stamped", &names)
}

/// Whether the database stores values of a type with a version, or has declared such a type for later use.
pub fn uses_column_versions() -> Query<bool> {
    Query::value("versions", &format!("exists ({DECLARED}) or exists ({STAMPED})"))
}
