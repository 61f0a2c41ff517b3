//! Postgres's own regression suite, run through the tier: its answers must be what the suite expects, after each group
//! of tests every page must equal the primary's file, and the next group starts on a compute with an empty cache.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use lakebed_pgtest::{Cluster, InitOptions, Installation, as_postgres, free_port, is_full_run, temp_dir};
use lakebed_tests::comparison::{Writer, compare};
use lakebed_tests::pages::Pages;
use lakebed_tests::recovery::{longest_wal_directory, recover};
use lakebed_tests::{Compute, Shape, Tier};

use crate::comparison::{quiet_position, read_all};

/// What `make check` sets too, and what keeps an idle server from writing.
const SETTINGS: [&str; 5] = [
    "--set=max_prepared_transactions=2",
    "--set=shared_buffers=128MB",
    "--set=autovacuum=off",
    "--set=bgwriter_lru_maxpages=0",
    "--set=max_connections=100",
];

/// The groups of a schedule: tests of one line run at the same time.
fn groups(schedule: &Path) -> Vec<String> {
    let text = fs::read_to_string(schedule).unwrap_or_else(|error| panic!("{}: {error}", schedule.display()));
    let lines = text.lines().filter(|line| line.starts_with("test:"));
    lines.map(str::to_owned).collect()
}

struct Suite {
    /// `src/test/regress` of the server's minor version, built.
    directory: PathBuf,
    output: tempfile::TempDir,
    server: Installation,
}

impl Suite {
    /// The suites belong to one minor release, and this is the one that has them.
    fn find() -> Suite {
        let server = Installation::all()
            .into_iter()
            .find(|server| server.major == 15 && server.has_suites());
        let server = server.expect("no regression suite: run `tests/postgres-builds --suites 15`");
        Suite {
            directory: server.suites().join("regress"),
            output: temp_dir(),
            server,
        }
    }

    /// Runs one group; the suite's own differences are the panic's text.
    fn run(&self, compute: &Compute, group: &str, first: bool) {
        let schedule = self.output.path().join("schedule");
        fs::write(&schedule, format!("{group}\n")).expect("a schedule");
        let mut command = as_postgres(&self.directory.join("pg_regress"));
        command.current_dir(self.output.path());
        let path = |name: &str, path: &Path| format!("--{name}={}", path.display());
        command.args([
            path("inputdir", &self.directory),
            path("outputdir", self.output.path()),
            path("dlpath", &self.directory),
            path("bindir", &self.server.bin_dir),
            path("schedule", &schedule),
        ]);
        command.args(["--host=127.0.0.1", "--user=postgres", "--dbname=regression"]);
        command.arg(format!("--port={}", compute.port));
        // At first it creates its database.
        if !first {
            command.arg("--use-existing");
        }
        let output = command
            .output()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"));
        if !output.status.success() {
            let differences = fs::read_to_string(self.output.path().join("regression.diffs"));
            panic!(
                "{group}\n{}{}\n{}\n{}",
                String::from_utf8_lossy(&output.stdout),
                String::from_utf8_lossy(&output.stderr),
                differences.unwrap_or_default(),
                compute.postgres_log()
            );
        }
    }
}

#[test]
#[ignore = "a longer run, with a new compute for each group: run ./test --full"]
fn the_regression_suite_passes_and_every_page_is_right_after_each_group() {
    let suite = Suite::find();
    let mut base = Cluster::init_with(&suite.server, &InitOptions::default());
    let shape = Shape {
        postgres: suite.server.clone(),
        ..Shape::default()
    };
    let tier = Tier::start_from(&shape, Some(&base.data_dir()));
    let groups = groups(&suite.directory.join("parallel_schedule"));
    let mut at = lakebed_types::Lsn(0);
    let mut pages = 0;
    for (number, group) in groups.iter().enumerate() {
        let compute = tier.compute_with("main", &format!("group-{number}"), &SETTINGS);
        suite.run(&compute, group, number == 0);
        compute.sql(&["alter database template0 allow_connections true"]);
        let databases = compute.sql(&["select datname from pg_database"]);
        for database in databases.lines() {
            read_all(&compute, database);
        }
        compute.sql(&["alter database template0 allow_connections false"]);
        let (position, session) = quiet_position(&compute);
        at = position;
        // `CREATE DATABASE` copies by WAL unless told otherwise.
        let copies = compute.sql(&["select oid from pg_database where oid >= 16384"]);
        let copied_by_wal: BTreeSet<u32> = copies.lines().map(|oid| oid.parse().expect("an oid")).collect();
        let writer = Writer::Primary { copied_by_wal };
        let branch = Pages::of(&tier, "main");
        let result = compare(&branch, at, &compute.data_dir(), &writer);
        println!("{group}: at {at}");
        result.assert_equal();
        drop(session);
        pages += result.relation_pages();
        compute.stop();
        fs::remove_dir_all(compute_directory(&tier, number)).expect("the compute's directory");
    }
    println!(
        "{} groups, {pages} pages of relations compared with the primary",
        groups.len()
    );
    assert_equals_recovery(&tier, &mut base, at);
}

/// Replays the same WAL with stock Postgres, and compares every page.
pub(crate) fn assert_equals_recovery(tier: &Tier, base: &mut Cluster, at: lakebed_types::Lsn) {
    let branch = Pages::of(tier, "main");
    let wal = longest_wal_directory(tier, &branch);
    recover(base, branch.start(), &wal, at);
    compare(&branch, at, &base.data_dir(), &Writer::Recovery).assert_equal();
}

