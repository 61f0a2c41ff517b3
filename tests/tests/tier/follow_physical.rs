//! A follower of a stock primary and its standby, from the first copy to the return of the old source.

use std::process::Stdio;

use lakebed_feed_job::{Job, JobStatus};
use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop, free_port, wait_until};
use lakebed_proto::v1;
use lakebed_tests::build_dir;
use lakebed_tests::comparison::{Writer, compare};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::pages::Pages;
use lakebed_tests::recorder::{Recorder, TABLE};
use lakebed_types::Lsn;
use rustix::process::Signal;
use serde_json::Value;

use crate::endpoints::{Hosted, PASSWORD, value};
use crate::import::shell;

const ROWS: &str = "select string_agg(client || ':' || n, ' ' order by client) from (select client, count(*) n from recorded group by 1) c";
const SLOTS: &str = "select count(*) from pg_replication_slots";
const DISCONNECT: &str =
    "select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'keeper'";

/// A stock server.
struct Host {
    server: Cluster,
    port: u16,
}

impl Host {
    fn start(&mut self) {
        self.server.start_on(self.port, &["fsync=off", "autovacuum=off"]);
    }

    fn start_behind(&mut self, primary: &Host) {
        shell(&self.server.data_dir(), "touch standby.signal");
        let upstream = format!(
            "primary_conninfo=host=127.0.0.1 user=postgres port={}",
            primary.port
        );
        self.server
            .start_on(self.port, &["fsync=off", "autovacuum=off", &upstream]);
    }

    fn wait_for(&self, primary: &Host) {
        let replayed = format!(
            "select pg_last_wal_replay_lsn() >= '{}' from pg_stat_wal_receiver where status = 'streaming'",
            primary.end()
        );
        wait_until("the standby", || self.server.sql(&replayed) == "t");
    }

    /// The end of a flushed record.
    fn end(&self) -> Lsn {
        self.server
            .sql("select pg_logical_emit_message(true, '', '')")
            .parse()
            .unwrap()
    }

    fn record(&self, client: i32) -> Recorder {
        let recorder = Recorder::start(
            &format!("host=127.0.0.1 user=postgres port={}", self.port),
            client,
            0,
        );
        wait_until("some commits", || recorder.acknowledged() >= 20);
        recorder
    }
}

fn lsn(text: &Value) -> Lsn {
    text.as_str().map_or(Lsn::INVALID, |text| text.parse().unwrap())
}

#[track_caller]
fn follower(cluster: &Hosted, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut shown = Value::Null;
    wait_until(what, || {
        let now = cluster.json(&["follow", "show", "test"]).remove(0);
        if ["phase", "error", "waiting_for"]
            .iter()
            .any(|field| now[field] != shown[field])
        {
            println!("{what}: {now}");
        }
        shown = now;
        condition(&shown)
    });
    shown
}

#[track_caller]
fn catch_up(cluster: &Hosted, primary: &Host) -> Value {
    let end = primary.end();
    follower(cluster, "the follower to catch up", |shown| {
        shown["activity"] == "streaming" && shown["operation"].is_null() && lsn(&shown["committed_lsn"]) > end
    })
}

fn rows_of_child(cluster: &Hosted, parent: &str, name: &str) -> String {
    cluster.run(&["branch", "create", &format!("test/{name}"), "--from", parent]);
    cluster.sql(&format!("test-{name}"), ROWS)
}

/// Runs a feed that has heard nothing since this epoch, and returns why it ended.
async fn stale_feed(controller: String, url: String, epoch: u64) -> String {
    let mut client = lakebed_control_client::controller::connect(&controller)
        .await
        .unwrap();
    let name = v1::ResolveBranchRequest {
        tenant: "test".to_owned(),
        branch: "main".to_owned(),
        read_only: true,
    };
    let feed = v1::Feed {
        epoch,
        task: v1::FeedTask::Follow.into(),
        source: Some(v1::FollowerSource {
            url,
            ..Default::default()
        }),
        branch: Some(client.resolve_branch(name).await.unwrap().into_inner()),
        ..Default::default()
    };
    let mut job = Job::default();
    job.controllers = vec![controller];
    job.request = Some(v1::FeedStepRequest {
        feed: Some(feed),
        ..Default::default()
    });
    let mut command = tokio::process::Command::new(build_dir().join("lakebed"));
    command
        .arg0(lakebed_feed_job::PROGRAM_NAME)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut worker = command.kill_on_drop(true).spawn().unwrap();
    lakebed_feed_job::send(worker.stdin.as_mut().unwrap(), &job)
        .await
        .unwrap();
    loop {
        let status: JobStatus = lakebed_feed_job::receive(worker.stdout.as_mut().unwrap())
            .await
            .unwrap();
        let error = status.report.unwrap().progress.unwrap().error;
        if !error.is_empty() {
            return error;
        }
    }
}

