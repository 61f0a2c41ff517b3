//! The web console, driven by headless Chromium against a real tier. The steps are in `tests/console`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use lakebed_pgtest::{Installation, free_port, temp_dir, wait_until};
use lakebed_s3test::http::{Method, request};
use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::{Value, json};

use crate::major_upgrade;
use crate::up::Up;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/console");

/// Runs a script, which reads `context` from its environment.
pub fn drive(script: &str, context: &Value) {
    let modules = lakebed_pgtest::run(&mut Command::new(format!("{SCRIPTS}/install")));
    let status = Command::new("node")
        .arg(format!("{SCRIPTS}/{script}"))
        .env("NODE_PATH", modules.trim())
        .env("LAKEBED_CONSOLE_TEST", context.to_string())
        .status();
    assert!(status.expect("Node.js").success(), "{script} failed");
}

fn settings(tls: Option<&'static str>) -> Settings {
    Settings {
        controllers: 1,
        controller: "default_safekeepers = 1\n".to_owned(),
        tls,
        ..Settings::default()
    }
}

#[test]
fn an_operator_branches_restores_finds_a_hot_page_and_sees_a_failover() {
    let cluster = Deployment::start(settings(None), &["s1", "p101", "p102", "a1", "g1"]);
    cluster.create_tenant("acme", 2);
    let context = json!({
        "url": format!("http://{}", cluster.process("c1").admin),
        "psql": Installation::default_15().bin_dir.join("psql"),
        "pageservers": { "101": cluster.process("p101").id(), "102": cluster.process("p102").id() },
    });
    drive("operator.js", &context);
}

#[test]
fn an_operator_switches_to_a_new_major_version() {
    let cluster = Deployment::start(settings(None), &["s1", "p101", "a1"]);
    cluster.create_tenant("acme", 1);
    major_upgrade::install_18(&cluster, &Installation::upgrading_18().bin_dir);
    drive(
        "upgrade.js",
        &json!({ "url": format!("http://{}", cluster.process("c1").admin) }),
    );
}

#[test]
fn sign_in_shows_each_role_only_what_it_may_do() {
    let cluster = Deployment::start(settings(Some("require")), &["s1", "p101", "a1", "g1"]);
    cluster.create_tenant("acme", 1);
    cluster.create_tenant("rival", 1);
    let token = cluster.json(&["token", "create", "alice", "--role", "admin"]);
    for path in ["/", "/console/", "/console/index.html", "/openapi.json"] {
        let (status, text) = request(&cluster.process("c1").admin, Method::GET, path, "").unwrap();
        assert!(status == 403 && text.contains("https://"), "{path}: {status}");
    }
    let url = format!("https://{}", cluster.process("c1").admin);
    drive("access.js", &json!({ "url": url, "token": token[0]["token"] }));
}

#[test]
fn a_developer_queries_looks_back_and_restores_at_the_address_that_up_prints() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let directory = home.path().join("up");
    let up = Up::start(&directory, free_port());
    let mut address = None;
    wait_until("the console's address", || {
        let log = fs::read_to_string(directory.with_extension("err")).unwrap();
        address = log
            .lines()
            .find_map(|line| line.strip_prefix("console: http://")?.strip_suffix("/console/"))
            .map(str::to_owned);
        address.is_some()
    });
    let context = json!({
        "url": format!("http://{}", address.unwrap()),
        "psql": Installation::default_15().bin_dir.join("psql"),
    });
    drive("developer.js", &context);
    up.interrupt();
}
