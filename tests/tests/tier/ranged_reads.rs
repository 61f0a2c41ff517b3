//! Page reads of layers that are only in object storage.

use std::fs;
use std::path::{Path, PathBuf};

use lakebed_pgtest::Installation;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::{Compute, lakebed};

const PAGESERVER: &str = "p101";
/// About 30 MB that do not compress.
const ROWS: u32 = 30_000;
const VALUE: &str =
    "(select string_agg(sha512((n * 16 + k)::text::bytea), '' order by k) from generate_series(1, 15) k)";

fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| if path.is_dir() { files(&path) } else { vec![path] };
    paths.flat_map(below).collect()
}

fn counter(cluster: &Deployment, name: &str) -> u64 {
    let metrics = cluster.process(PAGESERVER).metrics();
    let name = format!("pageserver_local_{name}_total ");
    let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
    value.expect("the counter").parse().unwrap()
}

/// Restarts the pageserver without layers and without a list of those to prefetch, and starts a compute.
fn cold_compute(cluster: &mut Deployment) -> Compute {
    assert!(cluster.take(PAGESERVER).stop().success());
    fs::remove_dir_all(cluster.path(PAGESERVER).join("shards")).unwrap();
    for list in files(&cluster.path("objects"))
        .iter()
        .filter(|path| path.ends_with("recent"))
    {
        fs::remove_file(list).unwrap();
    }
    cluster.up(PAGESERVER);
    cluster.process(PAGESERVER).put("/v1/compaction", "pause");
    cluster.compute_with("acme/main", &["--prewarm=off"])
}

fn read_cold(encrypted: bool) {
    let settings = Settings {
        controllers: 1,
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", PAGESERVER]);
    let pg_bin = format!("--pg-bin={}", Installation::default_15().bin_dir.display());
    let key = lakebed(&["key", "generate", cluster.path("acme.key").to_str().unwrap()]);
    let key = format!("--encryption-key={key}");
    let mut create = vec![
        "tenant",
        "create",
        "acme",
        "--shards=1",
        "--safekeepers=1",
        &pg_bin,
    ];
    create.extend(encrypted.then_some(key.as_str()));
    cluster.run(&create);
    let compute = cluster.compute("acme/main");
    compute.sql(&[
        "create table t (n int primary key, v bytea) with (autovacuum_enabled = off)",
        &format!("insert into t select n, {VALUE} from generate_series(1, {ROWS}) n"),
    ]);
    compute.stop();

    let compute = cold_compute(&mut cluster);
    let right = |rows: &str| compute.sql(&[&format!("select count(*) from t where {rows} and v = {VALUE}")]);
    // The first session reads catalogs ahead, by an amount that depends on timing.
    assert_eq!(right("n in (-2, -1, 0)"), "0");
    let before = counter(&cluster, "ranged_bytes");
    assert_eq!(right("n in (1, 10000, 20000)"), "3");
    let fetched = counter(&cluster, "ranged_bytes") - before;
    assert!((1..4 << 20).contains(&fetched), "{fetched} bytes for three rows");
    assert_eq!(right("true"), ROWS.to_string());
    let downloaded = counter(&cluster, "download_bytes");
    assert!(
        downloaded > 20 << 20,
        "a scan downloads whole layers, not {downloaded} bytes"
    );
    compute.stop();
}

#[test]
#[ignore = "a repeat without encryption: run ./test --full"]
fn a_point_read_fetches_ranges_and_a_scan_whole_layers() {
    read_cold(false);
}

#[test]
fn encrypted_layers_are_read_in_ranges_too() {
    read_cold(true);
}
