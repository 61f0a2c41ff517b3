//! Wrong credentials are reported at once, and where the operator looks.

use std::fs;
use std::process::Stdio;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::Deployment;

use super::{assert_fails, settings, token};

#[test]
fn unfit_tokens_and_certificates_are_named() {
    let cluster = Deployment::start(settings(1, 1), &["s1", "p101"]);
    cluster.create_tenant("acme", 1);
    cluster.run(&["branch", "create", "acme/dev"]);
    let (stale, replica) = (
        token(&cluster, "old --role compute --for acme/dev"),
        token(&cluster, "reader --role replica --for acme/main"),
    );
    cluster.run(&["branch", "reset", "acme/dev"]);
    let compute = |branch| {
        format!(
            "compute --connect {} --dir {}",
            cluster.connect(branch),
            cluster.path("compute").display()
        )
    };
    assert_fails(
        stale.run(&cluster, &compute("acme/dev")),
        "before it was restored",
    );
    assert_fails(
        stale.run(&cluster, &compute("acme/main")),
        "limited to another tenant or branch",
    );
    assert_fails(replica.run(&cluster, &compute("acme/main")), "cannot write");
    assert_fails(
        replica.run(
            &cluster,
            "wal-client --from postgresql://keeper@127.0.0.1:1/ --tenant acme",
        ),
        "cannot write",
    );

    let pki = format!("--out={}", cluster.path("pki").display());
    cluster.run(&["certs", &pki, "pageserver:p101=other.example"]);
    cluster.run(&["certs", &pki, "--valid-for=30s", "controller:c1=127.0.0.1"]);
    cluster.wait_for("both certificates to be reported", |status| {
        let problems = status["problems"].to_string();
        problems.contains("authentication for 127.0.0.1") && problems.contains("expires in")
    });
    cluster.issue("pki", "controller", "c1");
    cluster.run(&["config", "show", "acme/main"]);

    let mut unread = cluster
        .command(&["status"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(unread.stdout.take());
    assert_eq!(
        String::from_utf8_lossy(&unread.wait_with_output().unwrap().stderr),
        ""
    );
}

#[test]
fn nodes_with_rejected_credentials_do_not_become_ready() {
    let mut cluster = Deployment::start(settings(3, 1), &["s1", "p101"]);
    // A controller that is down must not hide the rejections of the others.
    cluster.take("c3").kill();
    let foreign = [
        ("gateway", "g1"),
        ("gateway", "g2"),
        ("safekeeper", "s2"),
        ("pageserver", "p102"),
    ];
    for (role, name) in foreign {
        cluster.issue("other", role, name);
        let directory = |ca| cluster.path(&format!("{ca}/{role}-{name}"));
        fs::rename(directory("other"), directory("pki")).unwrap();
    }
    // These accept the controller's certificate, so it is the controller that ends the connection.
    let both = ["pki", "other"].map(|ca| fs::read(cluster.path(ca).join("ca/ca.crt")).unwrap());
    for (role, name) in &foreign[1..3] {
        fs::write(cluster.credentials(role, name).join("ca.crt"), both.concat()).unwrap();
    }
    cluster.up_all(&foreign.map(|(_, name)| name));
    let tls = cluster.settings.tls.take();
    cluster.up_all(&["g3", "s3"]);
    cluster.settings.tls = tls;

    let expected = [
        ("g1", "check ca.crt"),
        ("g2", "calls to it fail"),
        ("g3", "requires TLS"),
        ("s2", "calls to it fail"),
        ("s3", "requires TLS"),
        ("p102", "check ca.crt"),
    ];
    wait_until("each node to say why it is not ready", || {
        let explained = expected.map(|(name, cause)| {
            let (code, reason) = cluster.process(name).readiness();
            assert_eq!(code, 503, "{name}: {reason}");
            // Only a node without TLS tells anybody.
            assert!(
                cause == "requires TLS" || !reason.contains(cause),
                "{name}: {reason}"
            );
            reason.contains(cause) || cluster.process(name).log().contains(cause)
        });
        !explained.contains(&false)
    });
    wait_until("the doctor to name their host", || {
        let report = cluster.command(&["doctor", "--json"]).output().unwrap().stdout;
        String::from_utf8_lossy(&report).contains("is being refused")
    });

    for (role, name) in foreign {
        fs::remove_dir_all(cluster.credentials(role, name)).unwrap();
        cluster.issue("pki", role, name);
    }
    for (_, name) in foreign {
        wait_until(&format!("{name} to be ready without a restart"), || {
            cluster.process(name).readiness().0 == 200
        });
    }
}

#[test]
fn a_frozen_or_stopped_controller_is_not_taken_for_a_rejection() {
    let mut cluster = Deployment::start(settings(3, 1), &["s1", "p101"]);
    cluster.process("c1").pause();
    cluster.take("c2").kill();
    cluster.take("c3").kill();
    cluster.up_all(&["g1", "s2"]);
    for name in ["g1", "s2"] {
        wait_until(&format!("{name} to be ready"), || {
            let (code, log) = (cluster.process(name).readiness().0, cluster.process(name).log());
            assert!(
                log.lines()
                    .all(|line| !line.contains("not ready: ") || line.contains("starting")),
                "{name}: {log}"
            );
            code == 200
        });
    }
}
