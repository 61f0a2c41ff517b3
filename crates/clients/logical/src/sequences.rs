//! Sequences, which logical replication does not carry.

use std::collections::BTreeMap;

use lakebed_pgcopy::sequences::FED_COLUMNS;
use postgres_protocol::escape::escape_literal;

use crate::session::Session;

/// Sequences in one statement, which locks them all.
const BATCH: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Value {
    last: i64,
    is_called: bool,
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

/// Each sequence, whether it ascends, and a query for the farthest value in the numeric columns that own it or have it as their
/// default.
const COLUMNS: &str = "
    select seqrelid::regclass, seqincrement > 0, string_agg(query, ' union all ')
    from pg_sequence left join (fed join pg_class c on c.oid = relation and relkind in ('r', 'p')
            join pg_attribute on (attrelid, attnum) = (relation, number)
            join pg_type t on t.oid = atttypid and array[t.oid, typbasetype]::regtype[] && '{int2,int4,int8,numeric}')
        on sequence = seqrelid and not seqcycle,
        lateral (select case when attname is not null then format('select %s(%I)::int8 from %s where %2$I between %4$s and %5$s',
            case when seqincrement > 0 then 'max' else 'min' end, attname, relation::regclass, seqmin, seqmax) end) q(query)
    group by 1, 2";

/// Moves each sequence of a branch past the values that its rows use. `later` was read on the source after the branch's last row.
/// If any sequence `has_restarted` there since, even a later value may be behind the rows.
///
/// Returns the sequences that it lacks or that were restarted there: those set from their columns, and those without any.
pub(crate) async fn advance(
    writer: &Session,
    later: &Values,
    has_restarted: bool,
) -> anyhow::Result<[Vec<String>; 2]> {
    let (own, mut values, mut estimated, mut unknown) =
        (read(writer).await?, Values::new(), Vec::new(), Vec::new());
    for [name, ascends, columns] in writer.rows(&format!("with {FED_COLUMNS} {COLUMNS}")).await? {
        let Some(mut value) = own.get(&name).copied() else {
            continue;
        };
        let rank = |value: &Value| {
            (
                i128::from(value.last) * if ascends == "t" { 1 } else { -1 },
                value.is_called,
            )
        };
        let later = later.get(&name).filter(|later| rank(later) >= rank(&value));
        match later {
            Some(later) => {
                value = *later;
                unknown.extend((has_restarted && columns.is_empty()).then(|| name.clone()));
            }
            None if columns.is_empty() => unknown.push(name.clone()),
            None => estimated.push(name.clone()),
        }
        if (has_restarted || later.is_none()) && !columns.is_empty() {
            for last in writer
                .texts(&columns)
                .await?
                .iter()
                .filter(|last| !last.is_empty())
            {
                let used = Value {
                    last: last.parse()?,
                    is_called: true,
                };
                value = std::cmp::max_by_key(value, used, rank);
            }
        }
        values.insert(name, value);
    }
    write(writer, &values, &own).await?;
    Ok([estimated, unknown])
}
