//! A Postgres, an export of it, and a record of what the lake must contain.

use std::io::Write as _;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use lakebed_lake_spec::{ExportSpec, Format, Options, State, Status, TableName, TableStatus};
use lakebed_laketest::{Stock, TestJob, python};
use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop};
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_postgres::types::Kind;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

/// Column names, and sorted rows as JSON.
#[derive(Clone, Debug, PartialEq)]
struct Contents(Vec<String>, Vec<String>);

impl Contents {
    fn new(names: Vec<String>, rows: &[Value]) -> Contents {
        let mut rows: Vec<String> = rows.iter().map(Value::to_string).collect();
        rows.sort();
        Contents(names, rows)
    }
}

/// What one reader sees in one snapshot.
#[derive(Debug, Deserialize)]
pub struct Snapshot {
    reader: String,
    lsn: u64,
    pub columns: Vec<Value>,
    pub rows: Vec<Value>,
}

impl Snapshot {
    fn contents(&self) -> Contents {
        let names = self
            .columns
            .iter()
            .map(|column| column["name"].as_str().unwrap().to_owned());
        Contents::new(names.collect(), &self.rows)
    }
}

/// A table after a transaction whose commit record lies between two LSNs.
struct Version {
    table: String,
    before: u64,
    after: u64,
    contents: Contents,
}

pub struct World {
    runtime: Runtime,
    pub cluster: Cluster,
    client: Client,
    pub stock: Arc<Stock>,
    pub job: TestJob,
    pub spec: ExportSpec,
    pub options: Options,
    pub erasure: Option<u64>,
    /// Whether all four readers check the newest snapshots, besides the one that checks the history.
    pub uses_all_readers: bool,
    /// Whether Spark is a fifth.
    pub uses_spark: bool,
    task: Option<JoinHandle<()>>,
    /// A table, an LSN that its status showed, and its contents then.
    expected: Vec<(String, u64, Contents)>,
    versions: Vec<Version>,
    _lake: TempDir,
}

fn start_postgres(cluster: &mut Cluster, wal_level: &str) {
    cluster.start(&[
        "fsync=off",
        "timezone=UTC",
        "intervalstyle=iso_8601",
        &format!("wal_level={wal_level}"),
    ]);
}

fn connect(runtime: &Runtime, cluster: &Cluster) -> Client {
    let mut config = Config::new();
    config.user("postgres").host_path(cluster.home());
    let (client, connection) = runtime.block_on(config.connect(NoTls)).unwrap();
    runtime.spawn(connection);
    client
}

fn name(table: &str) -> TableName {
    TableName {
        schema: "public".to_owned(),
        name: table.to_owned(),
    }
}

impl World {
    pub fn new(installation: &Installation) -> World {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let mut cluster = Cluster::init_with(installation, &InitOptions::default());
        start_postgres(&mut cluster, "logical");
        let (stock, lake) = (Stock::new(&cluster), tempfile::tempdir().unwrap());
        World {
            client: connect(&runtime, &cluster),
            job: TestJob::new(stock.clone()),
            spec: ExportSpec {
                database: "postgres".to_owned(),
                tables: Vec::new(),
                location: format!("file://{}", lake.path().display()),
                formats: vec![Format::Iceberg, Format::Delta],
                catalog: None,
                namespace: None,
                commit_interval_ms: 100,
                retain_snapshots_seconds: 3600,
                max_wal_bytes: 1 << 30,
                null_unrepresentable: false,
                policy: None,
            },
            options: Options::default(),
            erasure: None,
            uses_all_readers: false,
            uses_spark: false,
            task: None,
            expected: Vec::new(),
            versions: Vec::new(),
            _lake: lake,
            runtime,
            cluster,
            stock,
        }
    }

    pub fn connect(&self) -> Client {
        connect(&self.runtime, &self.cluster)
    }

    pub fn stop(&mut self, how: Stop) {
        self.cluster.stop(how);
        self.stock.compute.lock().unwrap().is_running = false;
    }

    pub fn boot(&mut self, wal_level: &str) {
        start_postgres(&mut self.cluster, wal_level);
        self.client = self.connect();
        let mut compute = self.stock.compute.lock().unwrap();
        (compute.start, compute.is_running) = (compute.start + 1, true);
    }

    /// Runs statements as one transaction, and returns the first value.
    pub fn try_sql(&self, sql: &str) -> Result<String, String> {
        let messages = self
            .runtime
            .block_on(self.client.simple_query(sql))
            .map_err(|error| format!("{error:?}"))?;
        let first = messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        Ok(first.unwrap_or_default().to_owned())
    }

