//! A database moves from a stock server to one cluster, and then between that and a second one.

use lakebed_pgtest::{Cluster, Stop, free_port, is_full_run, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::http_get;
use serde_json::{Value, json};

use crate::endpoints::{Hosted, PASSWORD};
use crate::http_api::Api;

const ENDPOINT: &str = "shop-main";
const ROWS: &str = "select coalesce(string_agg(note, ' ' order by id), '') from log";

fn region() -> Hosted {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1\ndefault_shards = 1".to_owned(),
        ..Settings::default()
    };
    Hosted(Deployment::start(settings, &["s1", "p101", "g1", "a1"]))
}

fn url(region: &Hosted) -> String {
    region.url_at("g1", ENDPOINT)
}

#[track_caller]
fn follow(region: &Hosted, action: &str, more: &[&str]) -> Value {
    region
        .json(&[&["follow", action, "shop"], more].concat())
        .remove(0)
}

fn write(region: &Hosted, note: &str) -> Result<(), String> {
    let written = region
        .try_client(ENDPOINT)?
        .execute("insert into log (note) values ($1)", &[&note]);
    written.map(drop).map_err(|error| format!("{error:?}"))
}

/// A rewind restarts the replica, so a read may fail meanwhile.
fn wait_for_rows(region: &Hosted, expected: &str) {
    let rows = || {
        Some(
            region
                .try_client(ENDPOINT)
                .ok()?
                .query_one(ROWS, &[])
                .ok()?
                .get::<_, String>(0),
        )
    };
    wait_until(&format!("the rows `{expected}`"), || {
        rows().as_deref() == Some(expected)
    });
}

