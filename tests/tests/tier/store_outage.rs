//! Databases keep running while object storage refuses or ignores requests, whichever process restarts meanwhile.

use std::time::Duration;

use lakebed_pgtest::{wait_long, wait_until};
use lakebed_s3test::{Fault, FaultyProxy, MemoryS3, S3Server};
use lakebed_tests::deployment::{Deployment, Settings};

use crate::endpoints::Hosted;

const SUM: &str = "200010000";
/// A read that waits for the store fails the test instead of hanging it.
const COLD: [&str; 2] = ["--set=autovacuum=off", "--set=statement_timeout=120s"];

fn start(more: &[&str]) -> (MemoryS3, FaultyProxy, Deployment) {
    let server = MemoryS3::start();
    let proxy = FaultyProxy::start(&server.address);
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        // Below the size of a multipart upload, which the server lacks.
        flush_bytes: 4 << 20,
        store: Some(S3Server::store(&proxy.address, "")),
        ..Settings::default()
    };
    (
        server,
        proxy,
        Deployment::start(settings, &[&["s1", "p101"], more].concat()),
    )
}

fn create(table: &str) -> String {
    format!("create table {table} with (autovacuum_enabled = off) as select generate_series(1, 20000) n")
}

fn restart(cluster: &mut Deployment, name: &str) {
    cluster.take(name).kill();
    cluster.up(name);
}

#[test]
fn a_restarted_pageserver_serves_running_computes_from_local_layers() {
    let (_server, proxy, mut cluster) = start(&[]);
    cluster.create_tenant("acme", 1);
    let first = cluster.compute("acme/main");
    first.sql(&[&create("a"), &create("b"), &create("c")]);
    first.stop();
    cluster.run(&["branch", "create", "acme/dev"]);

    proxy.set(|_| Fault::Unavailable);
    let second = cluster.compute_in("acme/dev", "second", &[]);
    second.sql(&[&create("unflushed")]);
    second.stop();
    let compute = cluster.compute_in("acme/dev", "cold", &COLD);
    let read = |table: &str| {
        let served = compute.sql(&[&format!("select sum(n) from {table}")]);
        assert_eq!(served, SUM, "{table}");
    };
    let provisional = |cluster: &Deployment| {
        cluster.process("p101").status()["provisional"]
            .as_array()
            .unwrap()
            .len()
    };

    // The store hangs, and the controller raises the generation.
    proxy.set(|_| Fault::Silent);
    for name in ["s1", "c1", "p101"] {
        restart(&mut cluster, name);
    }
    read("a");
    read("unflushed");
    compute.sql(&[&create("during")]);

    // The store refuses, and there is no controller.
    proxy.set(|_| Fault::Unavailable);
    cluster.take("c1").kill();
    cluster.stop("p101");
    cluster.up("p101");
    read("b");
    assert_eq!(provisional(&cluster), 2);

    proxy.set(|_| Fault::None);
    cluster.up("c1");
    wait_long("the claimed timelines", Duration::from_secs(180), || {
        provisional(&cluster) == 0
    });
    read("c");
    compute.stop();
    cluster.destroy("p101");
    cluster.up("p101");
    let last = cluster.compute_in("acme/dev", "last", &[]);
    assert_eq!(
        last.sql(&["select sum(n) from during join unflushed using (n)"]),
        SUM
    );
}

#[test]
fn an_endpoint_suspends_wakes_and_outwrites_the_pageservers_memory() {
    let (_server, proxy, cluster) = start(&["g1", "a1"]);
    let mut hosted = Hosted::on(cluster);
    let sql = |hosted: &Hosted, statement: &str| hosted.sql("acme-main", statement);
    let suspend = |hosted: &Hosted| {
        wait_until("the suspension", || {
            hosted.try_run(&["endpoint", "suspend", "acme-main"]).is_ok()
        });
        hosted.wait_until_suspended("acme-main");
    };
    proxy.set(|_| Fault::Unavailable);
    sql(&hosted, "create unlogged table kept as select 7 n");
    suspend(&hosted);
    restart(&mut hosted.0, "c1");
    wait_until("the wake", || hosted.try_client("acme-main").is_ok());
    // Only a clean stop keeps it.
    assert_eq!(sql(&hosted, "checkpoint; select n from kept"), "7");

    sql(
        &hosted,
        "create table large as select n, repeat('x', 1500) from generate_series(1, 20000) n",
    );
    assert_eq!(sql(&hosted, "select sum(n) from large"), SUM);
    wait_until("full memory", || {
        hosted.process("p101").status()["timelines"][0]["memory_bytes"].as_u64() > Some(16 << 20)
    });
    sql(&hosted, "insert into large values (0)");
    proxy.set(|_| Fault::None);
    suspend(&hosted);
    assert_eq!(sql(&hosted, "select count(*) from large"), "20001");
}

/// Its disk could be an old copy.
#[test]
fn a_restarted_safekeeper_elects_no_writer_until_the_store_answers() {
    let (_server, proxy, mut cluster) = start(&[]);
    cluster.create_tenant("acme", 1);
    proxy.set(|_| Fault::Unavailable);
    restart(&mut cluster, "s1");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("the refusal", || {
                cluster.process("s1").log().contains("elects no writer")
            });
            proxy.set(|_| Fault::None);
        });
        let compute = cluster.compute("acme/main");
        assert_eq!(compute.sql(&[&create("a"), "select sum(n) from a"]), SUM);
    });
}
