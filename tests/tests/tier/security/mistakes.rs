//! Wrong credentials are reported at once, and where the operator looks.

use std::process::Stdio;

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
