//! What the controllers do for a follower: its copy, its password, deletions, and a promotion that outlives its leader.

use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop, free_port, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};

use crate::encryption::search::{containing, files};
use crate::endpoints::{Hosted, PASSWORD};

const SECRET: &str = "password-of-the-source";

#[test]
fn a_follower_leaves_no_slot_or_password_and_its_promotion_survives_the_leader() {
    let (mut source, port) = (Cluster::init(), free_port());
    source.start_on(port, &["fsync=off", "max_slot_wal_keep_size=1GB"]);
    source.sql(&format!(
        "create table t as select 1 i; alter role postgres password '{PASSWORD}'"
    ));
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        flush_bytes: 32 << 20,
        ..Settings::default()
    };
    let mut cluster = Hosted(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    let url = format!("postgresql://postgres:{SECRET}@127.0.0.1:{port}/");
    let await_slots = |count: &str| {
        wait_until("the slots", || {
            source.sql("select count(*) from pg_replication_slots") == count
        })
    };
    let show = |cluster: &Hosted| cluster.json(&["follow", "show", "shop"]).remove(0);

    cluster.run(&[
        "follow",
        "create",
        "slow",
        "--from",
        &url,
        "--max-rate=32KiB",
        "--no-wait",
    ]);
    await_slots("1");
    cluster.run(&["tenant", "delete", "slow", "--yes"]);
    await_slots("0");
    wait_until("the follower to be forgotten", || {
        cluster.json(&["follow", "list"]).is_empty()
    });

    cluster.run(&["follow", "create", "shop", "--from", &url]);
    cluster.refuses(
        &["branch", "rename", "shop/main", "other"],
        "follows another server",
    );
    let name = lakebed_control_client::Named {
        controllers: vec![cluster.address("c1")],
        tenant: "shop".to_owned(),
        name: "main".to_owned(),
    };
    let writer = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(name.resolve_as(false));
    assert!(writer.is_err_and(|(_, is_final)| is_final));
    cluster.refuses(&["follow", "promote", "shop", "--timeout=1s"], "no proof");
    cluster.run(&["follow", "promote", "shop", "--no-wait"]);
    wait_until("the rehearsal", || show(&cluster)["awaits_source"] == true);

    // The source stops while there is no leader. The next one also has a wrapping key.
    let file = cluster.path("wrapping.key");
    cluster.run(&["key", "generate", file.to_str().unwrap()]);
    let key = format!("file://{}", file.display());
    cluster.0.take("c1").kill();
    source.sql("insert into t values (2)");
    source.stop(Stop::Clean);
    cluster.0.set_variable("c1", "LAKEBED_MASK_WRAPPING_KEY", &key);
    cluster.0.up("c1");
    wait_until("the key to be needed", || {
        cluster
            .try_run(&["key", "usage", &key])
            .is_err_and(|error| error.contains("is still needed"))
    });
    wait_until("the promotion", || show(&cluster)["phase"] == "promoted");
    assert_eq!(
        cluster.sql("shop-main", "update t set i = 2 * i; select sum(i) from t"),
        "6"
    );

    cluster.run(&["follow", "delete", "shop", "--force"]);
    assert!(cluster.json(&["follow", "list"]).is_empty());
    for place in ["c1", "objects"] {
        assert!(containing(&cluster.path(place), SECRET).is_empty(), "{place}");
    }
}

#[test]
fn large_tables_are_stored_while_they_arrive() {
    const SUM: &str = "select (count(*), sum(hashtext(t::text)), pg_relation_size('t'))::text from t";
    let options = InitOptions {
        data_checksums: true,
        ..InitOptions::default()
    };
    let (mut source, port) = (
        Cluster::init_with(&Installation::default_15(), &options),
        free_port(),
    );
    source.start_on(
        port,
        &["fsync=off", "autovacuum=off", "max_slot_wal_keep_size=1GB"],
    );
    source.sql(&format!(
        "alter role postgres password '{PASSWORD}';
        create table t as select i, repeat(md5(i::text), 30) from generate_series(1, 20000) i"
    ));
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        flush_bytes: 4 << 20,
        ..Settings::default()
    };
    let cluster = Hosted(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    let from = format!("--from=postgresql://postgres@127.0.0.1:{port}/");
    let has_layers = || {
        files(&cluster.path("objects"))
            .iter()
            .any(|path| path.parent().unwrap().ends_with("layers"))
    };

    cluster.run(&[
        "follow",
        "create",
        "slow",
        &from,
        "--shards=1",
        "--max-rate=2MiB",
        "--no-wait",
    ]);
    wait_until("the first layer", has_layers);
    assert_eq!(
        source.sql("select count(*) from pg_stat_progress_basebackup"),
        "1"
    );
    cluster.run(&["tenant", "delete", "slow", "--yes", "--purge"]);
    wait_until("the deletion", || !has_layers());

    cluster.run(&["follow", "create", "shop", &from, "--shards=2"]);
    assert_eq!(cluster.sql("shop-main", SUM), source.sql(SUM));
}
