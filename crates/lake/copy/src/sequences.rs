//! Continues each sequence where the source is, or after the permuted keys that it could repeat.
//!
//! The catalog does not record a call of `nextval` in an application or a trigger. A permuted key that its own sequence
//! does not account for may therefore come from any sequence without a known use, that a function may store there,
//! or that feeds another permuted column.
//!
//! A position shows how many rows a table has had. A schema-only copy therefore takes it from the source only if all the
//! sequence's tables keep their rows.

use std::collections::HashMap;

use anyhow::{Context as _, ensure};
use lakebed_pgcopy::sequences::{FED_COLUMNS, IS_ATTACHED, LAGGING_DATABASES, USABLE_ENDS, pass_rows};
use lakebed_policy::permuted_range;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::Client;

use crate::derived::exists;
use crate::failure::{execute, is_transient, over_rows, query};
use crate::plan::{DatabasePlan, TablePlan};
use crate::report::Report;

/// Sequences that can be read, with the tables and columns that own them or take their defaults from them.
fn sequences_query() -> String {
    format!("with {FED_COLUMNS},
    callers (body, target) as materialized (
        select translate(lower(prosrc), '.\"', ''''),
            case when tgrelid is null or prosrc ~* '(insert|merge)[[:space:]]+into' then 0::oid
                else coalesce(pg_partition_root(tgrelid)::oid, tgrelid) end
        from pg_proc p left join pg_trigger on tgfoid = p.oid where prosrc ~* 'nextval' and p.oid >= 16384)
    select seqrelid::regclass::text, seqstart, seqincrement, seqmin, seqmax, seqcycle, typlen,
        array_remove(array_agg(coalesce(pg_partition_root(attrelid)::oid, attrelid)), null), array_remove(array_agg(attname::text), null),
        array(select distinct target from callers where strpos(body, quote_literal(lower(relname))) > 0),
        bool_and(atttypid = any('{{int2,int4,int8,numeric}}'::regtype[]::oid[])) is true, {USABLE_ENDS}
    from pg_sequence join pg_class c on c.oid = seqrelid join pg_type t on t.oid = seqtypid
        left join fed on sequence = seqrelid left join pg_attribute on (attrelid, attnum) = (relation, number)
    where relpersistence = 'p' or relpersistence = 'u' and not pg_is_in_recovery()
    group by 1, 2, 3, 4, 5, 6, 7, relname order by 1")
}

/// Columns of unique indexes and exclusion constraints, except those that take their values from another table.
const KEYS: &str = "
    select distinct coalesce(pg_partition_root(attrelid)::oid, attrelid), attname::text
    from pg_index join pg_attribute on attrelid = indrelid and (attnum = any(indkey)
        or indexprs::text ~ (':varattno ' || attnum || ' '))
    where (indisunique or indisexclusion) and not exists (
        select from pg_constraint where contype = 'f' and conrelid = attrelid and confrelid <> conrelid and attnum = any(conkey))
    order by 1, 2";

type Column<'a> = (&'a TablePlan, String);

struct Sequence<'a> {
    name: String,
    start: i64,
    increment: i64,
    /// Its bounds: the one that it moves away from, and the one that it moves towards.
    first: i64,
    last: i64,
    /// The furthest `last` that its type allows.
    type_limit: i64,
    cycles: bool,
    /// Its position in the source, or in the copy if it restarts.
    value: i64,
    is_called: bool,
    columns: Vec<Column<'a>>,
    /// For the functions that name it: the table whose rows a trigger fills in, or 0 if the value may go anywhere.
    targets: Vec<u32>,
}

pub(crate) async fn copy(
    reader: &Client,
    writer: &Client,
    plan: &DatabasePlan,
    report: &Report<'_>,
) -> anyhow::Result<()> {
    let tables = plan.by_oid();
    let sequences = read(reader, writer, &tables, plan, report).await?;
    let mut unfed: Vec<Column> = Vec::new();
    for row in query(reader, KEYS).await? {
        let (oid, column): (u32, &str) = (row.get(0), row.get(1));
        if let Some(table) = tables.get(&oid)
            && table.permutes_integer(column)
            && !is_accounted_for(reader, &sequences, table, column).await?
        {
            unfed.push((table, column.to_owned()));
        }
    }

    let (mut advanced, mut widened, mut crowded) = (Vec::new(), Vec::new(), Vec::new());
    let mut unfed = UnfedKeys {
        reader,
        writer,
        columns: unfed,
        furthest: HashMap::new(),
    };
    for mut sequence in sequences {
        let mut own = sequence.columns.clone();
        own.retain(|(table, column)| table.permutes_integer(column));
        let mut key = furthest_key(writer, &own, sequence.first, sequence.last).await?;
        if sequence.is_crowded(key) && sequence.widen(writer).await? {
            key = furthest_key(writer, &own, sequence.first, sequence.last).await?;
            widened.push(sequence.name.clone());
        }
        let mut is_crowded = sequence.is_crowded(key);

        let is_free = own.is_empty() && sequence.may_feed(&unfed.columns);
        if !sequence.cycles && (is_free || !own.is_empty()) {
            let mut other = unfed.obstacle(&sequence, is_free).await?;
            if is_free {
                // Sequences that share a column by starting far apart keep their distance.
                other = other
                    .filter(|key| sequence.reaches(*key, sequence.value))
                    .map(|key| key.saturating_add(sequence.lead()));
                if sequence.is_crowded(other) && sequence.widen(writer).await? {
                    widened.push(sequence.name.clone());
                }
            }
            let has_no_room = match is_free {
                true => other.is_some_and(|key| sequence.reaches(key, sequence.last)),
                false => sequence.is_crowded(other),
            };
            if has_no_room {
                is_crowded = true;
            } else if other.is_some_and(|other| sequence.reaches(other, key.unwrap_or(sequence.value))) {
                key = other;
                advanced.push(sequence.name.clone());
            }
        }
        if is_crowded {
            crowded.push(sequence.name.clone());
        }
        sequence.continue_after(writer, key).await?;
    }

    let unfed = unfed
        .columns
        .iter()
        .map(|(table, column)| format!("{column:?} of {}", table.relation.name));
    for (subject, notice, names) in [
        (
            "keys without a sequence",
            "permuted, so a counter in a table or in the application must continue after their largest values",
            unfed.collect(),
        ),
        (
            "advanced sequences",
            "continue after the permuted keys of other columns, which they may feed",
            advanced,
        ),
        (
            "widened sequences",
            "now end at their type's limit, since permuted keys fill their range",
            widened,
        ),
        (
            "crowded sequences",
            "may run out or repeat a key, since permuted keys fill their range; widen them, or keep those keys",
            crowded,
        ),
    ] {
        report.list(format!("{}: {subject}", plan.name), notice, &names);
    }
    Ok(())
}

/// Whether a column's own sequence can have produced all its original values. An application may bypass the default.
async fn is_accounted_for(
    reader: &Client,
    sequences: &[Sequence<'_>],
    table: &TablePlan,
    column: &str,
) -> anyhow::Result<bool> {
    let is_this = |(other, name): &Column| other.relation.oid == table.relation.oid && name == column;
    let mut own = sequences
        .iter()
        .filter(|sequence| sequence.columns.iter().any(is_this));
    // Larger steps leave room for another sequence.
    let Some(own) = own.find(|sequence| sequence.is_called && sequence.increment.unsigned_abs() == 1) else {
        return Ok(false);
    };
    let outside = format!(
        "not between {} and {}",
        own.start.min(own.value),
        own.start.max(own.value)
    );
    Ok(has_original(reader, table, column, &outside).await? == Some(false))
}

/// Whether a column has such a value in the source. None if the query fails, as when an index needs a search path.
async fn has_original(
    reader: &Client,
    table: &TablePlan,
    column: &str,
    condition: &str,
) -> anyhow::Result<Option<bool>> {
    let column = escape_identifier(column);
    // The root may have foreign or unlogged partitions.
    for leaf in &table.relation.leaves {
        let sql = format!("select from only {leaf} where {column} {condition} limit 1");
        match reader.query_opt(&sql, &[]).await {
            Ok(None) => {}
            Ok(Some(_)) => return Ok(Some(true)),
            Err(error) if is_transient(&error) => return Err(over_rows(error)),
            Err(_) => return Ok(None),
        }
    }
    Ok(Some(false))
}

/// The permuted keys whose origin is unknown.
struct UnfedKeys<'a> {
    reader: &'a Client,
    writer: &'a Client,
    columns: Vec<Column<'a>>,
    /// By column and bounds. Most sequences have the same range, so each column is searched only a few times.
    furthest: HashMap<(usize, i64, i64), Option<i64>>,
}

impl UnfedKeys<'_> {
    /// The last key that a sequence must pass. That takes it to the end of its range, so it may have to pass the next too.
    async fn obstacle(
        &mut self,
        sequence: &Sequence<'_>,
        crosses_ranges: bool,
    ) -> anyhow::Result<Option<i64>> {
        let next = sequence.value.saturating_add(sequence.increment);
        let (mut end, mut last) = (sequence.range_end(next), None);
        loop {
            let passed = last;
            for (index, column) in self.columns.iter().enumerate() {
                let ((table, name), column) = (column, std::slice::from_ref(column));
                let key = match self.furthest.get(&(index, sequence.first, end)) {
                    Some(known) => *known,
                    None => furthest_key(self.writer, column, sequence.first, end).await?,
                };
                self.furthest.insert((index, sequence.first, end), key);
                let is_further = key.is_some_and(|key| last.is_none_or(|last| !sequence.reaches(last, key)));
                // A column that has its next value is fed by another, and its later keys might not fit this one's columns.
                if is_further
                    && (passed.is_none()
                        || has_original(self.reader, table, name, &format!("= {next}")).await? != Some(true))
                {
                    last = key;
                }
            }
            if last == passed || !crosses_ranges {
                return Ok(last);
            }
            end = sequence.range_end(end.saturating_add(sequence.increment.signum()));
        }
    }
}

/// For a logical follower, the databases whose sequences may be behind their rows. `client` is in the database `postgres`.
pub(crate) async fn lagging_databases(client: &Client) -> anyhow::Result<Option<Vec<String>>> {
    if !query(client, IS_ATTACHED).await?.iter().any(|row| row.get(0)) {
        return Ok(None);
    }
    let rows = query(client, LAGGING_DATABASES).await?;
    Ok(Some(rows.iter().map(|row| row.get(0)).collect()))
}

/// Refuses such a database unless numeric columns show how far each sequence has come.
pub(crate) async fn check_lagging(reader: &Client, database: &str) -> anyhow::Result<()> {
    let rows = query(reader, &sequences_query()).await?;
    let unknown = rows
        .iter()
        .filter(|row| !row.get::<_, bool>(5) && !row.get::<_, bool>(10));
    let names: Vec<String> = unknown.take(10).map(|row| row.get(0)).collect();
    ensure!(
        names.is_empty(),
        "these sequences of database {database:?} could repeat values, because logical replication does not carry them: {}. \
         Copy the follower while it reaches its source, or copy a branch of it that you have connected to once",
        names.join(", ")
    );
    Ok(())
}

/// The source's sequences that the copy has too.
async fn read<'a>(
    reader: &Client,
    writer: &Client,
    tables: &HashMap<u32, &'a TablePlan>,
    plan: &DatabasePlan,
    report: &Report<'_>,
) -> anyhow::Result<Vec<Sequence<'a>>> {
    let (mut sequences, mut behind) = (Vec::new(), Vec::new());
    for row in query(reader, &sequences_query()).await? {
        let (name, increment): (String, i64) = (row.get(0), row.get(2));
        if !exists(writer, &name).await? {
            continue;
        }
        let (first, last, limit) = match increment > 0 {
            true => (row.get(3), row.get(4), i64::MAX),
            false => (row.get(4), row.get(3), i64::MIN),
        };
        let columns: Vec<Column<'a>> = row
            .get::<_, Vec<u32>>(7)
            .into_iter()
            .zip(row.get::<_, Vec<String>>(8))
            .filter_map(|(oid, column)| Some((*tables.get(&oid)?, column)))
            .collect();
        let restarts = plan.is_schema_only
            && (columns.is_empty() || columns.iter().any(|(table, _)| !table.rules.has_rows));
        let origin = if restarts { writer } else { reader };
        let position = format!("select last_value, is_called from {name}");
        let position = origin.query_one(&position, &[]).await.map_err(over_rows)?;
        let mut sequence = Sequence {
            name,
            start: row.get(1),
            increment,
            first,
            last,
            type_limit: limit >> (64 - 8 * row.get::<_, i16>(6)),
            cycles: row.get(5),
            value: position.get(0),
            is_called: position.get(1),
            targets: row.get(9),
            columns,
        };
        let feeds_numbers: bool = row.get(10);
        if (plan.is_followed || restarts) && feeds_numbers && !sequence.cycles {
            let found = &sequence;
            let farthest = |bound| async move {
                let key = furthest_key(origin, &found.columns, first, bound).await?;
                anyhow::Ok(key.filter(|key| found.reaches(*key, found.value)))
            };
            let (passed, is_behind) = pass_rows(found.value, &row.get::<_, Vec<i64>>(11), farthest).await?;
            if let Some(key) = passed {
                (sequence.value, sequence.is_called) = (key, true);
            }
            behind.extend(is_behind.then(|| sequence.name.clone()));
        }
        sequences.push(sequence);
    }
    let notice =
        "stay behind values in their columns that are near the end of their range; check them with setval()";
    report.list(format!("{}: overtaken sequences", plan.name), notice, &behind);
    Ok(sequences)
}

/// Of the columns' values between `from` and `to`, the one nearest to `to`.
async fn furthest_key(
    client: &Client,
    columns: &[Column<'_>],
    from: i64,
    to: i64,
) -> anyhow::Result<Option<i64>> {
    let extreme = if from < to { "max" } else { "min" };
    let mut keys = Vec::new();
    for (table, column) in columns {
        let (column, table) = (escape_identifier(column), table.relation.name.sql());
        let sql = format!(
            "select {extreme}({column})::int8 from {table} where {column} between $1::int8 and $2::int8"
        );
        let row = client.query_one(&sql, &[&from.min(to), &from.max(to)]).await;
        keys.extend(row.map_err(over_rows)?.get::<_, Option<i64>>(0));
    }
    Ok(keys.into_iter().min_by_key(|key| key.abs_diff(to)))
}

impl Sequence<'_> {
    fn ascends(&self) -> bool {
        self.increment > 0
    }

    /// Whether `value` is at or beyond `other`, in its direction.
    fn reaches(&self, value: i64, other: i64) -> bool {
        if self.ascends() {
            value >= other
        } else {
            value <= other
        }
    }

    /// The furthest that `value` can be permuted to.
    fn range_end(&self, value: i64) -> i64 {
        let (low, high) = permuted_range(value).into_inner();
        if self.ascends() { high } else { low }
    }

    /// Whether keys like this one are scattered up to its end.
    fn is_crowded(&self, key: Option<i64>) -> bool {
        !self.cycles && key.is_some_and(|key| self.reaches(self.range_end(key), self.last))
    }

    /// Whether it has no known use, or a function may store its values in these columns.
    fn may_feed(&self, columns: &[Column<'_>]) -> bool {
        self.columns.is_empty() && self.targets.is_empty()
            || self.targets.contains(&0)
            || columns
                .iter()
                .any(|(table, _)| self.targets.contains(&table.relation.oid))
    }

    /// Whether its position is an original value of masked columns.
    fn is_secret(&self) -> bool {
        !self.columns.is_empty() && self.columns.iter().all(|(table, column)| table.masks(column))
    }

    /// How far it is beyond zero, if that may be disclosed.
    fn lead(&self) -> i64 {
        if self.reaches(self.value, 0) && !self.is_secret() {
            self.value
        } else {
            0
        }
    }

    /// Moves its end to its type's limit. Returns false if it is there already.
    async fn widen(&mut self, writer: &Client) -> anyhow::Result<bool> {
        if self.last == self.type_limit {
            return Ok(false);
        }
        self.last = self.type_limit;
        let bound = if self.ascends() { "maxvalue" } else { "minvalue" };
        execute(
            writer,
            &format!("alter sequence {} {bound} {}", self.name, self.last),
        )
        .await?;
        Ok(true)
    }

    async fn continue_after(&self, writer: &Client, key: Option<i64>) -> anyhow::Result<()> {
        let is_secret = self.is_secret();
        let (value, is_called) = match key {
            Some(key) if is_secret || self.reaches(key, self.value) => (self.step_at(key), true),
            _ if is_secret => return Ok(()),
            _ => (self.value, self.is_called),
        };
        let set = format!(
            "select setval({}, {value}, {is_called})",
            escape_literal(&self.name)
        );
        let set = writer.batch_execute(&set).await.map_err(over_rows);
        set.with_context(|| format!("cannot set sequence {}", self.name))
    }

    /// Its first value at or beyond `key`. Sequences that share a column by taking odd and even values stay apart.
    fn step_at(&self, key: i64) -> i64 {
        let (wide, increment) = (i128::from(key), i128::from(self.increment));
        let gap = ((i128::from(self.start) - wide) * increment.signum()).rem_euclid(increment);
        let step = i64::try_from(wide + gap * increment.signum()).ok();
        step.filter(|step| self.reaches(self.last, *step))
            .unwrap_or(self.last)
    }
}
