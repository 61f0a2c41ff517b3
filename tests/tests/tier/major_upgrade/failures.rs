//! A switch that is interrupted while its branch is stopped, on a cluster with TLS and an encrypted tenant.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::process::{Child, Stdio};
use std::time::Duration;

use lakebed_pgtest::{Installation, temp_dir, wait_long, wait_until};
use lakebed_proto::v1::controller_client::ControllerClient;
use lakebed_proto::v1::{self, import_message::Message, pageserver_client::PageserverClient};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::{lakebed, process_exists};
use lakebed_transport::Security;
use rustix::process::{Pid, Signal, getpgid, kill_process};

use super::{assert_mentions, connection_of, version, wait_for};
use crate::security::neighbours::in_sandbox;
use crate::up::sql;

const LONG: Duration = Duration::from_secs(400);

struct Site {
    cluster: Deployment,
    /// The new binaries. Their `pg_dumpall`, which `pg_upgrade` runs once, waits until its file `waiting` is removed.
    gate: tempfile::TempDir,
    main: String,
}

impl Site {
    fn start(agent: String) -> Site {
        let settings = Settings {
            agent,
            controllers: 1,
            controller: "default_safekeepers = 1\n".to_owned(),
            tls: Some("require"),
            ..Settings::default()
        };
        let cluster = Deployment::start(settings, &["s1", "p101", "a1", "g1"]);
        let key = lakebed(&["key", "generate", cluster.path("acme.key").to_str().unwrap()]);
        cluster.create_tenant_with(
            "acme",
            &Installation::default_15(),
            &["--shards=1", "--encryption-key", &key],
        );
        let main = connection_of(&cluster.json(&["endpoint", "password", "acme-main"])[0]);
        sql(&main, "create table t (n int)");

        let (gate, real) = (temp_dir(), Installation::upgrading_18().bin_dir);
        for entry in fs::read_dir(&real)
            .unwrap()
            .flatten()
            .filter(|entry| entry.file_name() != "pg_dumpall")
        {
            symlink(entry.path(), gate.path().join(entry.file_name())).unwrap();
        }
        let (at, real, script) = (
            gate.path().display(),
            real.display(),
            gate.path().join("pg_dumpall"),
        );
        let wait = format!(
            "rm -f {at}/groups; id -Gn >{at}/groups 2>&1; echo $$ >{at}/pid; mv {at}/pid {at}/waiting; while [ -e {at}/waiting ]; do sleep 0.05; done"
        );
        fs::write(
            &script,
            format!("#!/bin/sh\nif [ $# -gt 1 ]; then {wait}; fi\nexec {real}/pg_dumpall \"$@\"\n"),
        )
        .unwrap();
        fs::set_permissions(script, fs::Permissions::from_mode(0o755)).unwrap();
        // An isolated worker has a user ID of its own.
        fs::set_permissions(gate.path(), fs::Permissions::from_mode(0o777)).unwrap();
        super::install_18(&cluster, gate.path());
        Site { cluster, gate, main }
    }

    fn open_gate(&self) {
        fs::remove_file(self.gate.path().join("waiting")).unwrap();
    }

    fn wait_at_gate(&self, mut client: Child) -> Child {
        let is_waiting = || self.gate.path().join("waiting").exists();
        wait_long("pg_upgrade", LONG, || {
            is_waiting() || client.try_wait().unwrap().is_some()
        });
        assert!(is_waiting(), "{:?}", client.wait_with_output());
        client
    }

