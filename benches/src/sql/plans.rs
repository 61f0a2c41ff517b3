//! The tables and queries of the cold rows. Rows hold hashes, which do not compress, and are the same in every system.

use anyhow::ensure;
use clap::ValueEnum;
use postgres::Client;

use super::number;

/// What a row of `orders` takes, with its share of the page.
const ROW_BYTES: u64 = 174;
/// A document is stored out of line, and all together take about a quarter of the size of `orders`.
const ROWS_PER_DOCUMENT: u64 = 150;
const CUSTOMERS: u64 = 10_000;

/// A way of reading the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Plan {
    /// The whole table, by the default plan, which is parallel from 8 MB.
    Scan,
    /// The whole table, by one process.
    SerialScan,
    /// A quarter of the rows, in the order of the primary key.
    Range,
    /// The same in descending order.
    Backward,
    /// A whole secondary index.
    IndexOnly,
    /// One row in 500, by a bitmap scan.
    Bitmap,
    /// --selects scattered rows, by a nested loop.
    Join,
    /// --selects scattered rows, by one query each.
    Points,
    /// The same, when the previous compute has read other scattered rows and the new one prewarms.
    PrewarmedPoints,
    /// Values that are stored out of line.
    Toast,
    /// The whole table, with a dead row on nearly every page. Stock Postgres then logs page images.
    PruningScan,
}

impl Plan {
    /// Whether [`Tables::prepare`] does anything.
    pub fn needs_preparation(self) -> bool {
        matches!(self, Plan::PrewarmedPoints | Plan::PruningScan)
    }
}

/// What has happened to the tables since they were loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum History {
    /// Nothing; they are frozen.
    Clean,
    /// About two one-row transactions for each page, an update of every tenth row, and a vacuum.
    Used,
}

/// The size of the tables.
#[derive(Clone, Copy, Debug)]
pub struct Tables {
    rows: u64,
    selects: u64,
}

impl Tables {
    pub fn new(bytes: u64, selects: u32) -> Tables {
        Tables {
            rows: (bytes / ROW_BYTES).max(CUSTOMERS),
            selects: selects.into(),
        }
    }

    /// Creates them, frozen and analyzed.
    pub fn load(self, client: &mut Client) -> anyhow::Result<()> {
        let Tables { rows, .. } = self;
        client.batch_execute(&format!(
            "create table orders (id int, customer int, amount int, payload bytea) with (autovacuum_enabled = off);
             insert into orders select n, (hashint4(n) & 2147483647) % {CUSTOMERS}, n % 1000, sha512(int4send(n)) || sha512(int4send(-n))
             from (select generate_series(1, {rows}) n) numbers;
             alter table orders add primary key (id);
             create index on orders (customer);
             create table documents (id int, body bytea);
             alter table documents alter body set storage external;
             insert into documents select n, (select string_agg(sha512(int4send(n) || int4send(part)), '') from generate_series(1, 100) part)
             from generate_series(1, {rows} / {ROWS_PER_DOCUMENT}) n"
        ))?;
        Ok(client.batch_execute("vacuum (freeze, analyze)")?)
    }

    /// Gives clean tables this history.
    pub fn age(self, history: History, client: &mut Client) -> anyhow::Result<()> {
        if history == History::Clean {
            return Ok(());
        }
        let transactions = format!(
            "do $$ begin for n in 1..{} / 25 loop update orders set amount = amount + 1 where id = {}; commit; end loop; end $$",
            self.rows,
            self.scattered("-n")
        );
        let statements = [
            "set synchronous_commit = off",
            &transactions,
            "reset synchronous_commit",
            "update orders set amount = amount + 1 where id % 10 = 0",
            "update documents set body = body || '.' where id % 10 = 0",
            "vacuum analyze orders, documents",
        ];
        Ok(statements
            .iter()
            .try_for_each(|statement| client.batch_execute(statement))?)
    }

