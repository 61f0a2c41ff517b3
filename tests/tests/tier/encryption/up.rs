//! `lakebed up` with a key in a real Vault.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use lakebed_pgtest::{free_port, temp_dir, wait_until};
use lakebed_s3test::VaultServer;
use lakebed_tests::lakebed;
use postgres::{Client, NoTls};
use serde_json::Value;

use super::{ROW, search};
use crate::up::{Up, sql, up_command};

#[test]
#[ignore = "needs Vault: run ./test --full"]
fn up_follows_a_key_in_vault_through_rotation_outage_and_revocation() {
    let (vault, home) = (VaultServer::start(), temp_dir());
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let directory = home.path().join("up");
    let dir = format!("--dir={}", directory.display());
    let mut command = up_command(&directory, free_port());
    command
        .args([
            "--safekeepers=1",
            "--shards=1",
            "--encryption-key=vault://transit/acme",
        ])
        .envs(vault.environment());
    let up = Up::run(command, &directory);
    let wait_for_key = |state: &str| {
        wait_until(&format!("the key to be {state}"), || {
            let status: Value = serde_json::from_str(&lakebed(&["key", "status", "--json", &dir])).unwrap();
            status["encryption"]["key_state"] == state
        })
    };
    sql(&up.connection, &format!("create table t as select '{ROW}' v"));
    let branch: Value = serde_json::from_str(&lakebed(&["branch", "create", "dev", "--json", &dir])).unwrap();
    let endpoint = branch["connection"].as_str().unwrap();

    vault.admin("transit/keys/acme/rotate", "{}");
    lakebed(&["tenant", "rotate-key", "default", &dir]);
    vault.admin("transit/keys/acme/config", r#"{"min_decryption_version": 2}"#);
    vault.seal(true);
    wait_for_key("cached");
    sql(&up.connection, "insert into t select * from t");
    assert_eq!(sql(endpoint, "select v from t"), ROW);
    vault.seal(false);
    wait_for_key("available");

    let mut sessions = [&up.connection, endpoint].map(|url| Client::connect(url, NoTls).unwrap());
    vault.grant(false);
    let revoked = Instant::now();
    for session in &mut sessions {
        wait_until("the compute to stop", || {
            session.simple_query("select 1").is_err()
        });
    }
    assert!(revoked.elapsed() < Duration::from_secs(60));
    let refused = Client::connect(endpoint, NoTls).map(drop).unwrap_err();
    assert!(format!("{refused:?}").contains("key is revoked"), "{refused:?}");

    vault.grant(true);
    wait_until("main to be back on its port", || {
        Client::connect(&up.connection, NoTls).is_ok()
    });
    assert_eq!(sql(&up.connection, "select count(*) from t"), "2");
    assert_eq!(sql(endpoint, "select v from t"), ROW);
    up.interrupt();
    for name in ["safekeeper-1", "pageserver-1", "controller", "objects"] {
        assert!(directory.join(name).exists(), "{name}");
        let found = search::containing(&directory.join(name), ROW);
        assert!(found.is_empty(), "{found:?}");
    }
}
