//! The incompatibilities in Postgres's release notes that show in the catalogs, and that `pg_upgrade` lets pass.
//!
//! Removed settings and rejected definitions fail an upgrade, and [`crate::rules`] has those that invalidate stored data.

use lakebed_catalog::Query;
use lakebed_types::PgVersion;
use serde::Deserialize;

enum Objects {
    /// A `SELECT` of names from shared catalogs.
    Shared(&'static str),
    /// The same from those of each database.
    Local(&'static str),
    /// The users' functions whose text matches this regular expression.
    Functions(&'static str),
}

const NOTES: [(u32, &str, Objects); 14] = [
    (
        16,
        "from version 16 on, CREATEROLE manages only the roles that are granted to its holder WITH ADMIN OPTION",
        Objects::Shared("select oid::regrole from pg_authid where rolcreaterole and not rolsuper"),
    ),
    (
        16,
        "from version 16 on, ALTER ROLE ... INHERIT does not change the existing memberships of these NOINHERIT roles",
        Objects::Shared("select oid::regrole from pg_authid where not rolinherit and oid in (select member from pg_auth_members)"),
    ),
    (
        16,
        "from version 16 on, subscriptions apply changes as each table's owner, unless they have run_as_owner",
        Objects::Shared("select subname from pg_subscription"),
    ),
    (
        16,
        "from version 16 on, the portal of a bound cursor no longer has the name of its variable",
        Objects::Functions("[[:<:]]cursor[[:space:]]*([(][^;]*[)])?[[:space:]]*(for|is)[[:>:]].*[[:<:]]open[[:>:]]"),
    ),
    (
        16,
        "these functions mention a setting or function that version 16 has removed",
        Objects::Functions("force_parallel_mode|vacuum_defer_cleanup_age|till_end_of_wal|(show |setting[(].)lc_(collate|ctype)"),
    ),
    (
        17,
        "from version 17 on, ANALYZE, REINDEX and REFRESH run these functions with only pg_catalog in search_path, so qualify \
         the names in them or SET their search_path",
        Objects::Local(
            "select oid::regprocedure from own_functions
             where prosqlbody is null and coalesce(proconfig::text, '') !~ 'search_path=' and oid in (
               select refobjid from pg_depend where refclassid = 'pg_proc'::regclass and (classid, objid) in (
                 select 'pg_class'::regclass::oid, indexrelid from pg_index union all
                 select r.tableoid, r.oid from pg_rewrite r join pg_class c on c.oid = ev_class where relkind = 'm'))",
        ),
    ),
    (
        17,
        "these functions mention a system column, view or function that version 17 has changed",
        Objects::Functions(
            "pg_stat_bgwriter|pg_stat_(reset_)?slru|(coll|dat)iculocale|(att|stx)stattarget|(max|num)_dead_tuples|pg_walfile_name|\
             pgrowlocks|old_snapshot_threshold|blk_(read|write)_time|element_types",
        ),
    ),
    (
        18,
        "version 18 deprecates MD5 passwords, so set those of these roles again",
        Objects::Shared("select oid::regrole from pg_authid where rolpassword like 'md5%'"),
    ),
    (
        18,
        "from version 18 on, VACUUM and ANALYZE of these tables include their inheritance children",
        Objects::Local("select oid::regclass from pg_class where relkind = 'r' and oid in (select inhparent from pg_inherits)"),
    ),
    (
        18,
        "from version 18 on, a deferred trigger runs as the role that caused it, and not as the one that commits",
        Objects::Local("select format('%I on %s', tgname, tgrelid::regclass) from pg_trigger where tgdeferrable and not tgisinternal"),
    ),
    (
        18,
        "these functions mention a system view that version 18 has changed",
        Objects::Functions("pg_backend_memory_contexts|pg_stat_(wal|io)[[:>:]]"),
    ),
    (
        19,
        "from version 19 on, json_array() of a query without rows returns an empty array, and not null",
        Objects::Functions("json_array[[:space:]]*[(][[:space:]]*(select|with|values|table)[[:>:]]"),
    ),
    (
        19,
        "from version 19 on, a read-only transaction cannot write through these postgres_fdw servers",
        Objects::Local("select srvname from pg_foreign_server s join pg_foreign_data_wrapper w on w.oid = srvfdw where fdwname = 'postgres_fdw'"),
    ),
    (
        19,
        "these functions mention a setting or system column that version 19 has changed",
        Objects::Functions("standard_conforming_strings|escape_string_warning|sync_error_count"),
    ),
];

/// An object that a note concerns.
#[derive(Deserialize)]
pub(crate) struct Concern {
    note: usize,
    pub object: String,
}

impl Concern {
    pub fn note(&self) -> &'static str {
        NOTES.get(self.note).map_or("", |(_, text, _)| text)
    }
}

/// Finds them in the shared catalogs, or in the others.
pub(crate) fn query(old: PgVersion, new: PgVersion, is_shared: bool) -> Query<Vec<Concern>> {
    let mut sql = "with own_functions as (select * from pg_proc p where oid >= 16384 and prolang not in (12, 13) and not exists (
                     select from pg_depend where (classid, objid, deptype) = (p.tableoid, p.oid, 'e')))
                   select 0 as note, '' as object where false"
        .to_owned();
    for (index, (since, _, objects)) in NOTES.iter().enumerate() {
        let select = match (objects, is_shared) {
            _ if *since <= old.major() || *since > new.major() => continue,
            (Objects::Shared(select), true) | (Objects::Local(select), false) => (*select).to_owned(),
            (Objects::Functions(pattern), false) => {
                format!("select oid::regprocedure from own_functions where prosrc ~* '{pattern}'")
            }
            _ => continue,
        };
        sql += &format!(" union all select {index}, name::text from ({select}) o(name)");
    }
    Query::rows("concerns", &sql)
}
