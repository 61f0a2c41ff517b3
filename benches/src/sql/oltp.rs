//! Rows in the style of sysbench's OLTP tests, on four tables of random digits. Unlike pgbench's blanks, LZ4 cannot shrink those.

use std::{fs, thread};

use anyhow::anyhow;
use postgres::Client;
use serde_json::json;
use twox_hash::XxHash3_64;

use super::against_stock::Pair;
use super::rounds::{Comparison, Work};
use super::{Bench, connect, expect};

const TABLES: u64 = 4;
const ROWS_PER_SCALE: u64 = 10_000;
const ROWS_PER_INSERT: u64 = 2500;
/// The values repeat after 20 MB, which limits the client's memory and is beyond the window of any compressor in the tier.
const DISTINCT_INSERTS: u64 = 40;
const CLIENTS: u32 = 16;

/// The tables' contents, prepared in advance so that a measurement does not include making them.
struct Contents {
    rows: u64,
    /// Lists of values, by table.
    inserts: Vec<Vec<String>>,
}

impl Contents {
    fn new(scale: u32) -> Contents {
        let rows = u64::from(scale) * ROWS_PER_SCALE;
        let mut random = (0_u64..).map(|n| XxHash3_64::oneshot(&n.to_le_bytes()));
        let mut row = || {
            let k = random.next().unwrap_or(0) % rows;
            let groups: Vec<_> = random
                .by_ref()
                .take(15)
                .map(|n| format!("{:011}", n % 100_000_000_000))
                .collect();
            format!("({k},'{}','{}')", groups[..10].join("-"), groups[10..].join("-"))
        };
        let mut insert = || (0..ROWS_PER_INSERT).map(|_| row()).collect::<Vec<_>>().join(",");
        let distinct = DISTINCT_INSERTS.min(rows / ROWS_PER_INSERT);
        let inserts = (0..TABLES)
            .map(|_| (0..distinct).map(|_| insert()).collect())
            .collect();
        Contents { rows, inserts }
    }

    fn load(&self, port: u16) -> anyhow::Result<()> {
        let fill = |table: usize| -> anyhow::Result<()> {
            let mut client = connect(port)?;
            client.batch_execute(&format!(
                "create table oltp{table} (id serial primary key, k int, c char(120), pad char(60))"
            ))?;
            for values in self.inserts[table]
                .iter()
                .cycle()
                .take((self.rows / ROWS_PER_INSERT) as usize)
            {
                client.batch_execute(&format!("insert into oltp{table} (k, c, pad) values {values}"))?;
            }
            Ok(client.batch_execute(&format!("create index on oltp{table} (k)"))?)
        };
        thread::scope(|scope| {
            let clients: Vec<_> = (0..self.inserts.len())
                .map(|table| scope.spawn(move || fill(table)))
                .collect();
            clients
                .into_iter()
                .try_for_each(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
        })
    }

    fn check(&self, client: &mut Client) -> anyhow::Result<()> {
        (0..TABLES)
            .try_for_each(|table| expect(client, &format!("select count(*) from oltp{table}"), self.rows))
    }
}

pub fn load(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let contents = Contents::new(bench.args.scale);
    let (pair, rows) = (Pair::start(bench, None, |_, _| Ok(()))?, TABLES * contents.rows);
    pair.compare(
        bench,
        "rows",
        json!({ "rows": rows, "clients": TABLES }),
        |system, port| {
            let turn = bench.turn(system, || Work::timed(rows, || contents.load(port)))?;
            let mut client = connect(port)?;
            contents.check(&mut client)?;
            // Otherwise autovacuum could run during the other system's measurement.
            (0..TABLES).try_for_each(|table| client.batch_execute(&format!("drop table oltp{table}")))?;
            client.batch_execute("checkpoint")?;
            Ok(turn)
        },
    )
}

pub fn write(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let contents = Contents::new(bench.args.scale);
    let pair = Pair::start(bench, None, |_, port| {
        contents.load(port)?;
        Ok(connect(port)?.batch_execute("vacuum analyze")?)
    })?;
    // Transactions lock their rows in any order, and can deadlock.
    let mut arguments = vec!["--max-tries=10".to_owned()];
    for table in 0..TABLES {
        let path = bench.tier.home().join(format!("oltp{table}.sql"));
        fs::write(&path, script(table, contents.rows))?;
        arguments.push(format!("--file={}", path.display()));
    }
    let conditions = json!({ "rows": TABLES * contents.rows });
    pair.compare_throughput(bench, CLIENTS, &arguments, conditions, |client, _| {
        contents.check(client)
    })
}

fn script(table: u64, rows: u64) -> String {
    let text = |length: u32| format!("left(encode(sha512(float8send(random())), 'hex'), {length})");
    let (c, pad) = (text(120), text(60));
    format!(
        r"\set first random(1, {rows})
          \set second random(1, {rows})
          \set third random(1, {rows})
          begin;
          update oltp{table} set k = k + 1 where id = :first;
          update oltp{table} set c = {c} where id = :second;
          delete from oltp{table} where id = :third;
          insert into oltp{table} values (:third, :first, {c}, {pad}) on conflict do nothing;
          commit;"
    )
}
