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

/// An aggregate over `pg_sequence` and `pg_attribute`: a sequence's last value that fits each of its columns, narrowest first.
pub const USABLE_ENDS: &str = "array(select (sign(min(seqincrement)::numeric) * reach)::int8 from unnest(array_agg(least(
    case when seqincrement > 0 then seqmax else -seqmin::numeric end,
    case when attlen in (2, 4) then 2.0 ^ (8 * attlen - 1) - (seqincrement > 0)::int
        when atttypid = 'numeric'::regtype and atttypmod & 65535 = 4 then 10.0 ^ (atttypmod >> 16) - 1 end))) reach order by reach)";

/// The value after which a sequence at `value` must continue to pass its rows, if any, and whether rows remain beyond that.
///
/// It crosses no gap of more than half the way to the next of its [`USABLE_ENDS`]: that row is likely a sentinel, and passing it
/// could exhaust the sequence. `farthest(bound)` finds the farthest value in its columns that is ahead of `value`, up to `bound`.
///
/// # Errors
/// Those of `farthest`.
pub async fn pass_rows<E, F: Future<Output = Result<Option<i64>, E>>>(
    value: i64,
    ends: &[i64],
    farthest: impl Fn(i64) -> F,
) -> Result<(Option<i64>, bool), E> {
    let widest = ends.last().copied().unwrap_or(value);
    let is_ahead = |end: &i64| end.abs_diff(widest) < value.abs_diff(widest);
    let end = ends.iter().copied().find(is_ahead).unwrap_or(widest);
    let Some(last) = farthest(widest).await? else {
        return Ok((None, false));
    };
    let mut passed = None;
    loop {
        let position = passed.unwrap_or(value);
        if last.abs_diff(position) <= end.abs_diff(position) / 2 {
            return Ok((Some(last), false));
        }
        let found = farthest(position.midpoint(end)).await?;
        if found == passed {
            return Ok((passed, true));
        }
        passed = found;
    }
}