    pub fn query(&self, sql: &str) -> String {
        self.try_sql(sql).unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    pub fn sql(&self, sql: &str) {
        self.query(sql);
    }

    pub fn sql_in(&self, client: &Client, sql: &str) {
        self.runtime.block_on(client.batch_execute(sql)).unwrap();
    }

    /// Runs a `CONCURRENTLY` statement until it times out, waiting for a transaction that has read the table.
    pub fn cancel_behind_reader(&self, table: &str, statement: &str) {
        let reader = self.connect();
        self.sql_in(&reader, &format!("begin; select from {table}"));
        self.sql("set lock_timeout = '300ms'");
        let error = self.try_sql(statement).unwrap_err();
        assert!(error.contains("lock timeout"), "{statement}: {error}");
        self.sql("reset lock_timeout");
        self.sql_in(&reader, "commit");
    }

    pub fn lsn(&self) -> u64 {
        self.query("select pg_current_wal_lsn() - '0/0'").parse().unwrap()
    }

    fn contents(&self, query: &str) -> Contents {
        let statement = self.runtime.block_on(self.client.prepare(query)).unwrap();
        let (mut names, mut aliases, mut values) = (Vec::new(), Vec::new(), Vec::new());
        for (index, column) in statement.columns().iter().enumerate() {
            let brackets = if matches!(column.type_().kind(), Kind::Array(_)) {
                "[]"
            } else {
                ""
            };
            names.push(column.name().to_owned());
            aliases.push(format!("c{index}"));
            values.push(format!("c{index}::text{brackets}"));
        }
        let (aliases, values) = (aliases.join(", "), values.join(", "));
        let sql =
            format!("select to_json(array(select json_build_array({values}) from ({query}) q({aliases})))");
        Contents::new(
            names,
            &serde_json::from_str::<Vec<Value>>(&self.query(&sql)).unwrap(),
        )
    }

    /// Commits statements, and records the tables for every snapshot to be compared with.
    pub fn transact(&mut self, statements: &str, tables: &[&str]) {
        self.sql(&format!("begin; {statements}"));
        let contents: Vec<_> = tables
            .iter()
            .map(|table| self.contents(&format!("table {table}")))
            .collect();
        let before = self
            .query("select pg_current_wal_insert_lsn() - '0/0'")
            .parse()
            .unwrap();
        self.sql("commit");
        let after = self.lsn();
        self.versions
            .extend(tables.iter().zip(contents).map(|(table, contents)| Version {
                table: (*table).to_owned(),
                before,
                after,
                contents,
            }));
    }

    pub fn start(&mut self, tables: &[&str]) {
        self.spec.tables = tables.iter().map(|table| name(table)).collect();
        self.spawn();
    }

    /// Runs the job as a worker does.
    pub fn spawn(&mut self) {
        let (job, spec) = (self.job.job.clone(), self.spec.clone());
        let (options, erasure) = (self.options.clone(), self.erasure);
        self.task = Some(self.runtime.spawn(async move {
            loop {
                job.status
                    .send_modify(|status| (status.state, status.tables) = (State::Pending, Vec::new()));
                let error =
                    lakebed_lake_export::run_with(job.clone(), spec.clone(), options.clone(), erasure)
                        .await
                        .unwrap_err();
                eprintln!("the export failed: {error:#}");
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }));
    }

    pub fn kill(&mut self) {
        let task = self.task.take().unwrap();
        task.abort();
        assert!(self.runtime.block_on(task).unwrap_err().is_cancelled());
        self.job.job.status.send_modify(|status| status.tables.clear());
    }

    pub fn remove(&mut self) {
        if self.task.is_some() {
            self.kill();
        }
        let removed = lakebed_lake_export::remove(self.job.job.clone(), self.spec.clone());
        self.runtime.block_on(removed).unwrap();
    }

    /// Runs a second job until it follows these tables.
    fn run_another_job(&self, tables: Vec<TableName>) -> (TestJob, ExportSpec, TempDir) {
        let (mut other, lake) = (TestJob::new(self.stock.clone()), tempfile::tempdir().unwrap());
        let mut spec = self.spec.clone();
        (other.job.id, spec.location) = (2, format!("file://{}", lake.path().display()));
        spec.tables = tables;
        self.runtime.block_on(async {
            tokio::select! {
                ended = lakebed_lake_export::run(other.job.clone(), spec.clone()) => panic!("{ended:?}"),
                _ = other.until("the other job", |status| status.state == State::Following) => {}
            }
        });
        (other, spec, lake)
    }

    pub fn run_and_remove_another_job(&self) {
        let (other, spec, _lake) = self.run_another_job(self.spec.tables.clone());
        let removed = lakebed_lake_export::remove(other.job.clone(), spec);
        self.runtime.block_on(removed).unwrap();
    }

    pub fn remove_together_with_a_job_for(&mut self, table: &str) {
        let (other, spec, _lake) = self.run_another_job(vec![name(table)]);
        assert!(self.task.is_none(), "the job still runs");
        self.runtime.block_on(async {
            let own = lakebed_lake_export::remove(self.job.job.clone(), self.spec.clone());
            tokio::try_join!(own, lakebed_lake_export::remove(other.job.clone(), spec)).unwrap();
        });
    }

    pub fn until(&self, what: &str, condition: impl FnMut(&Status) -> bool) -> Status {
        self.runtime.block_on(self.job.until(what, condition))
    }

    /// Waits until the lake has all commits. That also retries stopped tables.
    pub fn settle(&self) -> Status {
        self.job.refreshes.send_modify(|count| *count += 1);
        let request = *self.job.refreshes.borrow();
        self.until("a refresh", |status| status.refreshed == request)
    }

    fn index(&self, table: &str) -> usize {
        self.spec
            .tables
            .iter()
            .position(|name| name.name == table)
            .unwrap()
    }

    pub fn table(&self, table: &str) -> TableStatus {
        self.job.job.status.borrow().tables[self.index(table)].clone()
    }

    pub fn assert_notice(&self, table: &str, part: &str) {
        let notice = self.table(table).notice.unwrap_or_default();
        assert!(
            notice.contains(part),
            "{table} has the notice {notice:?} instead of {part:?}"
        );
    }

    pub fn assert_stopped(&self, table: &str, part: &str) {
        let index = self.index(table);
        self.until("a stopped table", |status| {
            status
                .tables
                .get(index)
                .is_some_and(|table| table.state == State::Failed)
        });
        let error = self.settle().tables[index].error.clone().unwrap_or_default();
        assert!(
            error.contains(part),
            "{table} has the error {error:?} instead of {part:?}"
        );
    }

    /// Waits for the lake, and records for [`World::verify`] that a table must now equal Postgres.
    pub fn expect(&mut self, table: &str) {
        self.expect_query(table, &format!("table {}", name(table).sql()));
    }

    pub fn expect_query(&mut self, table: &str, query: &str) {
        let (lsn, index) = (self.lsn(), self.index(table));
        let has_all = |status: &Status| {
            let table = status.tables.get(index);
            table.is_some_and(|table| table.state == State::Following && table.lsn >= Some(lsn))
        };
        let mut status = self.job.job.status.borrow().clone();
        if !has_all(&status) {
            status = self.settle();
        }
        assert!(has_all(&status), "{status:#?}");
        let contents = self.contents(query);
        assert_eq!(
            status.tables[index].rows,
            Some(contents.1.len() as u64),
            "the rows of {table}"
        );
        self.expected
            .push((table.to_owned(), status.tables[index].lsn.unwrap(), contents));
    }

    /// Compares the lake with all that was recorded. Returns the snapshots of each table that has an expectation.
    pub fn verify(&mut self) -> Vec<Vec<Snapshot>> {
        let is_expected = |name: &&TableName| self.expected.iter().any(|(table, ..)| *table == name.name);
        let tables: Vec<String> = self
            .spec
            .tables
            .iter()
            .filter(is_expected)
            .map(|name| name.name.clone())
            .collect();
        let mut requests = Vec::new();
        for table in &tables {
            let location = self.table(table).location.unwrap();
            requests.push(json!({"location": location, "history": true, "formats": ["delta"], "readers": ["deltalake"]}));
            let formats = if self.uses_all_readers {
                json!(["iceberg", "delta"])
            } else {
                json!([])
            };
            requests.push(json!({"location": location, "formats": formats, "spark": self.uses_spark}));
        }
        self.kill();
        let mut reader = python("read.py")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        reader
            .stdin
            .take()
            .unwrap()
            .write_all(json!(requests).to_string().as_bytes())
            .unwrap();
        let output = reader.wait_with_output().unwrap();
        assert!(output.status.success());
        let mut readings = serde_json::from_slice::<Vec<Vec<Snapshot>>>(&output.stdout)
            .unwrap()
            .into_iter();
        let mut histories = Vec::new();
        for table in &tables {
            let (history, newest) = (readings.next().unwrap(), readings.next().unwrap());
            for (_, lsn, contents) in self.expected.iter().filter(|(name, ..)| name == table) {
                let snapshot = history.iter().rfind(|snapshot| snapshot.lsn <= *lsn).unwrap();
                assert_eq!(snapshot.contents(), *contents, "{table} at {lsn}");
            }
            history
                .iter()
                .for_each(|snapshot| self.verify_version(table, snapshot));
            assert_eq!(
                newest.len(),
                4 * usize::from(self.uses_all_readers) + usize::from(self.uses_spark)
            );
            for snapshot in newest {
                let last = history.last().unwrap();
                let reader = &snapshot.reader;
                assert_eq!(
                    (snapshot.lsn, snapshot.contents()),
                    (last.lsn, last.contents()),
                    "{table} in {reader}"
                );
            }
            histories.push(history);
        }
        histories
    }

    fn verify_version(&self, table: &str, snapshot: &Snapshot) {
        let versions: Vec<_> = self
            .versions
            .iter()
            .filter(|version| version.table == table)
            .collect();
        if versions.is_empty() {
            return;
        }
        let first = versions
            .iter()
            .rposition(|version| version.after <= snapshot.lsn)
            .unwrap();
        let later = versions[first + 1..]
            .iter()
            .take_while(|version| version.before < snapshot.lsn);
        let contents = snapshot.contents();
        if !later.into_iter().any(|version| version.contents == contents) {
            assert_eq!(contents, versions[first].contents, "{table} at {}", snapshot.lsn);
        }
    }
}
