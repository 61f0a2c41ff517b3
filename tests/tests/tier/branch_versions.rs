//! A page's chain of records may span two Postgres versions. The oracle is stock `pg_upgrade` on a full copy.

use std::cell::Cell;
use std::collections::BTreeSet;

use lakebed_control_client::bootstrap::DataDirectory;
use lakebed_control_client::branch_import::{BranchImport, import_branch, switch_branch};
use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop, run, wait_until};
use lakebed_proto::v1;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::{Compute, lakebed};
use lakebed_types::data_directory::{FileKind, classify};
use lakebed_types::{ForkNumber, Lsn, RelTag};
use serde_json::Value;

use crate::disaster::{lose_all, recover, start_all};

/// Ends with the records whose formats differ between the versions.
const OLD_WRITES: [&str; 13] = [
    "create extension amcheck",
    "create table t (n int primary key, p point, v int) with (fillfactor = 10)",
    "create index on t using hash (n)",
    "create index on t using gist (p)",
    "create index on t using spgist ((n::text))",
    "insert into t select n, point(n, n), 0 from generate_series(1, 4500) n",
    "create table untouched as select generate_series(1, 500) n",
    "create unlogged table volatile as select 7 n",
    "update t set v = 1 where n % 2 = 0",
    "delete from t where n % 3 = 0",
    "delete from untouched where n % 3 = 0",
    "vacuum (freeze, index_cleanup on) t",
    "vacuum freeze untouched",
];
const NEW_WRITES: [&str; 3] = [
    "update t set v = v + 1 where n % 5 = 0",
    "delete from t where v = 2 and n % 7 = 0",
    "vacuum (index_cleanup on) t",
];
const CONTENTS: &str = "set enable_seqscan = off; set jit = off; select
    (select md5(string_agg(t::text, '' order by n)) from t),
    (select sum(n) from untouched),
    (select sum((select v from t where n = wanted)) from generate_series(1, 4500) wanted),
    (select count(*) from t where p <@ box '(0,0),(4000,4000)'),
    (select count(*) from t where n::text ^@ '1'),
    (select count(*) from verify_heapam('t')),
    bt_index_check('t_pkey', true)";

fn branch(cluster: &Deployment, name: &str) -> Option<Value> {
    let all = cluster.json(&[
        "branch",
        "list",
        &format!("--connect={}", cluster.connect("acme")),
    ]);
    all.into_iter().find(|branch| branch["name"] == name)
}