    /// Returns the client of a switch that waits in its second `pg_upgrade`. A row is committed during the first.
    fn begin_switch(&self) -> Child {
        let mut command = self.cluster.command(&[
            "branch",
            "upgrade",
            "acme/main",
            "--switch",
            "--to=18",
            "--keep-as=old",
        ]);
        let client = self.wait_at_gate(
            command
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        sql(&self.main, "insert into t values (1)");
        self.open_gate();
        self.wait_at_gate(client)
    }

    fn branches(&self) -> usize {
        self.cluster
            .json(&["branch", "list", "--connect", &self.cluster.connect("acme")])
            .len()
    }

    fn workspaces(&self) -> Vec<fs::DirEntry> {
        fs::read_dir(self.cluster.path("a1/upgrades"))
            .unwrap()
            .flatten()
            .collect()
    }
}

fn pid_in(file: std::path::PathBuf) -> i32 {
    fs::read_to_string(file)
        .unwrap()
        .lines()
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

#[test]
fn an_interrupted_switch_leaves_the_old_version_and_no_debris() {
    let mut site = Site::start(String::new());
    site.cluster.refuses(
        &["branch", "upgrade", "acme/new", "--to=18", "--pg-bin=/nowhere"],
        "only under `lakebed up`",
    );
    let cases = [
        ("a1", "lost the connection"),
        ("c1", "the upgrade was undone"),
        ("client", "was aborted"),
        ("worker", "has died"),
        ("import", "cannot upgrade"),
    ];
    let count = if lakebed_pgtest::is_full_run() {
        cases.len()
    } else {
        2
    };
    for (rows, (victim, expected)) in (1..=count).zip(cases) {
        let mut client = site.begin_switch();
        wait_until("the rehearsal's files to be removed", || {
            site.workspaces().len() == 1
        });
        let server = pid_in(site.workspaces()[0].path().join("data/old/postmaster.pid"));
        match victim {
            "client" => {
                site.cluster
                    .refuses(&["branch", "upgrade", "acme/new", "--to=18"], "still running");
                kill_process(Pid::from_child(&client), Signal::INT).unwrap();
            }
            "worker" => {
                let worker = getpgid(Pid::from_raw(pid_in(site.gate.path().join("waiting"))));
                kill_process(worker.unwrap(), Signal::KILL).unwrap();
            }
            "import" => {
                site.cluster.process("p101").pause();
                site.open_gate();
                wait_long("the import", LONG, || {
                    site.branches() == 2 || client.try_wait().unwrap().is_some()
                });
                site.cluster.take("p101").kill();
                client.wait().unwrap();
                site.cluster.up("p101");
            }
            node => {
                site.cluster.take(node).kill();
                site.cluster.up(node);
            }
        }
        let output = client.wait_with_output().unwrap();
        assert!(!output.status.success(), "{victim}");
        assert_mentions(&String::from_utf8_lossy(&output.stderr), &[expected]);
        wait_until("the job's server and files to be removed", || {
            !process_exists(server) && site.workspaces().is_empty()
        });
        let _ = fs::remove_file(site.gate.path().join("waiting"));
        site.cluster.wait_until_healthy();
        wait_for(&site.main);
        assert_eq!(version(&site.main), "15", "{victim}");
        assert_eq!(sql(&site.main, "select count(*) from t"), rows.to_string());
        assert_eq!(site.branches(), 1);
    }
}

#[test]
fn no_compute_can_commit_to_the_old_state_during_a_switch() {
    in_sandbox(|first| {
        let site = Site::start(format!(
            "max_computes = 4\n[agent.isolation]\nfirst_user_id = {first}\nuser_ids = 16\ngroups = [\"daemon\"]"
        ));
        // The rebuild, too, must work with isolation, encryption and tokens.
        sql(&site.main, "create index on t (normalize(n::text))");
        switch_with_a_late_compute(&site);
        let groups = fs::read_to_string(site.gate.path().join("groups")).unwrap();
        assert!(groups.split_whitespace().any(|name| name == "daemon"), "{groups}");
    });
}

fn switch_with_a_late_compute(site: &Site) {
    site.cluster.run(&["branch", "create", "acme/dev"]);
    let term = || {
        let status = site
            .cluster
            .json(&["safekeeper", "status", "acme", "main"])
            .remove(0);
        status["safekeepers"][0]["term"]
            .as_u64()
            .unwrap_or_else(|| panic!("{status}"))
    };
    let (before, client) = (term(), site.begin_switch());
    // A compute that thaws now has lost its term, and a new one does not get the branch.
    assert!(term() > before);
    assert!(site.gate.path().join("waiting").metadata().unwrap().uid() >= 2_000_000_000);
    site.cluster.refuses(
        &["branch", "upgrade", "acme/new", "--from=dev", "--to=18"],
        "of this tenant is still running",
    );
    let (log, port) = (
        site.cluster.path("late.log"),
        lakebed_pgtest::free_port().to_string(),
    );
    let mut late = site.cluster.command(&[
        "compute",
        "--connect",
        &site.cluster.connect("acme/main"),
        "--pg-port",
        &port,
    ]);
    late.arg("--dir")
        .arg(site.cluster.path("late"))
        .arg("--pg-bin")
        .arg(Installation::default_15().bin_dir);
    let mut late = late.stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    wait_until("the refusal", || {
        fs::read_to_string(&log).unwrap().contains("is being upgraded")
    });
    site.open_gate();
    let output = client.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(!late.wait().unwrap().success());
    assert_eq!(version(&site.main), "18");
    // The password has worked, and a later restore will keep it.
    let marks = "select count(*) from pg_db_role_setting where setconfig::text like '%password_issuer%'";
    assert_eq!(
        sql(&site.main, &format!("select count(*), ({marks}) from t")),
        "1|1"
    );
    wait_until("the files to be removed", || site.workspaces().is_empty());
}

#[test]
fn a_switch_fails_with_the_way_back_if_the_new_endpoint_does_not_start() {
    let site = Site::start(String::new());
    let client = site.begin_switch();
    // Too late for the check of the settings.
    site.cluster.run(&[
        "endpoint",
        "update",
        "acme-main",
        "--set=shared_preload_libraries=adminpack",
    ]);
    site.open_gate();
    let output = client.wait_with_output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    assert_mentions(
        &String::from_utf8_lossy(&output.stderr),
        &[
            "switched branch main",
            "--from old --keep-as main-18",
            "has not started",
        ],
    );
}

#[test]
fn an_agent_imports_only_what_the_controllers_expect() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1\n".to_owned(),
        tls: Some("require"),
        ..Settings::default()
    };
    let cluster = Deployment::start(settings, &["s1", "p101"]);
    cluster.create_tenant_with("acme", &Installation::default_15(), &["--shards=1"]);
    let channel = |role, name, node| {
        Security::client(&cluster.credentials(role, name), None)
            .unwrap()
            .channel(&cluster.address(node))
            .unwrap()
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let request = v1::ResolveBranchRequest {
            tenant: "acme".to_owned(),
            branch: "main".to_owned(),
            read_only: true,
        };
        let main = ControllerClient::new(channel("pageserver", "p101", "c1"))
            .resolve_branch(request)
            .await
            .unwrap()
            .into_inner();
        let (known, unknown) = (main.timeline.unwrap(), || vec![1_u8; 16].into());
        for (tenant, timeline) in [
            (unknown(), unknown()),
            (known.tenant.clone(), unknown()),
            (known.tenant, known.timeline),
        ] {
            let start = v1::ImportStart {
                shard: Some(v1::ShardRef {
                    tenant,
                    index: 0,
                    count: 1,
                }),
                timeline,
                generation: main.shards[0].generation,
            };
            let messages = tonic::codegen::tokio_stream::iter([v1::ImportMessage {
                message: Some(Message::Start(start)),
            }]);
            let status = PageserverClient::new(channel("agent", "a1", "p101"))
                .import_timeline(messages)
                .await
                .unwrap_err();
            assert_eq!(status.code(), tonic::Code::PermissionDenied, "{status}");
            assert_mentions(status.message(), &["the import of a tenant"]);
        }
    });
}
