//! Liveness, readiness and health of nodes whose object storage or controller does not work.

use std::fs;

use lakebed_pgtest::wait_until;
use lakebed_s3test::http::{Method, request};
use lakebed_s3test::{Fault, FaultyProxy, MemoryS3, S3Server};
use lakebed_tests::{Process, Shape, Tier};

fn tier_on(endpoint: &str) -> Tier {
    Tier::start(&Shape {
        safekeepers: 1,
        shards: 1,
        // Below the size of a multipart upload, which the server lacks.
        flush_bytes: 6 << 20,
        store: Some((S3Server::store(endpoint, ""), 400)),
        ..Shape::default()
    })
}

/// Restarts the only node of a role, as a process of the test's own.
fn restart(tier: &mut Tier, role: &str) -> Process {
    tier.kill_role(&format!("{role}-1"));
    start(tier, role)
}

fn start(tier: &Tier, role: &str) -> Process {
    let name = format!("{role}-1");
    let config = format!("--config={}", tier.home().join(format!("{name}.toml")).display());
    let log = tier.home().join(format!("{name}.log"));
    fs::remove_file(&log).unwrap();
    Process::start(&name, &[role.to_owned(), config], &log)
}

/// Status codes of `/livez`, `/readyz` and `/healthz`.
fn probes(node: &Process) -> [u16; 3] {
    ["/livez", "/readyz", "/healthz"].map(|path| request(&node.admin, Method::GET, path, "").unwrap().0)
}

#[test]
fn a_store_that_fails_at_startup_is_reported_until_it_works() {
    let server = MemoryS3::start();
    let proxy = FaultyProxy::start(&server.address);
    let mut tier = tier_on(&proxy.address);
    let compute = tier.compute("main", "compute");
    let mut session = compute.connection();
    let commit = "select txid_current(), pg_logical_emit_message(true, 'test', 'test')";
    session.batch_execute(commit).unwrap();

    server.bucket().error = Some((403, "SignatureDoesNotMatch"));
    let safekeeper = restart(&mut tier, "safekeeper");
    wait_until("the safekeeper to name the cause", || {
        safekeeper.health().1.contains("check AWS_SECRET_ACCESS_KEY")
    });
    wait_until("the safekeeper to be ready", || {
        probes(&safekeeper) == [200, 200, 503]
    });
    session.batch_execute(commit).unwrap();

    proxy.set(|_| Fault::Lost);
    let pageserver = restart(&mut tier, "pageserver");
    assert_eq!(probes(&pageserver), [200, 503, 503]);
    assert!(pageserver.health().1.contains("check the store address"));
    proxy.set(|_| Fault::None);
    wait_until("the pageserver to name the cause", || {
        let readiness = request(&pageserver.admin, Method::GET, "/readyz", "").unwrap();
        readiness.0 == 503 && readiness.1.contains("check AWS_SECRET_ACCESS_KEY")
    });

    server.bucket().error = None;
    wait_until("both nodes to recover", || {
        probes(&pageserver) == [200; 3] && probes(&safekeeper) == [200; 3]
    });
}

#[test]
fn a_node_is_ready_only_after_waiting_for_the_controllers() {
    let mut tier = Tier::without_tenant(&Shape {
        safekeepers: 1,
        shards: 1,
        ..Shape::default()
    });
    tier.kill_role(&tier.names("controller")[0]);
    let nodes = ["safekeeper", "pageserver"].map(|role| {
        let node = restart(&mut tier, role);
        let (code, reason) = node.readiness();
        assert!(
            code == 503 && reason.contains("not registered"),
            "{role}: {reason}"
        );
        node
    });
    wait_until("the nodes to stop waiting", || {
        nodes.iter().all(|node| node.readiness().0 == 200)
    });
}

#[test]
fn a_restarted_safekeeper_is_ready_only_when_its_compute_has_reached_it() {
    let mut tier = Tier::start(&Shape {
        safekeepers: 3,
        shards: 1,
        ..Shape::default()
    });
    tier.kill_role("safekeeper-1");
    tier.client(&["branch", "create", "missed"]);
    let compute = tier.compute("missed", "compute");
    compute.connection().batch_execute("create table t ()").unwrap();
    compute.sidecar.pause();
    let safekeeper = start(&tier, "safekeeper");
    wait_until("the safekeeper to wait", || {
        let (code, reason) = safekeeper.readiness();
        assert_eq!(code, 503);
        reason.contains("its compute has not connected")
    });
    compute.sidecar.resume();
    wait_until("the safekeeper to be ready", || safekeeper.readiness().0 == 200);
}
