//! A bucket and a catalog, both of which lose responses.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use lakebed_lake_spec::{Catalog, TableName};
use lakebed_lake_table::{Error, Mirror, Type};
use lakebed_laketest::python;
use lakebed_pgtest::run;
use lakebed_s3test::{Fault, FaultyProxy, S3Server};
use serde_json::{Value, json};

use crate::support::{BOTH, Content, Site, field, numbers, read, settle, stamp, table};

/// Deletes the row `lsn`, and adds one.
async fn change(mirror: &mut Mirror, lsn: i64) -> Result<(), Error> {
    mirror.delete(numbers([lsn])).await?;
    mirror.append(numbers([100 + lsn])).await?;
    mirror.commit(stamp(lsn as u64)).await
}

fn set_faults(url: &str, faults: &[&str]) {
    let (mut stream, body) = (
        TcpStream::connect(url.trim_start_matches("http://")).unwrap(),
        json!(faults).to_string(),
    );
    write!(
        stream,
        "POST /faults HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    stream.read_to_end(&mut Vec::new()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_to_a_bucket_and_a_catalog_happen_once() {
    let mut listed = Site::new(BOTH);
    let mut command = python("catalog.py");
    let mut server = command
        .arg(listed.home.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let s3 = S3Server::start();
    let proxy = FaultyProxy::start(&s3.address);
    proxy.set(
        |seen| match seen.method == "PUT" && seen.target.ends_with("2.json") {
            true => Fault::AnswerLost,
            false => Fault::None,
        },
    );
    let mut bucket = Site::new(BOTH);
    bucket.options.location = S3Server::store(&proxy.address, "lake");
    bucket.options.retention = Duration::ZERO;
    let mut mirror = bucket.filled(0..20).await;
    for lsn in 2..12 {
        change(&mut mirror, lsn).await.unwrap();
        if lsn % 4 == 3 {
            mirror = bucket.open().await;
            settle(&mut mirror).await;
        }
    }
    assert!(
        proxy
            .seen()
            .iter()
            .any(|(_, fault)| matches!(fault, Fault::AnswerLost))
    );
    let mut requests = vec![bucket.request(&mirror)];

    let url = BufReader::new(server.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    listed.options.catalog = Some(Catalog {
        url: url.clone(),
        warehouse: None,
        secret: None,
    });
    listed.options.namespace = Some("shop".to_owned());
    listed.options.retention = Duration::ZERO;
    set_faults(&url, &["lose", "none", "fail", "conflict", "hang up"]);
    let mut mirror = listed.filled(0..20).await;
    for lsn in 2..11 {
        change(&mut mirror, lsn).await.unwrap();
    }
    // The commit is in the journal, and reaches the catalog when the table is opened again.
    set_faults(&url, &["fail"; 4]);
    assert!(matches!(change(&mut mirror, 11).await, Err(Error::Other(_))));
    let mut mirror = listed.open().await;
    assert_eq!(mirror.stamp(), Some(&stamp(11)));
    let mut content = Content::numbers((0..2).chain(12..20).chain(102..112));
    let before = content.clone();
    content
        .schema
        .fields
        .push(field(2, "tags", Type::List(Box::new(Type::String))));
    mirror.evolve(content.schema.clone()).await.unwrap();
    mirror.commit(stamp(12)).await.unwrap();
    settle(&mut mirror).await;
    let catalog = json!({"url": url, "namespace": "shop", "name": "t"});
    requests.push(json!({"location": mirror.location(), "catalog": catalog, "history": true}));

    let namesake = TableName {
        schema: "other".to_owned(),
        ..table()
    };
    assert!(matches!(listed.try_open(&namesake).await, Err(Error::Foreign(_))));

    let tables = read(&requests);
    for (readings, (content, lsn, readers)) in tables.iter().zip([(before, 11, 2), (content, 12, 4)]) {
        assert_eq!(readings.len(), readers);
        for reading in readings {
            assert_eq!(reading["lsn"], lsn);
            content.check(reading, "remote");
        }
    }
    drop(server.stdin.take());
    server.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn comments_properties_tags_and_branches_in_a_catalog_are_kept() {
    let mut site = Site::new(BOTH);
    let mut command = python("catalog.py");
    let mut server = command
        .arg(site.home.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let url = BufReader::new(server.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    site.options.catalog = Some(Catalog {
        url: url.clone(),
        warehouse: None,
        secret: None,
    });
    site.options.retention = Duration::ZERO;
    let user = |action: &str| -> Value {
        serde_json::from_str(&run(python("annotate.py").args([&url, action]))).unwrap()
    };

    let mut mirror = site.filled(0..4).await;
    change(&mut mirror, 2).await.unwrap();
    change(&mut mirror, 3).await.unwrap();
    user("annotate");
    set_faults(&url, &["move tag"]);
    settle(&mut mirror).await;
    assert_eq!(mirror.holders(), ["audit", "moved", "trial"]);

    let mut mirror = site.open().await;
    let mut schema = Content::numbers(0..0).schema;
    schema.fields = vec![field(1, "key", Type::Long), field(2, "more", Type::Int)];
    mirror.evolve(schema).await.unwrap();
    mirror.commit(stamp(4)).await.unwrap();
    mirror.start_purge();
    settle(&mut mirror).await;
    let expected = json!({
        "comments": {"key": "the key", "more": null},
        "owner": "finance",
        "rows": {"audit": [0, 1, 3, 102], "moved": [0, 1, 2, 3], "trial": [0, 1, 2, 3], "main": [0, 1, 102, 103]},
    });
    assert_eq!(user("untag"), expected);
    settle(&mut mirror).await;
    assert!(mirror.holders().is_empty());
    assert_eq!(
        site.files("data").len(),
        site.record()["snapshot"]["files"].as_array().unwrap().len()
    );

    assert!(mirror.take_warnings().is_empty());
    mirror.commit(stamp(5)).await.unwrap();
    set_faults(&url, &["move tag"]);
    settle(&mut mirror).await;
    assert!(mirror.take_warnings()[0].contains(r#"["moved"] are lost"#));

    user("add-column");
    assert!(matches!(mirror.commit(stamp(6)).await, Err(Error::Foreign(_))));
    drop(server.stdin.take());
    server.wait().unwrap();
}
