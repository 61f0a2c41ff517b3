//! Sequences, which logical replication does not carry.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::Context as _;
use lakebed_pgcopy::sequences::{FED_COLUMNS, USABLE_ENDS, pass_rows};
use postgres_protocol::escape::escape_literal;

use crate::session::Session;

/// Sequences in one statement, which locks them all.
const BATCH: usize = 100;
/// The planner's cost above which a precautionary search of a sequence's columns is skipped: about 50 MB without an index.
const SEARCH_COST: f64 = 20_000.0;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Value {
    last: i64,
    is_called: bool,
}

impl Value {
    /// The next value, negated for a descending sequence so that later ones are greater.
    fn next(self, increment: i64) -> i128 {
        let increment = i128::from(increment);
        (i128::from(self.last) + increment * i128::from(self.is_called)) * increment.signum()
    }
}

/// By qualified name.
pub(crate) type Values = BTreeMap<String, Value>;

pub(crate) async fn read(session: &Session) -> anyhow::Result<Values> {
    let selects = "select format('select %L, last_value, is_called from %1$s', oid::regclass) from pg_class
        where relkind = 'S' and relpersistence <> 't' and has_table_privilege(oid, 'select') and has_schema_privilege(relnamespace, 'usage')";
    let mut values = Values::new();
    for batch in session.texts(selects).await?.chunks(BATCH) {
        for [name, last, is_called] in session.rows(&batch.join(" union all ")).await? {
            values.insert(
                name,
                Value {
                    last: last.parse()?,
                    is_called: is_called == "t",
                },
            );
        }
    }
    Ok(values)
}

/// A digest that changes with each restart of a sequence, which gives it a new file, and an LSN after those restarts.
pub(crate) async fn restarts(session: &Session) -> anyhow::Result<(String, u64)> {
    let query = "select sum(hashint8extended(relfilenode::int8, 0)), pg_current_wal_insert_lsn() - '0/0'
        from pg_sequence join pg_class on oid = seqrelid where relpersistence <> 't'";
    let [digest, lsn] = session.row(query).await?;
    Ok((digest, lsn.parse()?))
}

/// Sets the sequences whose values differ from `known`. After a schema change, one may be missing or have a narrower range.
pub(crate) async fn write(writer: &Session, values: &Values, known: &Values) -> anyhow::Result<()> {
    let changed = values
        .iter()
        .filter(|(name, value)| known.get(*name) != Some(value));
    let rows: Vec<String> = changed
        .map(|(name, value)| {
            format!(
                "({}, '{}'::int8, {})",
                escape_literal(name),
                value.last,
                value.is_called
            )
        })
        .collect();
    for batch in rows.chunks(BATCH) {
        let statement = format!(
            "select setval(seqrelid, least(greatest(last, seqmin), seqmax), is_called)
            from (values {}) v(name, last, is_called) join pg_sequence on seqrelid = to_regclass(name)",
            batch.join(",")
        );
        writer.execute(&statement).await?;
    }
    Ok(())
}

/// Whether writing `values` would move a sequence back.
pub(crate) async fn rewinds(writer: &Session, values: &Values) -> anyhow::Result<bool> {
    let own = read(writer).await?;
    let directions = "select seqrelid::regclass, seqincrement from pg_sequence where not seqcycle";
    for [name, increment] in writer.rows(directions).await? {
        let increment = increment.parse()?;
        if let (Some(new), Some(old)) = (values.get(&name), own.get(&name))
            && new.next(increment) < old.next(increment)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Ends a select list with each sequence, its increment, and a query for the farthest value up to `bound` in the numeric columns
/// that own it or have it as their default.
const COLUMNS: &str = "seqrelid::regclass, seqincrement, string_agg(query, ' union all ')
    from pg_sequence left join (fed join pg_class c on c.oid = relation and relkind in ('r', 'p')
            join pg_attribute on (attrelid, attnum) = (relation, number)
            join pg_type t on t.oid = atttypid and array[t.oid, typbasetype]::regtype[] && '{int2,int4,int8,numeric}')
        on sequence = seqrelid and not seqcycle,
        lateral (select case when attname is not null then format('select %s(%I)::int8 from %s where %2$I between %4$s and %5$s',
            case when seqincrement > 0 then 'max' else 'min' end, attname, relation::regclass,
            case when seqincrement > 0 then seqmin::text else '(table bound)' end,
            case when seqincrement > 0 then '(table bound)' else seqmax::text end) end) q(query)
    group by seqrelid, seqincrement";

/// How far to trust values that were read on the source after a branch's last row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The branch has exactly the rows and sequences of the stopped source.
    Full,
    /// Nothing shows a `setval()` between two readings, so columns that are cheap to search are checked until this time.
    CheckUntil(Instant),
    /// A sequence was restarted or moved back, so any of them may be behind the rows.
    None,
}

/// Why the user should know about a sequence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Doubt {
    /// It was set from its columns.
    Estimated,
    /// It has neither a reliable value nor columns.
    Unknown,
    /// Its columns have a later value, with too little room after it.
    Behind,
    /// Its columns were not searched.
    Unchecked,
}

