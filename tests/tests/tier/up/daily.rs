//! `up --detach`, `logs`, `down` and a restore in one command, with `main` as an endpoint and on a port of its own.

use std::io::Write;
use std::net::TcpStream;
use std::path::PathBuf;

use serde_json::json;

use super::*;
use crate::http_api::Api;

const SUBSCRIPTION_WORKERS: &str = "show max_logical_replication_workers";

/// A data directory whose tier is stopped at the end.
struct Local(PathBuf);

impl Local {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(build_dir().join("lakebed"));
        command.args(line.split_whitespace()).arg("--dir").arg(&self.0);
        command.envs(lakebed_tests::cold_starts());
        command
    }

    fn run(&self, line: &str) -> String {
        run(&mut self.command(line))
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).unwrap()
    }

    fn up(&self, options: &str) -> Command {
        let mut command = self.command(&format!("up --detach --safekeepers=1 --shards=1 {options}"));
        command.arg("--pg-bin").arg(bin_dir());
        command
    }

    /// Runs a shell command on a terminal, and returns what that shows.
    fn on_terminal(&self, line: &str, typed: &str) -> String {
        let mut script = Command::new("script")
            .args(["-qc", line, "/dev/null"])
            .env("SHELL", "/bin/sh")
            .env("PATH", format!("{}:/usr/bin:/bin", build_dir().display()))
            .env("LAKEBED_DIR", &self.0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut keyboard = script.stdin.take().unwrap();
        keyboard.write_all(typed.as_bytes()).unwrap();
        String::from_utf8_lossy(&script.wait_with_output().unwrap().stdout).into_owned()
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        let _ = self.command("down").output();
    }
}

fn connection(up: &mut Command) -> String {
    run(up)
        .trim_end()
        .strip_prefix("connection: ")
        .unwrap()
        .to_owned()
}

/// Returns an LSN at which `t` still has its row.
fn make_mistake(main: &str) -> String {
    sql(main, "create table if not exists t as select 7 as n");
    let before = sql(main, "select pg_current_wal_flush_lsn()");
    sql(main, "delete from t");
    before
}

fn refused_login(connection: &str) -> String {
    refused(
        program("psql")
            .current_dir("/")
            .args(["-Xwc", "select 1", connection]),
    )
}

/// The only test that uses the default ports.
#[test]
fn main_is_an_endpoint_with_one_string_and_keeps_its_released_port() {
    let home = temp_dir();
    let local = Local(home.path().join("My Projects"));
    let main = connection(&mut local.up(""));
    assert!(refused(&mut local.up("")).contains("already running"));
    assert_eq!(local.json("endpoint show main")["connection"], main);
    wait_until("the string in the status", || local.run("status").contains(&main));
    let status = local.run("status");
    assert!(
        status.matches("postgresql://").count() == 1 && status.contains("/console/"),
        "{status}"
    );
    assert!(refused_login(main.split_once('?').unwrap().0).contains("Name one endpoint"));

    let before = make_mistake(&main);
    let api = local.json("status")["api"].as_str().unwrap().to_owned();
    let api = Api(api.replace("http://", ""));
    let restore = "POST /v1/tenants/default/branches/main/restore";
    let timeline = &local.json("branch show main")["timeline"];
    let body = json!({ "at": { "lsn": before }, "activate": true, "timeline": timeline });
    local.run(&format!("endpoint create past --branch main --at {before}"));
    local.run("endpoint start past");
    let restored = api.expect(200, restore, body.clone());
    let stale = api.expect(409, restore, body).to_string();
    assert!(stale.contains("since you read it"), "{stale}");
    wait_until("main to run without a connection", || {
        local.json("endpoint show main")["state"] == "running"
    });
    assert_eq!(restored["isolated"], false, "{restored}");
    assert_eq!(
        [sql(&main, "table t"), sql(&main, SUBSCRIPTION_WORKERS)],
        ["7", "4"]
    );

    local.run("endpoint update main --idle-timeout=1s");
    wait_until("main to suspend", || {
        local.json("endpoint show main")["state"] == "suspended"
    });
    local.run("endpoint update main --idle-timeout=1h");
    let released = "postgresql://postgres@127.0.0.1:55432/postgres";
    sql(released, "do $$ begin raise log 'row %', (table t); end $$");
    assert_eq!(local.run("logs main --tail=1000").matches("row 7").count(), 1);

    local.run("branch create chosen");
    local.run("compute start chosen --port=25432");
    local.run("compute stop chosen");
    local.run("branch rename chosen renamed");
    local.run("branch create bare");
    local.run("endpoint delete bare");
    local.run("compute start bare --port=25433");
    assert_eq!(local.json("down")["was_running"], true);
    assert!(TcpStream::connect("127.0.0.1:55432").is_err());
    assert_eq!(local.json("stop")["was_running"], false);
    assert!(local.run("logs main --tail=1000").contains("row 7"));
    // In earlier releases, the log belonged to the user of `lakebed up`.
    let log = local.0.join("computes/main/postgres.log");
    std::fs::copy(&log, log.with_extension("old")).unwrap();
    std::fs::rename(log.with_extension("old"), log).unwrap();
    assert!(local.run("logs main --tail=1000").contains("row 7"));
    assert!(!local.run("logs up --tail=1000").contains("past exited"));
    assert!(local.run("logs up").ends_with("| stopping\n"));
    assert!(
        local
            .run("logs supervisor --tail=1000")
            .contains("endpoint started")
    );
    for variable in ["LAKEBED_CONNECT", "LAKEBED_CONTEXT"] {
        let mut logs = Command::new(build_dir().join("lakebed"));
        logs.args(["logs", "main", "--tail=1000"])
            .env("LAKEBED_DIR", &local.0);
        let output = logs.env(variable, "unused").output().unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("row 7"),
            "{output:?}"
        );
        assert!(output.stderr.starts_with(b"reading the local tier"));
    }
    assert!(refused(&mut local.command("logs nope")).contains("safekeeper-1"));

    let started: Value = serde_json::from_str(&run(&mut local.up("--json"))).unwrap();
    assert_eq!(started["connection"], released);
    assert!(local.run("compute start renamed").contains(":25432/"));
    assert!(local.run("compute start bare").contains(":25433/"));
    let mut psql = program("psql");
    psql.current_dir("/").env("PGOPTIONS", "-c work_mem=7MB");
    assert_eq!(run(psql.args(["-XAtc", "show work_mem", released])).trim(), "7MB");
}

