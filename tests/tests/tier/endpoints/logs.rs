//! `lakebed logs` on a cluster.

use std::fs::{self, File};
use std::process::Child;

use lakebed_pgtest::wait_until;

use super::Hosted;

struct Follower(Child);

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn write(cluster: &Hosted, endpoint: &str, number: u32) {
    cluster.sql(
        endpoint,
        &format!("do $$ begin raise log 'entry%', '#{number}'; end $$"),
    );
}

fn numbers(log: &str) -> String {
    log.split("entry#").skip(1).map(|rest| &rest[..1]).collect()
}

#[test]
fn the_log_follows_its_endpoint() {
    let mut cluster = Hosted::start(&["a1", "a2"]);
    let all = |cluster: &Hosted, source| numbers(&cluster.run(&["logs", source, "--since=1 hour ago"]));
    write(&cluster, "acme-main", 1);
    // Several pages.
    cluster.sql(
        "acme-main",
        "do $$ begin for n in 1..30 loop raise log '%', repeat('x', 50000); end loop; end $$",
    );
    let followed = cluster.path("followed");
    let mut follow = cluster.command(&["logs", "acme/main", "--follow", "--tail=1000"]);
    let _follower = Follower(follow.stdout(File::create(&followed).unwrap()).spawn().unwrap());
    cluster.update(
        "acme-main",
        &[
            "--set=logging_collector=on",
            "--set=log_destination=stderr,csvlog,jsonlog",
        ],
    );
    cluster.run(&["endpoint", "restart", "acme-main"]);
    write(&cluster, "acme-main", 2);
    let file = cluster.sql("acme-main", "select pg_current_logfile('csvlog')");
    cluster.run(&["endpoint", "suspend", "acme-main"]);
    wait_until("all three formats", || all(&cluster, "acme-main") == "1222");
    assert_eq!(cluster.show("acme-main")["state"], "suspended");
    assert_eq!(
        numbers(&cluster.sql("acme-main", &format!("select pg_read_file('{file}')"))),
        "2"
    );

    let first = cluster.show("acme-main")["agent"].as_str().unwrap().to_owned();
    let second = if first == "a1" { "a2" } else { "a1" };
    cluster.update(
        "acme-main",
        &["--set=log_destination=jsonlog", "--set=log_directory=global"],
    );
    cluster.run(&[
        "endpoint",
        "restart",
        "acme-main",
        "--handover",
        "--to-agent",
        second,
    ]);
    write(&cluster, "acme-main", 3);
    cluster.run(&["branch", "rename", "acme/main", "live"]);
    write(&cluster, "acme-main", 4);
    cluster.sql(
        "acme-main",
        "copy (select where false) to program 'truncate -s 9M large'",
    );
    wait_until("the follower", || {
        numbers(&fs::read_to_string(&followed).unwrap()) == "122234"
    });
    assert_eq!(all(&cluster, "acme/live"), "122234");
    assert_eq!(cluster.json(&["logs", "acme/live", "--tail=3"]).len(), 3);
    wait_until("notices", || {
        let notices = cluster.show("acme-main")["notices"].to_string();
        notices.contains("log_directory=global is not applied") && notices.contains("8 MiB")
    });

    cluster.run(&["branch", "create", "acme/main", "--from=live"]);
    let namesake = cluster.show("acme/main")["name"].as_str().unwrap().to_owned();
    write(&cluster, &namesake, 5);
    wait_until("only its own entry", || all(&cluster, "acme/main") == "5");
    let files = "select string_agg(pg_read_file('log/' || name), '') from pg_ls_logdir()";
    assert_eq!(numbers(&cluster.sql(&namesake, files)), "5");

    // Without `--connect`, there would be a remark on a machine that has run `lakebed up`.
    let warnings = |cluster: &Hosted| {
        let mut logs = cluster.command(&["logs", "acme/live", "--connect", &cluster.connect("")]);
        String::from_utf8(logs.output().unwrap().stderr).unwrap()
    };
    assert_eq!(warnings(&cluster), "");
    cluster.0.take(&first).stop();
    let partial = cluster
        .command(&["logs", "acme/live", "--tail=1000"])
        .output()
        .unwrap();
    assert_eq!(numbers(&String::from_utf8_lossy(&partial.stdout)), "34");
    assert!(String::from_utf8_lossy(&partial.stderr).contains("lines may be missing"));
    cluster.0.up(&first);
    wait_until("the agent's part", || all(&cluster, "acme/live") == "122234");

    // The restart of its own agent leaves no gap.
    cluster.0.take(second).stop();
    cluster.0.up(second);
    wait_until("a compute", || cluster.try_client("acme-main").is_ok());
    wait_until("a log without warnings", || warnings(&cluster).is_empty());
}