    /// Reads every table and index, as a compute that has run for a while would have.
    pub fn read_all(client: &mut Client) -> anyhow::Result<()> {
        Ok(client.batch_execute(
            "set jit = off; select sum(amount) from orders; select sum(get_byte(body, 6000)) from documents;
             set enable_seqscan = off; select sum(id) from orders where id > 0; select sum(customer) from orders where customer >= 0",
        )?)
    }

    /// What precedes the restart before a measurement.
    pub fn prepare(self, plan: Plan, round: u64, client: &mut Client) -> anyhow::Result<()> {
        match plan {
            Plan::PrewarmedPoints => self.points(client, self.selects).map(drop),
            Plan::PruningScan => Ok(client.batch_execute(&format!(
                "update orders set amount = amount where id % 40 = {round} % 40"
            ))?),
            _ => Ok(()),
        }
    }

    /// Sets a session up for the plan, and returns what runs it and gives its result.
    pub fn planned(
        self,
        plan: Plan,
        mut client: Client,
    ) -> anyhow::Result<impl FnOnce() -> anyhow::Result<u64>> {
        const BY_INDEX: &str = "set enable_seqscan = off; set enable_bitmapscan = off; set enable_hashjoin = off; set enable_mergejoin = off";
        let Tables { rows, selects } = self;
        let sum = "select sum(amount) from";
        let quarter = |order: &str| {
            format!("{sum} (select amount from orders order by id {order} limit {rows} / 4) part")
        };
        let (settings, node, query) = match plan {
            Plan::Scan | Plan::PruningScan => ("", "Seq Scan", format!("{sum} orders")),
            Plan::SerialScan => (
                "set max_parallel_workers_per_gather = 0",
                "Seq Scan",
                format!("{sum} orders"),
            ),
            Plan::Range => (BY_INDEX, "Index Scan using", quarter("asc")),
            Plan::Backward => (BY_INDEX, "Index Scan Backward", quarter("desc")),
            Plan::IndexOnly => (
                BY_INDEX,
                "Index Only Scan",
                "select sum(customer) from orders where customer >= 0".to_owned(),
            ),
            Plan::Bitmap => (
                "set enable_seqscan = off; set enable_indexscan = off",
                "Bitmap Heap Scan",
                format!("{sum} orders where customer < {CUSTOMERS} / 500"),
            ),
            Plan::Join => (
                BY_INDEX,
                "Nested Loop",
                format!(
                    "{sum} generate_series(1, {selects}) n join orders on id = {}",
                    self.scattered("n")
                ),
            ),
            Plan::Points | Plan::PrewarmedPoints => ("", "Index Scan", self.point("1")),
            Plan::Toast => (
                "",
                "Seq Scan",
                "select sum(get_byte(body, 6000)) from documents".to_owned(),
            ),
        };
        // Not every build has a JIT compiler, and loading it would take longer than most of these queries.
        client.batch_execute(&format!("set jit = off; {settings}"))?;
        let lines = client.query(&format!("explain {query}"), &[])?;
        ensure!(
            lines.iter().any(|line| line.get::<_, &str>(0).contains(node)),
            "the plan of `{query}` has no {node}"
        );
        Ok(move || match plan {
            Plan::Points | Plan::PrewarmedPoints => self.points(&mut client, 0),
            _ => number(&mut client, &query),
        })
    }

    /// Selects scattered rows one by one, and adds up their amounts. Another `first` gives other rows.
    pub fn points(self, client: &mut Client, first: u64) -> anyhow::Result<u64> {
        let select = client.prepare(&self.point("$1"))?;
        let amount = |n: u64| {
            Ok(u64::try_from(
                client
                    .query_one(&select, &[&i32::try_from(n)?])?
                    .try_get::<_, i32>(0)?,
            )?)
        };
        (first..first + self.selects).map(amount).sum()
    }

    fn point(self, n: &str) -> String {
        format!("select amount from orders where id = {}", self.scattered(n))
    }

    fn scattered(self, n: &str) -> String {
        format!("1 + (hashint4({n}) & 2147483647) % {}", self.rows)
    }
}