/// Leaves the rows `stock moved` on the region's primary.
fn move_in_with_a_way_back(region: &Hosted) {
    let (mut stock, port) = (Cluster::init(), free_port());
    stock.start_on(port, &["fsync=off"]);
    stock.sql(&format!(
        "alter role postgres password '{PASSWORD}'; create unlogged table carts ();
         create table log (id serial primary key, note text); insert into log (note) values ('stock')"
    ));
    let source = format!("postgresql://postgres:{PASSWORD}@127.0.0.1:{port}/");
    region.refuses(
        &["follow", "create", "shop", "--from", &source],
        "ALTER SYSTEM SET max_slot_wal_keep_size",
    );
    let (api, new) = (
        Api(region.process("c1").admin.clone()),
        json!({ "tenant": "shop", "source": { "url": source } }),
    );
    api.expect(409, "POST /v1/followers", new);
    assert_eq!(region.status()["tenants"], json!([]));
    assert_eq!(stock.sql("select count(*) from pg_replication_slots"), "0");

    crate::console::drive(
        "followers.js",
        &json!({ "url": format!("http://{}", api.0), "source": source }),
    );
    // A repeat waits for the same copy.
    follow(
        region,
        "create",
        &["--from", &source, "--allow-unlimited-retention"],
    );
    let (listed, status) = (api.get("/v1/followers"), region.status());
    for shown in [&listed["items"][0], &status["followers"][0]] {
        assert_eq!(shown["phase"], "following", "{shown}");
        assert!(!shown.to_string().contains(PASSWORD));
    }
    assert!(region.run(&["connection-string", "shop/main"]).contains(ENDPOINT));
    let metrics = http_get(&region.process("c1").admin, "/metrics");
    assert!(metrics.contains(r#"lakebed_follower_phase{tenant="shop",branch="main",phase="following"} 1"#));

    stock.sql("alter system set work_mem = '9MB'");
    stock.sql("select pg_reload_conf()");
    wait_until("the reload", || stock.sql("show work_mem") == "9MB");
    let left = follow(region, "promote", &["--check"]).to_string();
    assert!(
        left.contains("public.carts") && left.contains("'work_mem=9MB'"),
        "{left}"
    );
    region.run(&["config", "set", "shop/main", "work_mem=9MB"]);

    api.expect(
        200,
        "POST /v1/tenants/shop/branches/main/follower/promote",
        json!({}),
    );
    wait_until("the rehearsal", || {
        follow(region, "show", &[])["awaits_source"] == true
    });
    stock.stop(Stop::Clean);
    let first_session = || {
        let slots = "select count(*) from pg_replication_slots having not pg_is_in_recovery()";
        region.try_client(ENDPOINT).ok()?.query_one(slots, &[]).ok()
    };
    wait_until("the primary", || {
        first_session()
            .inspect(|row| assert_eq!(row.get::<_, i64>(0), 1, "a client precedes the way back"))
            .is_some()
    });
    wait_until("the promotion", || {
        follow(region, "show", &[])["phase"] == "promoted"
    });
    write(region, "moved").unwrap();

    std::fs::write(stock.data_dir().join("standby.signal"), "").unwrap();
    let standby = format!(
        "primary_conninfo = '{}'\nprimary_slot_name = 'lakebed_way_back'\n",
        url(region)
    );
    std::fs::write(stock.data_dir().join("postgresql.auto.conf"), standby).unwrap();
    stock.start_on(port, &["fsync=off"]);
    wait_until("the old source to follow", || stock.sql(ROWS) == "stock moved");
    assert_eq!(follow(region, "show", &[])["problems"], json!([]));
    follow(region, "delete", &[]);
    assert_eq!(stock.sql("select count(*) from pg_replication_slots"), "0");
}

fn lake_jobs_need_a_primary(active: &Hosted, passive: &Hosted) {
    let lake = format!("file://{}", active.path("lake").display());
    let sync = ["lake", "sync", "job", "--branch=shop/main", "--from", &lake];
    let export = [
        "lake",
        "export",
        "job",
        "--branch=shop/main",
        "--table=log",
        "--to",
        &lake,
    ];
    passive.refuses(&sync, "follows another server");
    passive.refuses(&export, "follows another server");
    active.run(&sync);
    active.refuses(
        &["follow", "demote", "shop", "--from", &url(passive)],
        "lake job job cannot run",
    );
    active.run(&["lake", "delete", "job", "--force"]);
}

#[test]
fn regions_switch_without_a_new_copy_and_keep_every_commit() {
    let (mut active, mut passive) = (region(), region());
    move_in_with_a_way_back(&active);
    follow(
        &passive,
        "create",
        &["--from", &url(&active), "--allow-unlimited-retention"],
    );
    lake_jobs_need_a_primary(&active, &passive);
    let passed = follow(&passive, "show", &[])["committed_lsn"].clone();
    let promote_at_old_lsn = ["follow", "promote", "shop", "--lsn", passed.as_str().unwrap()];
    passive.refuses(&promote_at_old_lsn, "still accepts writes");
    let mut rows = "stock moved".to_owned();
    let switches = if is_full_run() { 3 } else { 1 };
    for round in 1..=switches {
        write(&active, &format!("before-{round}")).unwrap();
        let demoted = follow(&active, "demote", &["--from", &url(&passive)]);
        let refusal = write(&active, "refused").unwrap_err();
        assert!(refusal.contains("read-only"), "{refusal}");
        if round == 1 {
            passive.refuses(&promote_at_old_lsn, "is not the LSN of its last demotion");
        }
        follow(
            &passive,
            "promote",
            &["--lsn", demoted["follower"]["demoted_lsn"].as_str().unwrap()],
        );
        std::mem::swap(&mut active, &mut passive);
        write(&active, &format!("after-{round}")).unwrap();
        rows += &format!(" before-{round} after-{round}");
        assert_eq!(active.sql(ENDPOINT, ROWS), rows);
        wait_for_rows(&passive, &rows);
        assert_eq!(follow(&passive, "show", &[])["copies"], 0);
        assert_eq!(follow(&active, "show", &[])["problems"], json!([]));
    }
    assert_eq!(active.sql(ENDPOINT, "show work_mem"), "9MB");
    let from_main_file = "select source from pg_settings where name = 'default_text_search_config'";
    assert_eq!(active.sql(ENDPOINT, from_main_file), "configuration file");

    // The regions lose contact, and the old one still has clients.
    active.0.add(&["g2"]);
    active.0.take("g1").kill();
    let mut client = postgres::Client::connect(&active.url_at("g2", ENDPOINT), postgres::NoTls).unwrap();
    client
        .batch_execute("insert into log (note) values ('stranded')")
        .unwrap();
    drop(client);
    follow(&passive, "promote", &["--force"]);
    write(&passive, "forced").unwrap();
    active.0.up("g1");
    wait_until("the alert", || {
        follow(&passive, "show", &[])["source_wrote_again"] == true
    });

    follow(&active, "demote", &["--from", &url(&passive)]);
    wait_for_rows(&active, &format!("{rows} forced"));
    let rewound = follow(&active, "show", &[]);
    assert_eq!(rewound["copies"], 0);
    let backup = active.json(&[
        "branch",
        "show",
        &format!("shop/{}", rewound["backup"].as_str().unwrap()),
    ]);
    assert_eq!(
        active.sql(backup[0]["endpoint"].as_str().unwrap(), ROWS),
        format!("{rows} stranded")
    );

    // The former primary must not trust its own platform once the source has moved to another.
    passive.sql(
        ENDPOINT,
        "create table names (name text collate \"en-x-icu\");
         update pg_collation set collversion = '1.2' where collname = 'en-x-icu'",
    );
    write(&passive, "adopted").unwrap();
    wait_for_rows(&active, &format!("{rows} forced adopted"));
    active.refuses(&["endpoint", "restart", ENDPOINT], "collation version 1.2");
}

#[test]
#[ignore = "two more clusters: run ./test --full"]
fn a_region_that_crashed_without_loss_leaves_its_primarys_timeline() {
    let (mut east, west) = (region(), region());
    east.create_tenant("shop", 1);
    let generated = east.json(&["endpoint", "password", ENDPOINT]).remove(0);
    postgres::Client::connect(generated["connection"].as_str().unwrap(), postgres::NoTls)
        .unwrap()
        .batch_execute(&format!(
            "set password_encryption = 'scram-sha-256'; alter role postgres password '{PASSWORD}'"
        ))
        .unwrap();
    east.sql(ENDPOINT, "create table log (id serial primary key, note text)");
    follow(
        &west,
        "create",
        &["--from", &url(&east), "--allow-unlimited-retention"],
    );
    write(&east, "last").unwrap();
    wait_for_rows(&west, "last");
    east.0.take("a1").signal_host(rustix::process::Signal::KILL);
    east.0.take("g1").kill();
    follow(&west, "promote", &["--force"]);
    write(&west, "forced").unwrap();
    wait_until("the demotion", || {
        east.try_run(&["follow", "demote", "shop", "--force", "--from", &url(&west)])
            .is_ok()
    });
    east.0.add(&["a2"]);
    east.0.up("g1");
    wait_for_rows(&east, "last forced");
    assert_eq!(follow(&east, "show", &[])["rewinds"], 1);
    east.run(&["config", "set", "shop/main", "work_mem=9MB"]);
}