fn compute_directory(tier: &Tier, number: usize) -> PathBuf {
    tier.home().join(format!("group-{number}"))
}

/// For a compute with few buffers and a small cache. (Scans that follow each other would begin anywhere in a table then, and the suite
/// expects rows in their order. It expects plans too, and those change where an autovacuum that begins holds up a vacuum of the suite.)
const SMALL: [&str; 5] = [
    "--set=jit=off",
    "--set=max_prepared_transactions=2",
    "--set=synchronize_seqscans=off",
    "--set=autovacuum=off",
    "--set=max_connections=100",
];

/// Runs a whole suite of Postgres 15 on a later server, and returns the output of each test.
fn outputs(kind: &str, server: &Installation, port: u16) -> BTreeMap<String, String> {
    let (suites, output) = (Suite::find().server.suites(), temp_dir());
    let (program, schedule) = match kind {
        "regress" => ("pg_regress", "parallel_schedule"),
        _ => ("pg_isolation_regress", "isolation_schedule"),
    };
    // Stock Postgres 19 plans `join_hash` with nested loops that start parallel workers thousands of times.
    let tests = groups(&suites.join(kind).join(schedule)).join("\n") + "\n";
    let schedule = output.path().join("schedule");
    fs::write(&schedule, tests.replace(" join_hash", "")).expect("a schedule");
    let mut command = as_postgres(&suites.join(kind).join(program));
    command.current_dir(suites.join(kind)).args([
        "--host=127.0.0.1".to_owned(),
        "--user=postgres".to_owned(),
        "--dlpath=../regress".to_owned(),
        // Some outputs show OIDs, or catalog rows in their physical order.
        "--max-connections=1".to_owned(),
        format!("--port={port}"),
        format!("--schedule={}", schedule.display()),
        format!("--bindir={}", server.bin_dir.display()),
        format!("--outputdir={}", output.path().display()),
    ]);
    // It fails, because it expects the outputs of 15.
    let printed = command.output().expect("the suite");
    let files = fs::read_dir(output.path().join("results")).unwrap_or_else(|_| panic!("{printed:?}"));
    let read = |file: fs::DirEntry| {
        let text = String::from_utf8_lossy(&fs::read(file.path()).unwrap()).into_owned();
        let name = file.file_name().to_string_lossy().into_owned();
        let text = text.replace(output.path().to_str().unwrap(), "");
        // The SQL of 15 does not expect EXPLAIN to count buffers.
        let lines = text
            .lines()
            .filter(|line| !line.trim_start().starts_with("Buffers: "));
        (name, lines.collect::<Vec<_>>().join("\n"))
    };
    files.map(|file| read(file.unwrap())).collect()
}

/// Postgres 19 comes without its suites.
#[test]
#[ignore = "runs both suites twice: run ./test --full"]
fn the_suites_give_the_same_output_as_on_stock_19() {
    let postgres = Installation::newest();
    let mut base = Cluster::init_with(&postgres, &InitOptions::default());
    let shape = Shape {
        postgres: postgres.clone(),
        ..Shape::lean()
    };
    let (tier, mut stock, port) = (
        Tier::start_from(&shape, Some(&base.data_dir())),
        base.copy(),
        free_port(),
    );
    let compute = tier.compute_with("main", "main", &SETTINGS);
    let settings = SETTINGS.map(|setting| setting.trim_start_matches("--set="));
    stock.start_on(port, &[&settings[..], &["fsync=off"]].concat());
    let mut differences = Vec::new();
    for kind in ["regress", "isolation"] {
        let (ours, theirs) = (
            outputs(kind, &postgres, compute.port),
            outputs(kind, &postgres, port),
        );
        assert!(
            ours.len() > 100 && ours.keys().eq(theirs.keys()),
            "{:?}",
            ours.keys()
        );
        println!("{kind}: {} tests", ours.len());
        for (name, own) in ours.iter().filter(|(name, own)| **own != theirs[*name]) {
            let first = own
                .lines()
                .zip(theirs[name].lines())
                .find(|(own, other)| own != other);
            differences.push(format!("{name}: {first:?}"));
        }
    }
    let (at, _) = quiet_position(&compute);
    compute.stop();
    assert_equals_recovery(&tier, &mut base, at);
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn the_regression_suite_passes_while_pages_come_and_go() {
    let suite = Suite::find();
    let mut base = Cluster::init_with(&suite.server, &InitOptions::default());
    let shape = Shape {
        safekeepers: 1,
        postgres: suite.server.clone(),
        ..Shape::default()
    };
    let tier = Tier::start_from(&shape, Some(&base.data_dir()));
    // The suite leaves about 100 MB. The smaller cache is below what cannot be evicted, so eviction never rests.
    let sizes = if is_full_run() {
        ["--set=shared_buffers=2MB", "--local-cache=4MiB"]
    } else {
        ["--set=shared_buffers=8MB", "--local-cache=40MiB"]
    };
    let compute = tier.compute_with("main", "small", &[&SMALL[..], &sizes[..]].concat());
    for (number, group) in groups(&suite.directory.join("parallel_schedule"))
        .iter()
        .enumerate()
    {
        suite.run(&compute, group, number == 0);
    }
    let cache = &compute.status()["local_cache"];
    println!("{cache}");
    let least = if is_full_run() { 10_000 } else { 4_000 };
    let count = |name: &str| cache[name].as_u64().expect("a count");
    assert!(
        count("pages_evicted") + count("pages_bypassed") > least,
        "{cache}"
    );
    let (at, _) = quiet_position(&compute);
    compute.stop();
    assert_equals_recovery(&tier, &mut base, at);
}
