//! The collations and libraries that a database uses.

use serde::{Deserialize, Serialize};

use crate::Query;

/// The OID of the collation that stands for the database's own.
pub const DEFAULT_COLLATION: u32 = 100;

/// Selects the `oid` of the default collation and of each other one in use. Postgres records no dependency on a pinned collation,
/// which is one of the builtin provider, `unicode` or C, nor any of a function's body.
const COLLATIONS_IN_USE: &str = "\
    select 100::oid as oid \
    union select refobjid from pg_depend where refclassid = 'pg_collation'::regclass \
    union select attcollation from pg_attribute where attrelid >= 16384 and attcollation not in (0, 950, 951) \
    union select rngcollation from pg_range where rngcollation not in (0, 950, 951) \
    union select c from pg_partitioned_table, unnest(partcollation) c where c not in (0, 950, 951) \
    union select m[1]::oid from ( \
        select concat(indexprs, indpred) from pg_index where indexrelid >= 16384 \
        union all select conbin::text from pg_constraint where oid >= 16384 \
        union all select adbin::text from pg_attrdef \
        union all select partexprs::text from pg_partitioned_table) e(tree), \
      regexp_matches(tree collate \"C\", ':inputcollid ([0-9]+)', 'g') m where m[1] not in ('0', '950', '951') \
    union select c.oid from pg_proc p, \
      regexp_matches(prosrc, 'collate[[:space:]]+(?:[[:alnum:]_\"]+[.])??(?:\"([^\"]+)\"|([[:alnum:]_]+))(?![[:alnum:]_.])', 'gi') m, \
      pg_collation c \
      where p.oid >= 16384 and provolatile = 'i' and collname = coalesce(m[1], lower(m[2]))::name \
        and c.oid not in (950, 951) and collencoding in (-1, pg_char_to_encoding(getdatabaseencoding()))";

/// Records the present versions of the current database's collations. One whose locale is missing keeps its version.
pub const REFRESH_VERSIONS: &str = "\
    do $$ declare id oid; begin \
      for id in select oid from pg_collation where collversion is not null loop begin \
        update pg_collation set collversion = pg_collation_actual_version(id) \
        where oid = id and collversion is distinct from pg_collation_actual_version(id); \
      exception when invalid_parameter_value or feature_not_supported then null; end; end loop; \
      update pg_database set datcollversion = pg_database_collation_actual_version(oid) \
      where case when datname = current_database() then datcollversion <> pg_database_collation_actual_version(oid) end; \
    end $$";

/// Adds the present version to the recorded one of these collations, so that no library matches until [`REFRESH_VERSIONS`].
pub fn mark_as_mixed(collations: &[u32]) -> String {
    format!(
        "update pg_collation set collversion = concat(collversion, ' and ', pg_collation_actual_version(oid)) \
         where oid = any(array{collations:?}::oid[]) and collversion !~ ' and '; \
         update pg_database set datcollversion = concat(datcollversion, ' and ', pg_database_collation_actual_version(oid)) \
         where {} and datname = current_database() and datcollversion !~ ' and '",
        collations.contains(&DEFAULT_COLLATION)
    )
}

/// A database that users can have changed.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct Database {
    /// Its name.
    pub name: String,
    /// Single-user mode ignores this.
    pub allows_connections: bool,
}

/// All valid databases but `template0`.
pub fn databases() -> Query<Vec<Database>> {
    Query::rows(
        "databases",
        "select datname as name, datallowconn as allows_connections from pg_database
         where datname <> 'template0' and datconnlimit <> -2 order by 1",
    )
}

/// The library that implements a collation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Provider {
    /// The C library.
    #[serde(rename = "c")]
    Libc,
    /// ICU.
    #[serde(rename = "i")]
    Icu,
    /// Postgres itself.
    #[serde(rename = "b")]
    Builtin,
}

/// A collation in use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Collation {
    /// An upgrade does not preserve it.
    pub oid: u32,
    /// Quoted, and qualified outside `pg_catalog`.
    pub name: String,
    /// Its library.
    pub provider: Provider,
    /// Its name in that library.
    pub locale: String,
    /// The libc locale that classifies its characters. The default collation has one whatever its provider.
    pub ctype: Option<String>,
    /// The version in the catalog.
    pub recorded: Option<String>,
    /// The version of the server's library.
    pub actual: Option<String>,
}

impl Collation {
    /// Whether its data was sorted by another version than the server's.
    pub fn is_stale(&self) -> bool {
        self.recorded.is_some() && self.recorded != self.actual
    }
}

/// The default collation and each other one in use.
pub fn collations() -> Query<Vec<Collation>> {
    // Version 17 renamed the columns of the locale.
    let select = format!(
        "select 100::int8 as oid, 'default' as name, datlocprovider as provider,
           coalesce(j->>'datlocale', j->>'daticulocale', datcollate) as locale, datctype as ctype,
           datcollversion as recorded, pg_database_collation_actual_version(d.oid) as actual
         from pg_database d, to_jsonb(d) j where datname = current_database()
         union all
         select c.oid::int8, c.oid::regcollation::text, collprovider,
           coalesce(to_jsonb(c)->>'colllocale', to_jsonb(c)->>'colliculocale', collcollate), collctype,
           collversion, pg_collation_actual_version(c.oid)
         from pg_collation c where c.oid <> 100 and c.oid in ({COLLATIONS_IN_USE}) order by 1"
    );
    Query::rows("collations", &select)
}

/// A shared library with functions of the database.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Library {
    /// As in `CREATE FUNCTION`, such as `$libdir/hstore`.
    pub file: String,
    /// The extension of those functions.
    pub extension: Option<String>,
}

/// Those of the current database, apart from the ones that `initdb` registers.
pub fn libraries() -> Query<Vec<Library>> {
    Query::rows(
        "libraries",
        "select probin as file, min(extname::text) as extension from pg_proc p
         left join pg_depend on (classid, objid, deptype) = ('pg_proc'::regclass, p.oid, 'e')
         left join pg_extension e on e.oid = refobjid
         where p.oid >= 16384 and probin is not null group by 1 order by 1",
    )
}