fn start_lsn(cluster: &Deployment, name: &str) -> Lsn {
    branch(cluster, name).unwrap()["start_lsn"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap()
}

/// The timelines of every shard.
fn timelines(cluster: &Deployment) -> Vec<Value> {
    cluster.process("p101").status()["timelines"]
        .as_array()
        .unwrap()
        .clone()
}

fn fork(path: &str) -> RelTag {
    match classify(path) {
        FileKind::Relation { rel, .. } => rel,
        _ => panic!("{path} is not a relation"),
    }
}

fn upgraded_copy(compute: &Compute) -> Cluster {
    let mut old = Cluster::base_backup(&Installation::default_15(), compute.port);
    old.start(&["fsync=off"]);
    // Newer releases of 15 give every column an option that older releases of 18 reject.
    old.sql("update pg_attribute set attoptions = null where attrelid >= 16384");
    old.stop(Stop::Clean);
    let options = InitOptions {
        arguments: vec!["--locale=C.UTF-8".to_owned()],
        ..InitOptions::default()
    };
    let new = Cluster::init_with(&Installation::upgrading_18(), &options);
    std::fs::write(new.data_dir().join("postgresql.auto.conf"), "autovacuum = off\n").unwrap();
    let mut upgrade = new.installation().program("pg_upgrade");
    upgrade
        .current_dir(new.home())
        .args(["--no-sync", "-U", "postgres"]);
    upgrade.arg("-b").arg(&old.installation().bin_dir);
    run(upgrade
        .arg("-d")
        .arg(old.data_dir())
        .arg("-D")
        .arg(new.data_dir()));
    new
}

#[test]
fn records_of_two_versions_survive_every_operation() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1\n".to_owned(),
        pageserver: [
            "image_deltas = 10000",
            "image_bytes = 16000000",
            "image_replayed = 0",
            "page_cache_bytes = 0",
            "lease_s = 5",
        ]
        .join("\n"),
        flush_bytes: 1 << 20,
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "p101"]);
    let key = lakebed(&["key", "generate", cluster.path("acme.key").to_str().unwrap()]);
    cluster.create_tenant_with(
        "acme",
        &Installation::default_15(),
        &["--shards=2", &format!("--encryption-key={key}")],
    );
    // Its snapshots would keep VACUUM from pruning and freezing.
    cluster.run(&["config", "set", "acme/main", "autovacuum=off"]);
    let old = cluster.compute("acme/main");
    old.sql(&OLD_WRITES);
    let before = old.sql(&[CONTENTS]);
    let table = old.sql(&["select pg_relation_filepath('t')"]);
    let files = old.sql(&["select pg_relation_filepath(oid) from pg_class where oid >= 16384"]);
    let mut stock = upgraded_copy(&old);
    old.stop();
    cluster.run(&["branch", "create", "acme/base"]);
    let branch_lsn = start_lsn(&cluster, "base");

    let (runtime, controller) = (tokio::runtime::Runtime::new().unwrap(), cluster.address("c1"));
    let import = |import: &BranchImport| {
        let directory = DataDirectory::open(&stock.data_dir(), None).unwrap();
        runtime.block_on(import_branch(&controller, import, directory))
    };
    let mut request = BranchImport::new("acme", "new", "base", branch_lsn);
    request.inherited = files.lines().map(fork).collect();
    request.inherited.insert(fork(&table).with_fork(ForkNumber::Vm));
    // Only shard 0 can tell that this is wrong, so the other one may store its part.
    let mut wrong = request.clone();
    (wrong.inherited, wrong.parent_forks) = (BTreeSet::new(), Some(BTreeSet::new()));
    let refusal = format!("{:#}", import(&wrong).unwrap_err());
    assert!(refusal.contains("do not match those of the parent"), "{refusal}");
    assert_eq!(branch(&cluster, "new"), None);
    import(&request).unwrap();

    let starts = Cell::new(0);
    let compute = |cluster: &Deployment, name: &str| {
        let directory = cluster.path(&format!("new-{}", starts.replace(starts.get() + 1)));
        Compute::start(
            &Installation::upgrading_18(),
            &cluster.connect(name),
            &directory,
            &[],
        )
    };
    stock.start(&["fsync=off"]);
    let check_and_write = |cluster: &Deployment, name: &str, when: &str| {
        let new = compute(cluster, name);
        assert_eq!(new.sql(&[CONTENTS]), stock.sql(CONTENTS), "{when}");
        assert_eq!(new.sql(&["table volatile"]), "7", "{when}");
        for statement in NEW_WRITES {
            new.sql(&[statement]);
            stock.sql(statement);
        }
        let lsn = new.sql(&["select pg_current_wal_insert_lsn()"]);
        new.stop();
        lsn
    };
    cluster.run(&["branch", "create", "acme/at-once", "--from=new", "--at-time=now"]);
    assert_eq!(start_lsn(&cluster, "at-once"), start_lsn(&cluster, "new"));
    let lsn = check_and_write(&cluster, "acme/new", "after the import");
    let chain = cluster.run(&[
        "--json",
        "explain",
        "page",
        "acme",
        "new",
        &table,
        "0",
        &format!("--lsn={lsn}"),
    ]);
    for record in ["\"Heap2/PRUNE\"", "Heap2/FREEZE_PAGE", "Heap2/PRUNE_"] {
        assert!(chain.contains(record), "{record}: {chain}");
    }

    let at = |lsn: u64| format!("--at-lsn={}", Lsn(lsn));
    cluster.refuses(
        &[
            "branch",
            "create",
            "acme/back",
            "--from=new",
            &at(branch_lsn.0 + 4096),
        ],
        "within a major-version upgrade",
    );
    // The parent's later WAL has the LSNs of the gap.
    let base = cluster.compute("acme/base");
    base.sql(&["update t set v = -1", "drop table untouched"]);
    base.stop();
    let in_gap = Compute::try_start(
        &Installation::default_15(),
        &cluster.connect("acme/new"),
        &cluster.path("replica"),
        &[&at(branch_lsn.0 + 4096)],
    );
    let refusal = in_gap.expect_err("the replica is refused");
    assert!(refusal.contains("before the major-version upgrade"), "{refusal}");

    // This also flushes the parent, so that its history can expire.
    cluster.run(&["branch", "create", "acme/back", "--from=base"]);
    cluster.run(&["branch", "reset", "acme/back", "--from=at-once"]);
    let reset = compute(&cluster, "acme/back");
    assert_eq!(reset.sql(&[CONTENTS]), before);
    reset.stop();
    cluster.run(&[
        "restore",
        "acme/back",
        "--at",
        &branch_lsn.to_string(),
        "--keep-as=undone",
    ]);
    cluster.run(&["branch", "delete", "acme/undone", "--purge"]);
    let back = cluster.compute("acme/back");
    assert_eq!(back.sql(&[CONTENTS]), before);
    back.stop();
    cluster.run(&["branch", "delete", "acme/back", "--purge"]);

    let switch = v1::SwitchBranchRequest {
        tenant: "acme".to_owned(),
        branch: "main".to_owned(),
        to: "new".to_owned(),
        keep_as: "old".to_owned(),
    };
    runtime.block_on(switch_branch(&controller, switch)).unwrap();
    cluster.run(&["tenant", "split", "acme", "4"]);
    wait_until("compaction to rewrite the copies", || {
        let all = timelines(&cluster);
        all.iter()
            .all(|one| one["copied_layers"] == 0 && one["shard"].as_str().unwrap().ends_with('4'))
    });
    check_and_write(&cluster, "acme/main", "after a split and compaction");

    cluster.run(&["tenant", "set", "acme", "--image-deltas=2"]);
    cluster.wait_until_uploaded();
    cluster.wait_for("the backup", |status| {
        status["backup"]["stored_revision"] == status["backup"]["revision"]
    });
    lose_all(&mut cluster);
    cluster.run(&["scrub", &cluster.store(), "--deep"]);
    start_all(&mut cluster);
    recover(&cluster, &[]);
    check_and_write(&cluster, "acme/main", "after a recovery");

    recover(&cluster, &["--end-hold"]);
    cluster.run(&["tenant", "set", "acme", "--window=1s"]);
    let base = branch(&cluster, "base").unwrap()["timeline"].take();
    wait_until("the parent's history to expire", || {
        let horizon = |one: &Value| one["horizon_lsn"].as_str().unwrap().parse::<Lsn>().unwrap();
        let all = timelines(&cluster);
        all.iter()
            .filter(|one| one["timeline"] == base && horizon(one) > branch_lsn)
            .count()
            == 4
    });
    cluster.run(&["tenant", "set", "acme", "--window=none"]);
    cluster.run(&["branch", "detach", "acme/main"]);
    for name in ["acme/base", "acme/old"] {
        cluster.run(&["branch", "delete", name, "--purge"]);
    }
    wait_until("the ancestors to be deleted", || {
        timelines(&cluster).len() == 2 * 4
    });
    cluster.stop("p101");
    cluster.up("p101");
    check_and_write(&cluster, "acme/main", "without the ancestors");
    assert_eq!(compute(&cluster, "acme/at-once").sql(&[CONTENTS]), before);
}
