//! Names, types and statistics, as the readers see them.

use std::collections::HashSet;
use std::os::unix::fs::FileExt;

use lakebed_lake_spec::TableName;
use lakebed_lake_table::{Error, Schema, Type, directory};
use lakebed_pgtest::is_full_run;
use parquet::file::metadata::ParquetMetaDataReader;
use serde_json::json;

use crate::support::{BOTH, Content, Row, Site, field, numbers, read, stamp};
use crate::values::{SAMPLES, kinds};

const NAMES: [&str; 12] = [
    "Order",
    "a.b",
    "a/b",
    "a%2Fb",
    "a b",
    "\"q'",
    "表",
    "..",
    "_hidden",
    "1st",
    "a,b;{}()=\t\n",
    "c2",
];

fn named(schema: &str, name: &str) -> TableName {
    TableName {
        schema: schema.to_owned(),
        name: name.to_owned(),
    }
}

#[test]
fn directories_are_distinct_and_need_no_escaping() {
    assert_eq!(directory(&named("public", "order_lines2")), "public/order_lines2");
    let mut seen = HashSet::new();
    for name in NAMES.into_iter().chain(["order", "ORDER", "a_b", "hidden", "."]) {
        let path = directory(&named(name, name));
        assert!(path.split('/').count() == 2 && !path.starts_with('_'), "{path}");
        assert!(
            path.bytes()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || b"_-/".contains(&c)),
            "{path}"
        );
        assert!(seen.insert(path));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn names_types_and_statistics_reach_the_readers() {
    let site = Site::new(BOTH);
    let (mut requests, mut expected) = (Vec::new(), Vec::new());

    // Odd names, and a table without rows.
    for (name, rows) in [(named("Mé.x", "\"表\" 100%/."), 3), (named("public", "empty"), 0)] {
        let fields = (1..)
            .zip(NAMES)
            .map(|(id, name)| field(id, name, Type::Long))
            .collect();
        let content = Content {
            schema: Schema { fields, key: vec![] },
            rows: (0..rows)
                .map(|row| (1..=12).map(|id| (id, row * 100 + i64::from(id))).collect())
                .collect(),
        };
        let mut mirror = site.try_open(&name).await.unwrap();
        mirror.replace(content.schema.clone()).await.unwrap();
        mirror.append(content.all()).await.unwrap();
        mirror.commit(stamp(1)).await.unwrap();
        requests.push(site.request(&mirror));
        expected.push(content);
    }

    // Each sample is alone in a file with a null, so a wrong bound loses it.
    let mut content = Content::numbers(0..0);
    content.schema.fields.extend(
        (2..)
            .zip(kinds())
            .map(|(id, kind)| field(id, &format!("f{id}"), kind)),
    );
    let mut mirror = site.open().await;
    mirror.replace(content.schema.clone()).await.unwrap();
    for sample in 0..SAMPLES {
        let rows = [
            content.ids().into_iter().map(|id| (id, sample)).collect(),
            Row::from([(1, 10 + sample)]),
        ];
        mirror.append(content.batch(&rows, &content.ids())).await.unwrap();
        mirror.commit(stamp(1)).await.unwrap();
        content.rows.extend(rows);
    }
    let filters: [(String, &[i64]); 11] = [
        ("id >= 0".to_owned(), &[0, 1, 2, 3, 10, 11, 12, 13]),
        ("f3 is null".to_owned(), &[10, 11, 12, 13]),
        ("f3 < 0".to_owned(), &[0]),
        ("f6 = 128.50".to_owned(), &[3]),
        ("f7 < 0.0000000000".to_owned(), &[0, 1]),
        ("f8 >= '2023-11-14'".to_owned(), &[2, 3]),
        ("f9 = '2023-11-14T22:13:20.123999'".to_owned(), &[3]),
        ("f9 = '1969-12-31T23:59:59.999999'".to_owned(), &[0]),
        ("f10 = '2023-11-14T22:13:20.000001+00:00'".to_owned(), &[2]),
        (format!("f11 = '{}'", "z".repeat(100)), &[2]),
        (format!("f11 = 'x{}'", "表".repeat(40)), &[3]),
    ];
    for (filter, ids) in filters {
        let mut request = site.request(&mirror);
        request["filter"] = filter.into();
        requests.push(request);
        let mut matching = content.clone();
        matching.rows.retain(|row| ids.contains(&row[&1]));
        expected.push(matching);
    }

    // The readers do skip files: they do not miss one that the filter excludes.
    let pruned = Site::new(BOTH);
    let mut mirror = pruned.filled(0..5).await;
    let first = pruned.files("data").remove(0);
    mirror.append(Content::numbers(5..9).all()).await.unwrap();
    mirror.commit(stamp(2)).await.unwrap();
    std::fs::remove_file(pruned.path("data").join(first)).unwrap();
    requests.push(json!({"location": mirror.location(), "filter": "id > 5"}));
    expected.push(Content::numbers(6..9));

    // Names that differ only in case.
    let mut cased = Content::numbers(0..0);
    cased.schema.fields = (1..)
        .zip(["id", "ID", "id_2"])
        .map(|(id, name)| field(id, name, Type::Long))
        .collect();
    cased.rows = vec![Row::from([(1, 1), (2, 2), (3, 3)])];
    let mut mirror = site.try_open(&named("public", "cased")).await.unwrap();
    mirror.replace(cased.schema.clone()).await.unwrap();
    mirror.append(cased.all()).await.unwrap();
    mirror.commit(stamp(1)).await.unwrap();
    requests.push(site.request(&mirror));

    for request in &mut requests {
        request["spark"] = is_full_run().into();
    }
    let mut tables = read(&requests);
    for reading in tables.pop().unwrap() {
        cased.check_rows(&reading, "case");
        match reading["reader"].as_str().unwrap() {
            "pyiceberg" => cased.check(&reading, "case"),
            "deltalake" => assert_eq!(reading["columns"][1]["name"], "ID_3"),
            _ => {}
        }
    }
    for ((request, content), readings) in requests.iter().zip(expected).zip(tables) {
        assert_eq!(readings.len(), 4 + usize::from(is_full_run()));
        readings
            .iter()
            .for_each(|reading| content.check(reading, &request.to_string()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn impossible_schemas_are_refused() {
    let site = Site::new(BOTH);
    site.filled(0..1).await;
    let list = |element| Type::List(Box::new(element));
    for fields in [
        vec![],
        vec![field(1, "id", Type::Int)],
        vec![field(2, "a", Type::Int), field(3, "a", Type::Int)],
        vec![field(
            2,
            "a",
            Type::Decimal {
                precision: 39,
                scale: 0,
            },
        )],
        vec![field(2, "a", list(list(Type::Int)))],
        vec![field(2, "a", list(Type::Int)), field(3, "a.element", Type::Int)],
    ] {
        let result = site
            .open()
            .await
            .evolve(Schema {
                fields: fields.clone(),
                key: vec![],
            })
            .await;
        assert!(matches!(result, Err(Error::Schema(_))), "{fields:?}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_ends_a_clash_with_a_physical_name() {
    let site = Site::new(BOTH);
    let mut mirror = site.filled(0..1).await;
    let mut schema = Content::numbers(0..0).schema;
    schema.fields[0].name = "c1".to_owned();
    assert_eq!(mirror.reused_name(&schema), None);
    schema.fields[0].name = "c2".to_owned();
    mirror.evolve(schema.clone()).await.unwrap();
    mirror.commit(stamp(2)).await.unwrap();
    assert_eq!(site.open().await.reused_name(&schema), Some("c2"));
    mirror.replace(schema.clone()).await.unwrap();
    mirror.commit(stamp(3)).await.unwrap();
    assert_eq!(site.open().await.reused_name(&schema), None);
    let stored = json!([{"column": 2, "element": null, "has_long_name": true}]);
    assert_eq!(site.record()["snapshot"]["layout"]["ids"], stored);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_offset_index_fails_only_its_table() {
    let site = Site::new(BOTH);
    site.filled(0..5).await;
    let path = site.path("data").join(site.files("data").remove(0));
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let footer = ParquetMetaDataReader::new().parse_and_finish(&file).unwrap();
    let start = footer.row_group(0).column(0).offset_index_offset().unwrap();
    // A list of 2^31 - 1 pages.
    file.write_all_at(b"\x19\xfc\xff\xff\xff\xff\x07", start.cast_unsigned())
        .unwrap();
    let error = site
        .open()
        .await
        .fetch(numbers([1]), &[1], 1 << 20)
        .await
        .unwrap_err();
    assert!(
        format!("{error:?}").contains("invalid Parquet offset index"),
        "{error:?}"
    );
}