#[test]
fn a_follower_survives_its_sources_failovers_and_is_promoted_without_loss() {
    follows(None, Installation::default_15());
}

#[test]
#[ignore = "a second run: run ./test --full"]
fn a_follower_does_the_same_with_tls_on_the_newest_postgres() {
    follows(Some("require"), Installation::newest());
}

#[test]
fn a_failing_copy_ends_and_the_next_has_names_from_outside_the_backup() {
    let mut source = Host {
        server: Cluster::init(),
        port: free_port(),
    };
    let data = source.server.data_dir();
    shell(
        &data,
        "echo app >../barred; sed -i \"1i host all @$(realpath ../barred) all reject\" pg_hba.conf",
    );
    source.start();
    shell(&data, "touch base/5/99999; chmod 0 base/5/99999");
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        flush_bytes: 32 << 20,
        ..Settings::default()
    };
    let tier = Deployment::start(settings, &["s1", "p101", "a1"]);
    let from = format!("--from=postgresql://postgres@127.0.0.1:{}/", source.port);
    tier.refuses(
        &[
            "follow",
            "create",
            "test",
            "--shards=1",
            "--allow-unlimited-retention",
            &from,
        ],
        "3 copies have failed",
    );
    shell(&data, "rm -f base/5/99999");
    tier.run(&["follow", "refresh", "test"]);
    let rules = tier.run(&["config", "hba", "test/main"]);
    assert!(rules.contains("host all app all reject"), "{rules}");
}

