//! What masked copies and logical followers both need to know about sequences.

/// A common table expression: each sequence with the columns that own it or take their default from it.
pub const FED_COLUMNS: &str = "fed (sequence, relation, number) as (
    select objid, refobjid, refobjsubid from pg_depend
    where classid = 'pg_class'::regclass and refclassid = classid and deptype in ('a', 'i')
    union
    select refobjid, adrelid, adnum from pg_depend join pg_attrdef e on (e.tableoid, e.oid) = (classid, objid)
    where refclassid = 'pg_class'::regclass)";

/// In the database `postgres`: whether the server is a logical follower, or a branch of one whose primary has never started.
/// Only a superuser can make a table of the first superuser, whose OID is 10.
pub const IS_ATTACHED: &str =
    "select exists (select from pg_class where oid = to_regclass('lakebed.follow_state') and relowner = 10)";

/// In the database `postgres` of such a server: the databases whose sequences may lag behind their rows.
pub const LAGGING_DATABASES: &str = "select database from lakebed.follow_slots where not has_sequences";

/// Whether a sequence that `setval()` may have moved back to `value` should continue after `used`, the farthest value in its columns.
/// One that is nearer to the sequence's `end` is more likely a sentinel, and passing it could exhaust the sequence.
#[must_use]
pub fn has_room_after(value: i64, used: i64, end: i64) -> bool {
    used.abs_diff(value) <= used.abs_diff(end)
}