#[test]
fn a_restore_asks_only_a_person_and_brings_a_direct_compute_back() {
    let home = temp_dir();
    let local = Local(home.path().join("up"));
    let main = connection(&mut local.up(&format!("--pg-port={}", free_port())));
    let restore = format!("lakebed restore main --at {}", make_mistake(&main));
    let declined = local.on_terminal(&format!("exec {restore}"), "n\n");
    assert!(declined.contains("nothing was changed"), "{declined}");
    assert_eq!(sql(&main, "table t"), "");

    let said = local.on_terminal(&format!("{restore} --keep-as=oops; echo exit $?"), "");
    assert!(said.contains("jobs are off") && said.contains("exit 0"), "{said}");
    let is_running = || local.json("compute status main")["state"] == "running";
    wait_until("the restored compute", is_running);
    assert_eq!(
        [sql(&main, "table t"), sql(&main, SUBSCRIPTION_WORKERS)],
        ["7", "0"]
    );

    local.run("branch reset main --from=oops");
    wait_until("the reset compute", is_running);
    assert_eq!(sql(&main, "table t"), "");

    local.run("branch rename main live");
    wait_until("the renamed compute", || {
        local.json("compute status live")["state"] == "running"
    });
    assert_eq!(sql(&main, "table t"), "");

    let chosen = sql(&main, "show port");
    local.run("compute stop live");
    local.run(&format!("compute start oops --port={chosen}"));
    local.run("down");
    let main = connection(&mut local.up(&format!("--listen={}", free_port())));
    assert_ne!(sql(&main, "show port"), chosen, "--pg-port is for one run");
    assert!(local.run("compute start oops").contains(&format!(":{chosen}/")));
}

#[test]
fn a_network_address_admits_nobody_without_the_password() {
    let home = temp_dir();
    let local = Local(home.path().join("up"));
    let console = free_port();
    let mut up = local.up(&format!(
        "--listen=0.0.0.0:{} --console-port={console}",
        free_port()
    ));
    assert!(refused(&mut up).contains("LAKEBED_PASSWORD"));
    assert!(refused(up.env("LAKEBED_PASSWORD", "")).contains("LAKEBED_PASSWORD"));
    assert!(!local.0.exists());

    let password = format!("{:x}", rand::random::<u128>());
    let bare = connection(up.env("LAKEBED_PASSWORD", &password));
    let main = bare.replace("@127.0.0.1", &format!(":{password}@127.0.0.2"));
    assert!(
        TcpStream::connect(("127.0.0.1", console)).is_ok()
            && TcpStream::connect(("127.0.0.2", console)).is_err()
    );
    sql(
        &main,
        "copy (select where false) to program 'test -z \"$LAKEBED_PASSWORD\"'",
    );

    local.run(&format!("restore main --at {}", make_mistake(&main)));
    local.run("branch activate main");
    assert_eq!(
        [sql(&main, "table t"), sql(&main, SUBSCRIPTION_WORKERS)],
        ["7", "4"]
    );
    assert!(refused_login(&bare).contains("password"));
}
