//! A lake in a temporary directory, the expected content of a table, and the readers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use arrow_array::RecordBatch;
use lakebed_lake_spec::{Format, TableName};
use lakebed_lake_table::{Field, Lake, Mirror, Options, Schema, Stamp, Type, directory};
use lakebed_laketest::python;
use lakebed_pgtest::{DEADLINE, run};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::values;

pub const BOTH: &[Format] = &[Format::Iceberg, Format::Delta];

pub struct Site {
    pub home: TempDir,
    pub options: Options,
    pub epoch: u64,
}

impl Site {
    pub fn new(formats: &[Format]) -> Site {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join("scratch")).unwrap();
        let options = Options {
            location: format!("file://{}/lake", home.path().display()),
            environment: ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
                .map(|key| (key.to_owned(), "test".to_owned()))
                .into(),
            formats: formats.to_vec(),
            catalog: None,
            namespace: None,
            secrets: None,
            cluster: "test".to_owned(),
            job: 1,
            scratch: home.path().join("scratch"),
            memory_bytes: 64 << 10,
            retention: Duration::from_secs(3600),
        };
        Site {
            home,
            options,
            epoch: 0,
        }
    }

    pub async fn lake(&self) -> Lake {
        Lake::open_in_epoch(self.options.clone(), self.epoch)
            .await
            .unwrap()
    }

    pub async fn try_open(&self, name: &TableName) -> lakebed_lake_table::Result<Mirror> {
        Mirror::open(&self.lake().await, name).await
    }

    pub async fn open(&self) -> Mirror {
        self.try_open(&table()).await.unwrap()
    }

    /// A table with one commit of these numbers, at LSN 1.
    pub async fn filled(&self, rows: std::ops::Range<i64>) -> Mirror {
        let mut mirror = self.open().await;
        mirror.replace(Content::numbers(0..0).schema).await.unwrap();
        mirror.append(numbers(rows)).await.unwrap();
        mirror.commit(stamp(1)).await.unwrap();
        mirror
    }

    pub fn path(&self, below: &str) -> PathBuf {
        self.home
            .path()
            .join("lake")
            .join(directory(&table()))
            .join(below)
    }

    pub fn files(&self, below: &str) -> Vec<String> {
        let entries = std::fs::read_dir(self.path(below)).into_iter().flatten();
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    /// The newest record of the journal.
    pub fn record(&self) -> Value {
        let name = self.files("_lakebed/journal").pop().unwrap();
        serde_json::from_slice(&std::fs::read(self.path("_lakebed/journal").join(name)).unwrap()).unwrap()
    }

    pub fn request(&self, mirror: &Mirror) -> Value {
        let parameters = self
            .options
            .location
            .split_once('?')
            .map_or(String::new(), |(_, rest)| format!("?{rest}"));
        json!({"location": mirror.location() + &parameters, "formats": self.options.formats})
    }
}

pub fn table() -> TableName {
    TableName {
        schema: "public".to_owned(),
        name: "t".to_owned(),
    }
}

pub fn stamp(lsn: u64) -> Stamp {
    Stamp {
        timeline: "first".to_owned(),
        lsn,
        state: format!("state {lsn}"),
    }
}

pub fn field(id: i32, name: &str, kind: Type) -> Field {
    Field {
        id,
        name: name.to_owned(),
        kind,
    }
}

pub fn numbers(rows: impl IntoIterator<Item = i64>) -> RecordBatch {
    Content::numbers(rows).all()
}

/// Maintains a table until no compaction is due.
pub async fn settle(mirror: &mut Mirror) {
    let start = Instant::now();
    while mirror.maintain().await.unwrap() {
        assert!(start.elapsed() < DEADLINE, "a compaction does not end");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// By field ID, with the numbers of [`values::array`]. A missing field is null.
pub type Row = BTreeMap<i32, i64>;

#[derive(Clone)]
pub struct Content {
    pub schema: Schema,
    pub rows: Vec<Row>,
}

impl Content {
    pub fn numbers(rows: impl IntoIterator<Item = i64>) -> Content {
        Content {
            schema: Schema {
                fields: vec![field(1, "id", Type::Long)],
                key: vec![1],
            },
            rows: rows.into_iter().map(|id| Row::from([(1, id)])).collect(),
        }
    }

    pub fn ids(&self) -> Vec<i32> {
        self.schema.fields.iter().map(|field| field.id).collect()
    }

    pub fn batch(&self, rows: &[Row], ids: &[i32]) -> RecordBatch {
        let column = |id: &i32| {
            let field = self.schema.fields.iter().find(|field| field.id == *id).unwrap();
            (
                &field.name,
                values::array(&field.kind, rows.iter().map(|row| row.get(id).copied()).collect()),
                true,
            )
        };
        RecordBatch::try_from_iter_with_nullable(ids.iter().map(column)).unwrap()
    }

    pub fn all(&self) -> RecordBatch {
        self.batch(&self.rows, &self.ids())
    }

    pub fn check_rows(&self, reading: &Value, context: &str) {
        let column = |field: &Field| {
            values::texts(
                &field.kind,
                self.rows.iter().map(|row| row.get(&field.id).copied()).collect(),
            )
        };
        let columns: Vec<_> = self.schema.fields.iter().map(column).collect();
        let row = |row: usize| Value::from_iter(columns.iter().map(|column| column[row].clone())).to_string();
        let mut expected: Vec<_> = (0..self.rows.len()).map(row).collect();
        let mut found: Vec<_> = reading["rows"]
            .as_array()
            .unwrap()
            .iter()
            .map(Value::to_string)
            .collect();
        expected.sort();
        found.sort();
        let context = format!("{context}: {} at LSN {}", reading["reader"], reading["lsn"]);
        assert_eq!(found.len(), expected.len(), "{context}");
        for (found, expected) in found.iter().zip(&expected) {
            assert_eq!(found, expected, "{context}");
        }
    }

    pub fn check(&self, reading: &Value, context: &str) {
        let column = |field: &Field| json!({"name": field.name, "type": values::name(&field.kind)});
        let columns = Value::from_iter(self.schema.fields.iter().map(column));
        assert_eq!(
            reading["columns"], columns,
            "{context}: {} at LSN {}",
            reading["reader"], reading["lsn"]
        );
        self.check_rows(reading, context);
    }
}

/// For each request, what each reader sees.
pub fn read(requests: &[Value]) -> Vec<Vec<Value>> {
    let input = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&input, json!(requests).to_string()).unwrap();
    let tables: Vec<Vec<Value>> = serde_json::from_str(&run(python("read.py").arg(input.path()))).unwrap();
    assert!(tables.len() == requests.len() && tables.iter().all(|readings| !readings.is_empty()));
    tables
}