fn follows(tls: Option<&'static str>, postgres: Installation) {
    let mut a = Host {
        server: Cluster::init_with(&postgres, &InitOptions::default()),
        port: free_port(),
    };
    shell(
        &a.server.data_dir(),
        "printf '%s\\n' wal_keep_size=64MB max_slot_wal_keep_size=1GB >> postgresql.conf",
    );
    a.start();
    a.server.sql(&format!("{TABLE}; alter role postgres password '{PASSWORD}'; create role keeper login replication in role pg_read_all_settings"));
    let mut b = Host {
        server: Cluster::base_backup(a.server.installation(), a.port),
        port: free_port(),
    };
    b.start_behind(&a);
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        flush_bytes: 32 << 20,
        tls,
        postgres,
        ..Settings::default()
    };
    let mut cluster = Hosted(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    let url = format!("postgresql://keeper@127.0.0.1:{},127.0.0.1:{}/", b.port, a.port);
    let first = a.record(1);
    cluster.run(&["follow", "create", "test", "--shards=1", "--from", &url]);
    let mut reader = cluster.client("test-main");

    // A switchover, which a session on the replica survives.
    b.wait_for(&a);
    a.server.stop(Stop::Clean);
    let first = first.join();
    a.start_behind(&b);
    b.server.sql("select pg_promote(); checkpoint");
    b.record(2).stop();
    let common = b.server.sql(ROWS);
    catch_up(&cluster, &b);
    wait_until("the replica", || value(&mut reader, ROWS) == common);
    drop(reader);

    // A failover that loses commits, which the backup keeps. The former primary goes on running.
    a.wait_for(&b);
    a.server.stop(Stop::Clean);
    let lost = b.record(3).stop().acknowledged;
    catch_up(&cluster, &b);
    a.start();
    a.server
        .sql("select pg_promote(); insert into recorded select 4, generate_series(1, 5000)");
    follower(&cluster, "the rewind", |shown| shown["rewinds"] == 1);
    let rewound = catch_up(&cluster, &a);
    assert_eq!(rewound["copies"], 1);
    assert_eq!(
        rows_of_child(&cluster, rewound["backup"].as_str().unwrap(), "lost"),
        format!("{common} 3:{lost}")
    );
    wait_until("the rewound replica", || {
        cluster.sql("test-main", ROWS) == format!("{common} 4:5000")
    });

    // The former primary is not followed while it is the only one.
    a.server.sql(&format!("alter role keeper nologin; {DISCONNECT}"));
    follower(&cluster, "the refusal", |shown| {
        shown["error"].to_string().contains("was not promoted")
    });
    assert_eq!(b.server.sql(SLOTS), "0");
    b.server.stop(Stop::Crash);

    // An invalidated slot takes a new copy.
    a.server.sql("alter system set wal_keep_size = 0; alter system set max_slot_wal_keep_size = 0; select pg_reload_conf()");
    wait_until("the slot to be invalidated", || {
        a.server
            .sql("select txid_current(); select pg_switch_wal(); checkpoint");
        a.server.sql("select wal_status from pg_replication_slots") == "lost"
    });
    a.server
        .sql("alter system reset all; select pg_reload_conf(); alter role keeper login");
    let broken = follower(&cluster, "the break", |shown| shown["phase"] == "broken");
    assert!(
        broken["error"].to_string().contains("has removed the WAL"),
        "{broken}"
    );
    assert_eq!(a.server.sql(SLOTS), "0");
    cluster.run(&["config", "set", "test/main", "timezone=Europe/Berlin"]);
    cluster.run(&["follow", "refresh", "test"]);
    assert_eq!(catch_up(&cluster, &a)["copies"], 2);

    // The agent's host is lost.
    let last = a.record(5);
    cluster.0.add(&["a2"]);
    cluster.0.take("a1").signal_host(Signal::KILL);
    follower(&cluster, "another agent", |shown| shown["agent"] == "a2");
    let epoch = catch_up(&cluster, &a)["epoch"].as_u64().unwrap();

    // A crash of the source does not prove its end.
    cluster.run(&["follow", "promote", "test", "--no-wait"]);
    follower(&cluster, "the rehearsal", |shown| shown["awaits_source"] == true);
    a.server.stop(Stop::Crash);
    let crashed = last.join();
    follower(&cluster, "the crash", |shown| shown["activity"] == "connecting");
    a.start();
    let last = a.record(6);
    let end = a.end();
    follower(&cluster, "the feed's return", |shown| {
        lsn(&shown["committed_lsn"]) > end
    });
    a.server.stop(Stop::Clean);
    let promoted = follower(&cluster, "the promotion", |shown| {
        shown["phase"] == "promoted" && shown["operation"].is_null()
    });
    let mut writer = cluster.client("test-main");
    for (client, record) in [(1, first), (5, crashed), (6, last.join())] {
        let query = format!(
            "select count(*) from recorded where client = {client} and n <= {}",
            record.acknowledged
        );
        assert_eq!(value(&mut writer, &query), record.acknowledged.to_string());
    }
    assert_eq!(
        value(&mut writer, "select slot_name from pg_replication_slots"),
        "lakebed_way_back"
    );
    assert_eq!(value(&mut writer, "show timezone"), "Europe/Berlin");
    // This process has no credentials.
    if tls.is_none() {
        let (controller, source) = (
            cluster.address("c1"),
            Writer::Primary {
                copied_by_wal: Default::default(),
            },
        );
        let pages = compare(
            &Pages::at(&controller, "main"),
            lsn(&promoted["promoted_lsn"]),
            &a.server.data_dir(),
            &source,
        );
        pages.assert_equal();
        assert!(pages.relation_pages() > 1000, "{pages}");
        let refusal = tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(stale_feed(controller, url, epoch));
        assert!(refusal.contains("fenced"), "{refusal}");
    }

    // The old source returns.
    assert_eq!(promoted["source_wrote_again"], false);
    a.start();
    a.end();
    follower(&cluster, "the alert", |shown| {
        shown["problems"][0]["check"] == "two-primaries"
    });
    wait_until("the slot to be dropped", || a.server.sql(SLOTS) == "0");
    a.server.stop(Stop::Clean);
    let quiet = follower(&cluster, "the alert's end", |shown| {
        shown["problems"][0].is_null()
    });
    assert_eq!(quiet["source_wrote_again"], true);
    writer
        .batch_execute("insert into recorded values (7, 1)")
        .unwrap();
}