/// Moves each sequence of a branch past the values that its rows use. `later` was read on the source after the branch's last row.
pub(crate) async fn advance(
    writer: &Session,
    later: &Values,
    trust: Trust,
) -> anyhow::Result<BTreeMap<Doubt, Vec<String>>> {
    let (own, mut values) = (read(writer).await?, Values::new());
    let mut doubts = BTreeMap::<_, Vec<_>>::new();
    let sequences = format!("with {FED_COLUMNS} select array_to_string({USABLE_ENDS}, ','), {COLUMNS}");
    for [ends, name, increment, columns] in writer.rows(&sequences).await? {
        let Some(own) = own.get(&name) else {
            continue;
        };
        let ends = ends.split(',').map(str::parse).collect::<Result<Vec<i64>, _>>()?;
        let (increment, end) = (increment.parse()?, ends[ends.len() - 1]);
        let later = later
            .get(&name)
            .filter(|later| later.next(increment) >= own.next(increment));
        let mut value = *later.unwrap_or(own);
        let trust = if later.is_some() || trust == Trust::Full {
            trust
        } else {
            Trust::None
        };
        let search =
            |bound: i64| format!("with bound as (select '{bound}'::int8) select * from ({columns}) found");
        let doubt = match trust {
            _ if columns.is_empty() => (trust == Trust::None).then_some(Doubt::Unknown),
            Trust::Full => None,
            Trust::CheckUntil(limit)
                if Instant::now() > limit || cost(writer, &search(end)).await? > SEARCH_COST =>
            {
                Some(Doubt::Unchecked)
            }
            _ => {
                let farthest = move |bound| farthest_ahead(writer, search(bound), value, increment);
                let (passed, is_behind) = pass_rows(value.last, &ends, farthest).await?;
                if let Some(last) = passed {
                    value = Value {
                        last,
                        is_called: true,
                    };
                }
                match is_behind {
                    true => Some(Doubt::Behind),
                    false => (passed.is_some() || later.is_none()).then_some(Doubt::Estimated),
                }
            }
        };
        if let Some(doubt) = doubt {
            doubts.entry(doubt).or_default().push(name.clone());
        }
        values.insert(name, value);
    }
    write(writer, &values, &own).await?;
    Ok(doubts)
}

/// The farthest result of `query` that a sequence at `value` has yet to pass.
async fn farthest_ahead(
    session: &Session,
    query: String,
    value: Value,
    increment: i64,
) -> anyhow::Result<Option<i64>> {
    let rank = |used: &i64| i128::from(*used) * i128::from(increment.signum());
    let used = session.texts(&query).await?;
    let used: Result<Vec<i64>, _> = used
        .iter()
        .filter(|last| !last.is_empty())
        .map(|last| last.parse())
        .collect();
    Ok(used?
        .into_iter()
        .max_by_key(rank)
        .filter(|used| rank(used) >= value.next(increment)))
}

async fn cost(session: &Session, query: &str) -> anyhow::Result<f64> {
    let plan = session.text(&format!("explain (format yaml) {query}")).await?;
    let total = plan
        .lines()
        .find_map(|line| line.trim().strip_prefix("Total Cost: "));
    Ok(total.context("the plan states no cost")?.parse()?)
}
