//! The shim moves sessions on every supported major version, and does not guess on a build that it does not understand.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use lakebed_pgtest::{Installation, temp_dir};
use lakebed_proto::v1::IdlePolicy;
use serde_json::json;

use super::pooling::{DIRECT, POOLED, hosted, log_in, port};
use super::rig::{Raw, Rig, assert_has};

#[test]
fn a_session_is_pooled_and_parked_on_each_major_version() {
    for postgres in Installation::tested_majors() {
        let cluster = hosted(&postgres);
        cluster.update(DIRECT, &["--pool-size=1", "--idle-policy=park"]);
        let connect = |endpoint| log_in(port(&cluster), &format!("postgres@{endpoint}"));
        let mut sessions = [DIRECT, POOLED].map(connect);
        for session in &mut sessions {
            session.query("set app.tenant = acme; set work_mem = '7MB'");
            session.prepare(
                "kept",
                "select 'a', current_setting('app.tenant'), current_setting('work_mem')",
            );
        }
        let [direct, pooled] = &mut sessions;
        direct.query(
            "create sequence a cache 5; create sequence b; select nextval('a'); select setval('b', 7)",
        );

        let (backend, mut other) = ("select pg_backend_pid()", connect(POOLED));
        assert_eq!(pooled.query(backend), other.query(backend), "{postgres}");
        assert_has(&other.query("show app.tenant"), "[42704");
        assert_eq!(pooled.execute("kept"), "2 (a,acme,7MB) C Z", "{postgres}");

        cluster.update(DIRECT, &["--idle-timeout=1s"]);
        cluster.wait_until_suspended(DIRECT);
        let values = direct.query("select currval('a'), currval('b'), lastval(), nextval('b')");
        assert_eq!(values, "T (1,7,1,8) C Z", "{postgres}");
        assert_eq!(direct.execute("kept"), "2 (a,acme,7MB) C Z", "{postgres}");
        assert_has(
            &direct.query("set seed = 0.5; show lakebed.session_holds"),
            "a seed",
        );
    }
}

/// Postgres 15 with one of its strings replaced. Outside a directory named `bin`, it uses the original's other files.
fn patched(directory: &Path, from: &str, to: &str) -> Installation {
    let original = Installation::default_15();
    let mut program = fs::read(original.bin_dir.join("postgres")).unwrap();
    let at = program
        .windows(from.len())
        .position(|text| text == from.as_bytes());
    program[at.expect(from)..][..from.len()].copy_from_slice(to.as_bytes());
    fs::write(directory.join("postgres"), program).unwrap();
    fs::set_permissions(directory.join("postgres"), fs::Permissions::from_mode(0o755)).unwrap();
    for name in ["initdb", "psql", "pg_isready"] {
        symlink(original.bin_dir.join(name), directory.join(name)).unwrap();
    }
    Installation {
        bin_dir: directory.to_owned(),
        ..original
    }
}

#[test]
fn a_failed_check_keeps_the_session_on_its_backend() {
    for (text, subject) in [
        ("Sequence values\0", "sequence values"),
        ("dynahash\0", "sequence values"),
        ("unnamed prepared statement\0", "prepared statements"),
    ] {
        let directory = temp_dir();
        let postgres = patched(directory.path(), text, &format!("X{}", &text[1..]));
        let rig = Rig::start_with(&postgres, "host all all 127.0.0.1/32 trust");
        let gateway = rig.gateway(json!({"trust_loopback": true}));
        rig.script
            .configure(|options| options.set_idle_policy(IdlePolicy::Park));
        let mut session = Raw::log_in(&gateway, "postgres");
        session.query("create sequence s; select setval('s', 7)");
        session.prepare("", "select currval('s')");
        assert_has(
            &rig.script.quiesce().blockers.concat(),
            &format!("an unknown layout of {subject}"),
        );
        assert_eq!(session.execute(""), "2 (7) C Z");

        // As the pool sees it: the backend never reports that it is free.
        let port = rig.script.state().port;
        let mut backend = Raw::open(port, &Raw::startup(0, "app", "postgres"));
        backend.responses();
        backend.prepare("", "select");
        let shown = backend.query("show lakebed.pool; show lakebed.session_holds");
        let profile = shown.split(['(', ')']).nth(1).unwrap();
        backend.send(b'l', format!("claim isolated {profile} ").as_bytes());
        backend.send(b'C', b"S\0");
        backend.send(b'l', b"release");
        assert_eq!(backend.query("select 1"), "3 T (1) C Z");
        assert_eq!(backend.status, b'P', "{text}");
    }
}

#[test]
fn an_unknown_major_version_is_refused() {
    let directory = temp_dir();
    let postgres = patched(
        directory.path(),
        "postgres (PostgreSQL) 15",
        "postgres (PostgreSQL) 99",
    );
    let output = Command::new(postgres.bin_dir.join("postgres"))
        .arg("--version")
        .env(
            "LD_PRELOAD",
            lakebed_tests::build_dir().join("liblakebed_compute_shim.so"),
        )
        .env("LAKEBED_SHM", "")
        .output()
        .unwrap();
    assert!(!output.status.success());
    assert_has(
        &String::from_utf8_lossy(&output.stderr),
        "this is Postgres 99, but the shim supports 15 to",
    );
}
