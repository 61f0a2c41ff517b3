//! Types and names, and those that Postgres cannot hold.

use lakebed_lake_spec::{SyncMode, TableName};
use lakebed_pgtest::Installation;

use crate::lab::{FORMATS, Lab, spec};

/// Name, type, and the text of the first two rows.
const COLUMNS: [[&str; 4]; 21] = [
    [r#""a ""b"".c 名""#, "text", "é\t\\\n", ""],
    ["flag", "boolean", "true", "false"],
    ["small", "smallint", "-128", "127"],
    ["medium", "integer", "-2147483648", "2147483647"],
    ["large", "bigint", "-9223372036854775808", "9223372036854775807"],
    ["single", "real", "0.1", "Infinity"],
    ["double", "double precision", "-1e+300", "NaN"],
    ["money", "numeric", "-10000.01", "0.00"],
    [
        "wide",
        "numeric",
        "99999999999999999999999999999.999999999",
        "0.000000001",
    ],
    ["day", "date", "0001-01-01", "9999-12-31"],
    [
        "local",
        "timestamp without time zone",
        "2024-02-29 01:02:03.4567",
        "1969-12-31 23:59:59.999999",
    ],
    [
        "zoned",
        "timestamp with time zone",
        "2024-02-29 01:02:03.4567+00",
        "0001-01-01 00:00:00+00",
    ],
    ["raw", "bytea", r"\x00ff", r"\x"],
    ["numbers", "bigint[]", "{1,NULL,3}", "{}"],
    ["amounts", "numeric[]", "{1.5}", "{NULL}"],
    ["ragged", "jsonb[]", r#"{[1],"[2, 3]",NULL}"#, "{[]}"],
    [
        "record",
        "jsonb",
        r#"{"f": 0.1, "n": -0.05, "at": "2024-02-29T01:02:03.4567+00:00", "on": "0001-01-01", "a\"b": ["\\\"\n"], "raw": "\\x00ff"}"#,
        r#"{"f": "NaN", "n": null, "at": null, "on": null, "a\"b": null, "raw": null}"#,
    ],
    ["labels", "jsonb", r#"{"1": "a", "2": null}"#, "{}"],
    // Only Iceberg has these.
    ["clock", "time without time zone", "23:59:59.999999", "00:00:00"],
    ["code", "bytea", r"\x6162", r"\x0000"],
    [
        "token",
        "uuid",
        "00000000-0000-0000-0000-000000000001",
        "ffffffff-ffff-ffff-ffff-ffffffffffff",
    ],
];

#[tokio::test(flavor = "multi_thread")]
async fn every_type_and_name_survives() {
    let mut lab = Lab::new(None);
    for installation in Installation::default_15().or_all_majors() {
        lab.use_postgres(&installation);
        for (format, count, is_iceberg) in [("Iceberg", 21, "True"), ("Delta", 18, "False")] {
            let name = format!("{format} é {}", installation.major);
            let mut spec = lab.table(
                format,
                &name,
                &format!("every_type({is_iceberg})"),
                SyncMode::Triggered,
            );
            spec.table = TableName {
                schema: "a \"b\".'c'".to_owned(),
                name: format!("表.{name}"),
            };
            let job = lab.start(&spec);
            assert_eq!(job.loaded().await.rows, Some(3));
            // All rows pass through the comparison, and are equal.
            let (table, client) = (spec.table.sql(), lab.session().await);
            let writers = format!("select string_agg(xmin::text, ',' order by id) from {table}");
            let before = lab.sql(&writers);
            lab.py(&format!("t.overwrite(every_type({is_iceberg}))"));
            assert_eq!(job.refresh().await.notice, None);
            assert_eq!(lab.sql(&writers), before);

            for &[column, ty, first, second] in &COLUMNS[..count] {
                let query =
                    format!("select pg_typeof({column})::text, {column}::text from {table} order by id");
                let rows = client.client.query(&query, &[]).await.unwrap();
                let values: Vec<Option<&str>> = rows.iter().map(|row| row.get(1)).collect();
                assert_eq!(values, [Some(first), Some(second), None], "{format} {column}");
                let ty = if column == "small" && format == "Iceberg" {
                    "integer"
                } else {
                    ty
                };
                assert_eq!(rows[0].get::<_, &str>(0), ty, "{format} {column}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_sources_give_clear_errors_and_change_nothing() {
    let mut lab = Lab::new(None);
    let cases = [
        ("'v': ['secret\\0']", "column \"v\" has text with a NUL"),
        (
            "'v': [{'inner': 'secret\\0'}]",
            "column \"v\" has text with a NUL",
        ),
        (
            "'v': pa.array([-2**62], pa.timestamp('us'))",
            "column \"v\" has a value outside the range",
        ),
        (
            "'v': pa.array([-3_000_000], pa.date32())",
            "column \"v\" has a value outside the range",
        ),
    ];
    for (index, (column, expected)) in cases.into_iter().enumerate() {
        lab.py(&format!("rows = pa.table({{'id': [1], {column}}})"));
        let spec = lab.table("Iceberg", &format!("bad{index}"), "rows[:0]", SyncMode::Snapshot);
        lab.py("t.import_file(rows)");
        assert!(!lab.start(&spec).fails_with(expected).await.contains("secret"));
    }
    let keyless = lab.table("Delta", "keyless", "pa.table({'v': [1]})", SyncMode::Triggered);
    lab.start(&keyless).fails_with("no column \"id\"").await;
    let missing = lab.directory.path().join("missing");
    let nowhere = spec(
        &format!("file://{}", missing.display()),
        "missing",
        SyncMode::Snapshot,
    );
    lab.start(&nowhere).fails_with("does not exist").await;
    assert!(!missing.exists());
    assert_eq!(
        lab.sql("select count(*) from pg_tables where schemaname = 'public'"),
        "0"
    );

    lab.sql("create table mine as select 1 as id");
    let mine = lab.table("Delta", "mine", "people([5])", SyncMode::Snapshot);
    let job = lab.start(&mine);
    job.fails_with("this job did not create it").await;
    job.task.abort();
    lakebed_lake_sync::remove(job.test.job.clone(), mine)
        .await
        .unwrap();
    assert_eq!(lab.sql("table mine"), "1");

    for (format, mode) in FORMATS.into_iter().zip([SyncMode::Snapshot, SyncMode::Triggered]) {
        let spec = lab.table(format, format, "people([1, 987654])", mode);
        let job = lab.start(&spec);
        job.loaded().await;
        for (rows, expected) in [
            ("[2, 987654]", "duplicate keys"),
            ("[3, 3]", "duplicate keys"),
            ("[4, None]", "null in key column \"id\""),
        ] {
            let contents = format!("select * from {} order by id", spec.table.sql());
            let before = lab.sql(&contents);
            lab.py(&format!("t.append(people({rows}, 'second'))"));
            job.request();
            assert!(!job.fails_with(expected).await.contains("987654"));
            assert_eq!(lab.sql(&contents), before);
            lab.follow(&job, "t.overwrite(people([1, 987654]))").await;
        }
    }
}
