//! Values that could change unnoticed, columns that Postgres cannot take, corrupt files, and publications.

use std::time::Duration;

use lakebed_lake_spec::SyncMode;
use lakebed_lake_store::Store;
use parquet::file::metadata::ParquetMetaDataReader;

use crate::lab::{Lab, spec};

/// Python that writes a table at `p`, the job's options, and a part of the error, or of the rows followed by the notice.
type Case = [&'static str; 3];

const PACIFIC: &str = r#""source_time_zone": "America/Los_Angeles""#;
const TRUNCATE: &str = r#""truncate_nanoseconds": true"#;
const NANOSECONDS: &str = r#"column "v" has nanoseconds"#;
const LEGACY: &str = r#"column "v" has a date before 1582-10-15 or a timestamp before 1900"#;
const NO_ID: &str = r#"column "id" cannot be identified"#;
const LOCAL_PARTITION: &str = "delta(p, 'timestamp', java(parquet()), '2024-07-01 10:00:00')";
const INT96: &str = "delta(p, 'timestamp', parquet(1001, pa.timestamp('ns'), True))";
const NANOSECOND_PARTITION: &str = "t = Iceberg(p, pa.table({'id': [1], 'v': [datetime.min]})[:0], ['v'])
with bare_manifests(): add_file(t, [1001], id=[1])
use_version_3(t)";
const VARIANT: &str = "delta(p, 'variant', parquet({'metadata': b'1', 'value': b'0'}))";

const VALUES: &[Case] = &[
    [
        LOCAL_PARTITION,
        "",
        r#"column "v" has a partition value without a time zone"#,
    ],
    [
        "Delta(p, pa.table({'id': [1], 'v': pa.array([3600], pa.timestamp('s', 'UTC'))}), ['v'])",
        "",
        r#"T01:00:00+00:00"}] partition values of column "v""#,
    ],
    [LOCAL_PARTITION, PACIFIC, "2024-07-01T17:00:00+00:00"],
    [LOCAL_PARTITION, r#""columns": ["id"]"#, r#"[{"id":1}]"#],
    [
        "delta(p, 'timestamp', parquet(), '2024-11-03 01:30:00')",
        PACIFIC,
        "ambiguous",
    ],
    [
        "delta(p, 'timestamp', parquet(), '2024-07-01T10:00:00Z')",
        PACIFIC,
        "T10:00:00+00:00",
    ],
    [
        "delta(p, 'date', parquet(date(1582, 10, 14), version='2.4.8'))",
        "",
        LEGACY,
    ],
    [
        "delta(p, 'date', parquet(date(1582, 10, 15), version='2.4.8'))",
        "",
        r#""v":"1582-10-15""#,
    ],
    [
        "delta(p, 'date', parquet(date.min, version='3.0.0'))",
        "",
        "0001-01-01",
    ],
    [
        "kind = {'type': 'array', 'elementType': 'date', 'containsNull': True}
delta(p, kind, parquet([None, date.min], version='3.5.0', legacyDateTime=''))",
        "",
        LEGACY,
    ],
    [
        "delta(p, 'timestamp', parquet(datetime(1899, 1, 1), int96=True, version='3.0.1'))",
        "",
        LEGACY,
    ],
    [
        "delta(p, 'timestamp', parquet(datetime.min, int96=True, version='4.0.0', legacyINT96=''))",
        "",
        LEGACY,
    ],
    [
        "delta(p, 'timestamp', parquet(datetime.min, int96=True, version='3.1.0'))",
        "",
        "0001-01-01T00",
    ],
    [INT96, "", NANOSECONDS],
    [INT96, TRUNCATE, ":00.000001+"],
    [
        "delta(p, 'timestamp', parquet(1001, pa.timestamp('ns')))",
        "",
        NANOSECONDS,
    ],
    [
        "delta(p, 'timestamp', parquet(1000, pa.timestamp('ns')))",
        "",
        ":00.000001+",
    ],
    [NANOSECOND_PARTITION, "", NANOSECONDS],
    [
        NANOSECOND_PARTITION,
        TRUNCATE,
        r#":00.000001"}] column "v" is rounded down"#,
    ],
    [
        "delta(p, 'decimal(9,1)', parquet(Decimal('1.25')))",
        "",
        "more digits",
    ],
    ["delta(p, 'double', parquet(2**53 + 1))", "", "more digits"],
    ["delta(p, 'long', parquet(), mode='id')", "", NO_ID],
    [
        "t = Iceberg(p, one[:0]); t.import_file(one); edit(t, 'name-mapping', 'other')",
        "",
        NO_ID,
    ],
];

const COLUMNS: &[Case] = &[
    [
        "Delta(p, pa.table({'id': [1], 'xmin': [2]}), ['xmin'])",
        "",
        r#""xmin_":2}] column "xmin" is named"#,
    ],
    [
        "Delta(p, pa.table({'id': [1], 'é' * 32: [2]}))",
        "",
        r#"é":2}] column "é"#,
    ],
    [
        "Delta(p, pa.table({'id': [1], 'xmin': [2], 'xmin_': [3]}))",
        "",
        "would both be named",
    ],
    [
        "Delta(p, one, ['v'])",
        r#""rename": {"id": "v", "v": "id"}"#,
        r#"[{"v":1,"id":"a"}]"#,
    ],
    ["Delta(p, one)", r#""rename": {"w": "x"}"#, r#"no column "w""#],
    ["Delta(p, one)", r#""columns": ["v"]"#, "not in --columns"],
    [VARIANT, "", r#"[{"id":1}] column "v" has the type variant"#],
    [
        VARIANT,
        r#""columns": ["id", "v"]"#,
        r#"error: column "v" has the type variant"#,
    ],
    [
        "edit(Iceberg(p, one), 'string', 'geometry')",
        "",
        r#"[{"id":1}] column "v" has the type geometry"#,
    ],
    [
        "Iceberg(p, people([1, 2])).delete_equal(note=['first 2'])",
        r#""columns": ["id"]"#,
        r#"[{"id":1}]"#,
    ],
];

const ONE: &str = r#"[{"id":1,"v":"a"}]"#;
const FILES: &[Case] = &[
    [
        "v = 1
for _ in range(62): v = {'a': v}
delta(p, 'long', parquet(v))",
        "",
        "but a data file stores it as",
    ],
    ["with bare_manifests(): Iceberg(p, one, ['v'])", "", ONE],
    [
        "t = Iceberg(p, one, **{'format-version': '1'})
t.table.transaction().upgrade_table_version(2).commit_transaction(); use_version_3(t)",
        "",
        ONE,
    ],
    [
        "Iceberg(p, one, **{'write.avro.compression-codec': 'zstd'})",
        "",
        ONE,
    ],
    ["rewrite(Iceberg(p, one), 1)", "", ONE],
    [
        "rewrite(Iceberg(p, one), 0)",
        "",
        "but the table's metadata records",
    ],
    [
        r#"edit(Iceberg(p, one), 'version":2', 'version":9')"#,
        "",
        "format version 9 is not supported",
    ],
    [
        "edit(Iceberg(p, one, ['v']), 'source-id', 'source-ids')",
        "",
        r#"partition field "v""#,
    ],
    ["delta(p, 'long', parquet()[:-1] + b'E')", "", "encrypted Parquet"],
    [
        "delta(p, 'long', parquet()[:-5] + b'zPAR1')",
        "",
        "larger than 64 MiB",
    ],
    [
        "delta(p, 'long', footer(zigzag(2**30 - 1)))",
        "",
        "a list has more than",
    ],
    [
        "delta(p, {'type': 'array', 'elementType': 'long', 'containsNull': True}, long_list())",
        "",
        "more than 1 GiB",
    ],
    [
        "delta(p, {'type': 'array', 'elementType': 'boolean', 'containsNull': True}, skewed_list())",
        "",
        "some rows need more than 1 GiB",
    ],
    [
        "delta(p, 'string', shared_prefixes())",
        "",
        "some rows need more than 1 GiB",
    ],
    [
        "delta(p, array('string'), file_of({'id': [1], 'v': copies()}))",
        "",
        "brings its row to 1 GiB",
    ],
    [
        "delta(p, array('string'), file_of({'id': [1], 'v': copies(20)}))",
        "",
        r#"xxx"]}]"#,
    ],
    ["checkpoint(p, copies())", "", "a row group needs more than 2 GiB"],
    [
        "checkpoint(p, pa.array([['x' * 2**20]]), 2100, use_dictionary=False, data_page_size=2**24,
    column_encoding={'protocol.readerFeatures.list.element': 'DELTA_BYTE_ARRAY'})",
        "",
        "a row group needs more than 2 GiB",
    ],
    ["delta(p, 'long', nested(100_000))", "", "more than 64 levels"],
    [
        "delta(p, 'long', first_page(2**31 - 1, 1))",
        "",
        "data: a page has 2147483647 bytes",
    ],
    [
        "delta(p, 'long', first_page(8, 2**31 - 1))",
        "",
        "a dictionary counts more",
    ],
    [
        "Delta(p, one); Path(p, f'_delta_log/{0:020}.checkpoint.parquet').write_bytes(nested(100_000))",
        "",
        "more than 64 levels",
    ],
    [
        "delta(p, 'string', understated('gzip'))",
        "",
        "decompresses to more",
    ],
    [
        "delta(p, 'string', understated('brotli'))",
        "",
        "decompresses to more",
    ],
    [
        "delta(p, 'string', miscounted('DELTA_LENGTH_BYTE_ARRAY'))",
        "",
        "more lengths",
    ],
    [
        "delta(p, 'string', miscounted('DELTA_BYTE_ARRAY'))",
        "",
        "more lengths",
    ],
    [
        "delta(p, 'string', texts('DELTA_BYTE_ARRAY', 'brotli', '2.0'))",
        "",
        "text 299",
    ],
    [
        "delta(p, 'string', texts('DELTA_BYTE_ARRAY', 'gzip'))",
        "",
        "text 299",
    ],
    [
        "Delta(p, one); corrupt_checkpoint(p)",
        "",
        "a page has 2147483647 bytes",
    ],
    [
        "import os; Delta(p, one); os.truncate(f'{p}/_delta_log/{0:020}.json', 2**29 + 1)",
        "",
        "larger than 512 MiB",
    ],
    ["manifest_list(Iceberg(p, one), 'r', b'0')", "", "recursive"],
    [
        "manifest_list(Iceberg(p, one), {'type': 'array', 'items': 'null'}, zigzag(2**29))",
        "",
        "too large",
    ],
    [
        "manifest_list(Iceberg(p, one), {'type': 'fixed', 'name': 'f', 'size': 2**60}, b'0')",
        "",
        "truncated",
    ],
    [
        "manifest_list(Iceberg(p, one), 'int', zigzag(2**30) + bytes(9), b'snappy')",
        "",
        "256 MiB",
    ],
    [
        "manifest_list(Iceberg(p, one), 'int', b'0', b'xz')",
        "",
        r#"compression "xz" is not supported"#,
    ],
    [
        "t = Iceberg(p, one); f = t.first_file()
t.commit_deletes(str(local(f)), content=1, file_format='PUFFIN', record_count=1, referenced_data_file=f,
    content_offset=4, content_size_in_bytes=2**40)",
        "",
        "larger than 64 MiB",
    ],
];

#[tokio::test(flavor = "multi_thread")]
async fn a_source_arrives_unchanged_or_the_job_says_why() {
    let mut lab = Lab::new(None);
    lab.py(include_str!("rules.py"));
    lab.py(include_str!("edges.py"));
    lab.py("one = pa.table({'id': [1], 'v': ['a']})");
    let (home, mut failures) = (lab.directory.path().display().to_string(), Vec::new());
    for (index, [code, options, expected]) in VALUES.iter().chain(COLUMNS).chain(FILES).enumerate() {
        let name = format!("edge{index}");
        lab.py(&format!("p = '{home}/{name}'\n{code}"));
        let spec = spec(&format!("file://{home}/{name}"), &name, SyncMode::Snapshot);
        let status = lab.start_with(&spec, options).outcome(None).await;
        let notice = status.tables[0].notice.as_deref().unwrap_or_default();
        let actual = match status.error {
            Some(error) => format!("error: {error}"),
            None => format!(
                "{} {notice}",
                lab.sql(&format!("select json_agg(t) from {name} t"))
            ),
        };
        if !actual.contains(expected) {
            failures.push(format!("{code} with {{{options}}}: {actual}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");

    let fixed = spec(
        &format!("file://{home}/metadata/v1.metadata.json"),
        "fixed",
        SyncMode::Continuous,
    );
    let error = (&mut lab.start(&fixed).task).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("never changes"), "{error}");

    // A huge count at any place in a footer must not end this process.
    let file = std::fs::read(format!("{home}/edge0/data")).unwrap();
    let (store, mut refused) = (Store::open(&format!("file://{home}"), &[]).unwrap(), 0);
    for start in 0..file.len() - 14 {
        let mut corrupt = file.clone();
        corrupt[start..start + 6].copy_from_slice(b"\xfc\xfe\xff\xff\xff\x07");
        match store
            .parquet_footer("edge0/data", file.len() as u64, Some(corrupt.into()))
            .await
        {
            Ok(footer) => drop(ParquetMetaDataReader::decode_metadata(&footer)),
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 100, "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn refreshes_work_under_publications_and_renames() {
    let mut lab = Lab::new(None);
    for (name, mode, publication, identity) in [
        ("keyless", SyncMode::Snapshot, "all tables", "f"),
        ("keyed", SyncMode::Triggered, "all tables", "d"),
        (
            "filtered",
            SyncMode::Triggered,
            "table filtered where (score > 7)",
            "f",
        ),
        ("listed", SyncMode::Triggered, "table listed (note)", "d"),
    ] {
        let mut spec = lab.table("Delta", name, "people([1, 2])", mode);
        if mode == SyncMode::Snapshot {
            spec.primary_key.clear();
        }
        let job = lab.start(&spec);
        job.loaded().await;
        lab.sql(&format!("create publication p for {publication}"));
        let notice = lab.follow(&job, "t.overwrite(people([2, 3]))").await;
        assert_eq!(notice.is_some(), name == "listed", "{notice:?}");
        assert_eq!(
            lab.sql(&format!(
                "select relreplident from pg_class where relname = '{name}'"
            )),
            identity
        );
        if name == "filtered" {
            lab.sql("alter publication p set table filtered (id, note)");
            assert_eq!(lab.follow(&job, "t.overwrite(people([5]))").await, None);
        }
        if name == "listed" {
            // Subscribers would keep the old rows.
            lab.sql("alter publication p set (publish = 'insert, delete')");
            lab.py("t.append(people([4]))");
            job.request();
            job.fails_with("publish all columns").await;
        }
        lab.sql("drop publication p");
    }

    let spec = lab.table(
        "Delta",
        "renamed",
        "people([1, 4], xmin=5), ['city']",
        SyncMode::Triggered,
    );
    let job = lab.start_with(
        &spec,
        r#""columns": ["id", "city", "xmin"], "rename": {"id": "k", "city": "town"}"#,
    );
    let notice = job.loaded().await.notice;
    lab.py("t.overwrite(people([4, 8], xmin=6))");
    assert_eq!(job.refresh().await.notice, notice);
    assert_eq!(
        lab.sql("select * from renamed order by k, town, xmin_"),
        "4|Zürich|6\n8|Zürich|6"
    );
    assert!(lab.again(&job).loaded().await.notice.unwrap().contains("xmin_"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_of_an_earlier_release_continues_and_reports_doubtful_rows() {
    let mut lab = Lab::new(None);
    lab.py(include_str!("edges.py"));
    let home = lab.directory.path().display().to_string();
    let modern = "delta(p, 'date', parquet(date.min, version='3.4.8'))";
    let legacy = modern.replace("3.4.8", "2.4.8");
    for (name, second, expected) in [
        ("calendar", legacy.as_str(), LEGACY),
        ("zoned", LOCAL_PARTITION, "read as UTC"),
        ("nanos", INT96, ""),
    ] {
        lab.py(&format!("p = '{home}/{name}'; {modern}"));
        let old = lab.start(&spec(&format!("file://{home}/{name}"), name, SyncMode::Triggered));
        old.loaded().await;
        lab.sql(r#"update lakebed.synced_tables set state = state || '{"format": 1}'"#);
        lab.py(&format!("import shutil; shutil.rmtree(p); {second}"));
        let job = lab.again(&old);
        job.loaded().await;
        job.refresh().await;
        let mut status = job.test.job.status.subscribe();
        let noticed = status.wait_for(|status| {
            status.tables[0]
                .notice
                .as_deref()
                .unwrap_or_default()
                .contains(expected)
        });
        tokio::time::timeout(Duration::from_secs(120), noticed)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            lab.sql("select distinct state -> 'format' from lakebed.synced_tables"),
            "1"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_source_neither_drops_a_column_nor_deletes_other_rows() {
    let mut lab = Lab::new(None);
    lab.py(include_str!("edges.py"));
    let spec = lab.table("Iceberg", "changed", "people([1])", SyncMode::Triggered);
    let job = lab.start(&spec);
    job.loaded().await;
    lab.follow(&job, "f = t.first_file(); t.append(people([2]))")
        .await;
    lab.follow(&job, "t.table.delete('id = 1'); replace_id(f, 2)")
        .await;

    lab.py("edit(t, 'string', 'geometry')");
    job.request();
    job.fails_with("to have it loaded without that column").await;
}
