//! The regression database after an upgrade, against a full copy after stock `pg_upgrade`.

use std::fs;
use std::process::Command;

use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop, as_postgres, cached, run};

use super::{Local, connection_of, fifteen, version};

/// Removes what stock `pg_upgrade` rejects, and what needs the suite's own libraries, ICU, LZ4 or XML, which some builds lack.
const ADJUST: &str = r"
    \connect regression
    select format('drop routine if exists %s cascade', oid::regprocedure) from pg_proc where oid >= 16384 and probin like '/%' \gexec
    select format('drop collation %s cascade', oid::regcollation) from pg_collation where oid >= 16384 and collprovider = 'i' \gexec
    alter table tab_core_types drop column aclitem;
    select format('drop %s if exists %s cascade', case relkind when 'v' then 'view' else 'table' end, oid::regclass)
        from pg_class where relkind in ('r', 'p', 'v') and oid >= 16384 and oid::regclass::text ~ '^cm|xml|^gtest_normal_child' \gexec
    -- 15.20 sets this option, which older releases of later versions reject. Stored composite values are unreadable without it.
    select distinct format('drop %s if exists %s cascade', case relkind when 'm' then 'materialized view' else 'table' end, c.oid::regclass)
        from pg_class c join pg_attribute on attrelid = c.oid join pg_type t on t.oid = atttypid
            join pg_type part on part.oid in (t.oid, t.typelem, t.typbasetype)
        where relkind in ('r', 'm') and c.oid >= 16384 and part.typtype = 'c' \gexec
    update pg_attribute set attoptions = (select array_agg(item) from unnest(attoptions) item where item !~ '^pg_attver=')
        where attoptions is not null and attrelid >= 16384;
";

fn options() -> InitOptions {
    InitOptions {
        data_checksums: true,
        ..InitOptions::default()
    }
}

fn regression_database() -> Cluster {
    let old = fifteen();
    let data = cached(
        "regression-database",
        (&old, include_str!("regression.rs")),
        |path| {
            let (mut cluster, suite) = (Cluster::init_with(&old, &options()), old.suites().join("regress"));
            cluster.start(&[
                "fsync=off",
                "jit=off",
                "full_page_writes=off",
                "max_wal_size=64MB",
                "min_wal_size=32MB",
            ]);
            let mut regress = as_postgres(&suite.join("pg_regress"));
            regress
                .current_dir(cluster.home())
                .args(["--user=postgres", "--port=5432", "--host"])
                .arg(cluster.home());
            regress
                .arg("--inputdir")
                .arg(&suite)
                .arg("--dlpath")
                .arg(&suite)
                .arg("--bindir")
                .arg(&old.bin_dir);
            // Status 1 means that some output differs, which does not matter for the objects that remain.
            let output = regress
                .arg("--schedule")
                .arg(suite.join("parallel_schedule"))
                .output()
                .unwrap();
            assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
            cluster.sql(ADJUST);
            cluster.stop(Stop::Clean);
            fs::remove_file(cluster.data_dir().join("postmaster.opts")).unwrap();
            run(Command::new("cp").arg("-a").arg(cluster.data_dir()).arg(path));
        },
    );
    let cluster = Cluster::init_with(&old, &options());
    fs::remove_dir_all(cluster.data_dir()).unwrap();
    run(Command::new("cp").arg("-a").arg(data).arg(cluster.data_dir()));
    cluster
}

fn stock_upgrade(old: Cluster, to: &Installation) -> Cluster {
    let (new, mut command) = (Cluster::init_with(to, &options()), to.program("pg_upgrade"));
    command
        .current_dir(new.home())
        .args(["--no-sync", "--username=postgres", "-b"])
        .arg(&old.installation().bin_dir);
    run(command
        .arg("-d")
        .arg(old.data_dir())
        .arg("-D")
        .arg(new.data_dir()));
    new
}

fn dump(command: &mut Command) -> Vec<String> {
    let text = run(command.current_dir("/"));
    let is_random = |line: &str| line.starts_with("\\restrict") || line.starts_with("\\unrestrict");
    text.lines()
        .filter(|line| !is_random(line))
        .map(str::to_owned)
        .collect()
}

/// The first upgrade makes a branch, and later ones switch it.
fn assert_equals_stock(path: &[Installation]) {
    let (local, mut stock) = (Local::new(), regression_database());
    let up = local.start();
    local.run(
        &format!(
            "tenant create suite --shards=2 --from={}",
            stock.data_dir().display()
        ),
        true,
    );
    for (index, to) in path.iter().enumerate() {
        let (result, messages) = local.upgrade(
            if index == 0 {
                "suite/new"
            } else {
                "suite/new --switch"
            },
            to,
            true,
        );
        // Of the suite's thousands of objects, `pg_upgrade` omits only a few operators and a transform.
        assert_eq!(messages.contains("is missing in pg_amop"), index == 0);
        assert!(!messages.contains("has another"));
        let connection = connection_of(&result);
        assert_eq!(version(&connection), to.major.to_string());
        stock = stock_upgrade(stock, to);
        stock.start(&["fsync=off"]);
        let expected = dump(&mut stock.client("pg_dumpall"));
        let total: u64 = stock
            .sql("select sum(pg_database_size(oid)) from pg_database")
            .parse()
            .unwrap();
        stock.stop(Stop::Clean);
        assert!(
            result["new_bytes"].as_u64().unwrap() < total / 2,
            "of {total} bytes: {result}"
        );
        let found = dump(to.program("pg_dumpall").args(["-d", &connection]));
        assert!(expected.len() > 100_000, "{} lines", expected.len());
        assert_eq!(
            found
                .iter()
                .zip(&expected)
                .find(|(found, expected)| found != expected),
            None
        );
        assert_eq!(found.len(), expected.len());
        // Last, because it installs an extension.
        if index + 1 == path.len() {
            let arguments = [
                "--all",
                "--heapallindexed",
                "--install-missing",
                "--maintenance-db",
                &connection,
            ];
            assert_eq!(run(to.program("pg_amcheck").current_dir("/").args(arguments)), "");
        }
    }
    up.interrupt();
}

#[test]
#[ignore = "upgrades the whole regression database twice: run ./test --full"]
fn from_15_to_18_equals_stock_pg_upgrade() {
    assert_equals_stock(&[Installation::upgrading_18()]);
}

#[test]
#[ignore = "further Postgres versions: run ./test --full"]
fn every_other_pair_and_two_in_a_row_equal_stock_pg_upgrade() {
    for path in [[(16, 14), (17, 12)], [(16, 14), (18, 6)], [(17, 12), (18, 6)]] {
        assert_equals_stock(&path.map(|(major, minor)| Installation::need(major, minor)));
    }
}

#[test]
#[ignore = "upgrades the whole regression database twice: run ./test --full"]
fn from_15_to_19_equals_stock_pg_upgrade() {
    assert_equals_stock(&[Installation::upgrading_19()]);
}
