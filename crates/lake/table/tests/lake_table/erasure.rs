//! Deleted values leave every file.

use std::fs;
use std::time::{Duration, SystemTime};

use lakebed_lake_spec::Format;
use lakebed_lake_table::{Mirror, Type};
use lakebed_laketest::python;
use lakebed_pgtest::run;

use crate::support::{BOTH, Content, Row, Site, field, numbers, read, settle, stamp};

/// The files with the string of sample 2, which is also its column's upper bound.
fn holders<'a>(sites: impl IntoIterator<Item = &'a Site>) -> String {
    run(python("search.py")
        .arg("z".repeat(30))
        .args(sites.into_iter().map(|site| site.path(""))))
}

/// The first row has the value to erase.
async fn filled(site: &Site) -> (Mirror, Content) {
    let mut content = Content::numbers(0..5);
    content.schema.fields.push(field(2, "email", Type::String));
    content.rows[0] = Row::from([(1, 0), (2, 2)]);
    let mut mirror = site.open().await;
    mirror.replace(content.schema.clone()).await.unwrap();
    mirror.append(content.all()).await.unwrap();
    mirror.commit(stamp(1)).await.unwrap();
    (mirror, content)
}

/// Leaves the newest record as a released worker writes it.
fn downgrade(site: &Site) {
    let mut record = site.record();
    record["format"] = 1.into();
    for (files, key) in [("files", "stale_since_unix_ms"), ("delete_files", "target")] {
        for file in record["snapshot"][files].as_array_mut().unwrap() {
            file.as_object_mut().unwrap().remove(key);
        }
    }
    let name = site.files("_lakebed/journal").pop().unwrap();
    fs::write(site.path("_lakebed/journal").join(name), record.to_string()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_table_loses_deleted_rows_dropped_columns_and_truncated_rows() {
    let (mut sites, mut requests, mut expected) = (Vec::new(), Vec::new(), Vec::new());
    for change in ["delete", "drop", "truncate"] {
        for cause in ["retention", "purge", "upgrade"] {
            let mut site = Site::new(BOTH);
            let (mut mirror, mut content) = filled(&site).await;
            match change {
                "delete" => mirror
                    .delete(numbers([content.rows.remove(0)[&1]]))
                    .await
                    .unwrap(),
                "drop" => {
                    content.schema.fields.pop();
                    mirror.evolve(content.schema.clone()).await.unwrap();
                }
                _ => {
                    content.rows.clear();
                    mirror.truncate().await.unwrap();
                }
            }
            mirror.commit(stamp(2)).await.unwrap();
            assert!(!mirror.maintain().await.unwrap(), "no rewrite is due yet");
            if sites.is_empty() {
                let found = holders([&site]);
                assert!(
                    [".parquet", ".avro", ".json"]
                        .iter()
                        .all(|kind| found.contains(kind)),
                    "{found}"
                );
            }
            if cause == "upgrade" {
                downgrade(&site);
            }
            if cause == "purge" {
                mirror.start_purge();
            } else {
                site.options.retention = Duration::ZERO;
                mirror = site.open().await;
            }
            settle(&mut mirror).await;
            assert!(!mirror.is_purging());
            requests.push(site.request(&mirror));
            expected.push((content, format!("{change}, {cause}")));
            sites.push(site);
        }
    }

    // An upgrade alone replaces the delete files.
    let old = Site::new(BOTH);
    let mut mirror = old.filled(0..5).await;
    mirror.delete(numbers([0])).await.unwrap();
    mirror.commit(stamp(2)).await.unwrap();
    downgrade(&old);
    settle(&mut old.open().await).await;
    let snapshot = &old.record()["snapshot"];
    assert_eq!(snapshot["delete_files"][0]["target"], snapshot["files"][0]["id"]);
    requests.push(old.request(&mirror));
    expected.push((Content::numbers(1..5), "upgrade".to_owned()));

    assert_eq!(holders(&sites).trim(), "");
    for ((content, case), readings) in expected.iter().zip(read(&requests)) {
        readings.iter().for_each(|reading| content.check(reading, case));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_compaction_does_not_preserve_a_value() {
    let mut sites = Vec::new();
    for change in ["delete", "drop", "delete all"] {
        let site = Site::new(BOTH);
        let (mut mirror, mut content) = filled(&site).await;
        mirror.delete(numbers([4])).await.unwrap();
        mirror.commit(stamp(2)).await.unwrap();
        mirror.start_purge();
        assert!(mirror.maintain().await.unwrap());
        match change {
            "delete" => mirror.delete(numbers([0])).await.unwrap(),
            "drop" => {
                content.schema.fields.pop();
                mirror.evolve(content.schema).await.unwrap();
            }
            _ => mirror.delete(numbers(0..4)).await.unwrap(),
        }
        mirror.commit(stamp(3)).await.unwrap();
        if change == "drop" {
            settle(&mut mirror).await;
        }
        mirror.start_purge();
        settle(&mut mirror).await;
        sites.push(site);
    }
    assert_eq!(holders(&sites).trim(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_rewrites_the_files_from_before_a_name_was_reused() {
    for (name, is_reused) in [("email", true), ("phone", false)] {
        let site = Site::new(BOTH);
        let (mut mirror, mut content) = filled(&site).await;
        content.schema.fields[1].name = "old_email".to_owned();
        content.schema.fields.push(field(3, name, Type::String));
        mirror.evolve(content.schema).await.unwrap();
        mirror.commit(stamp(2)).await.unwrap();
        downgrade(&site);
        let file = || site.record()["snapshot"]["files"][0]["id"].clone();
        let before = file();
        settle(&mut site.open().await).await;
        assert_eq!(file() != before, is_reused);
    }
}

fn backdate(site: &Site, record: &str, minutes: u64) {
    let file = fs::File::open(site.path("_lakebed/journal").join(record)).unwrap();
    file.set_modified(SystemTime::now() - Duration::from_secs(60 * minutes))
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_file_is_rewritten_at_once_and_its_replacement_is_not() {
    let site = Site::new(BOTH);
    site.filled(0..5).await;
    for record in site.files("_lakebed/journal") {
        backdate(&site, &record, 31);
    }
    let mut mirror = site.open().await;
    for (row, is_due) in [(0, true), (1, false)] {
        mirror.delete(numbers([row])).await.unwrap();
        mirror.commit(stamp(2)).await.unwrap();
        assert_eq!(mirror.maintain().await.unwrap(), is_due);
        settle(&mut mirror).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_runs_record_that_arrives_after_a_purge_deletes_nothing() {
    // In the last case the store's clock is wrong too.
    for (formats, minutes) in [(&[Format::Delta][..], 0), (BOTH, 0), (&[Format::Delta][..], 90)] {
        let site = Site::new(formats);
        let mut mirror = site.filled(0..5).await;
        let mut late = site.record();
        let sequence = late["sequence"].as_u64().unwrap() + 1;
        (late["sequence"], late["floor"]) = (sequence.into(), (sequence + 1).into());
        for row in [5, 6] {
            mirror.append(numbers([row])).await.unwrap();
            mirror.commit(stamp(2)).await.unwrap();
        }
        mirror.start_purge();
        settle(&mut mirror).await;
        let (live, name) = (site.files("data"), format!("{sequence:020}.json"));
        fs::write(site.path("_lakebed/journal").join(&name), late.to_string()).unwrap();
        backdate(&site, &name, minutes);

        settle(&mut site.open().await).await;
        assert_eq!(site.files("data"), live);
    }
}
