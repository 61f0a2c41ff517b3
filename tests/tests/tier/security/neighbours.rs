//! The computes of an agent with `[agent.isolation]`. Each test has its own sandbox and its own range of user IDs.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};

use lakebed_pgtest::{Installation, SmallDisk, run, wait_until};
use lakebed_tests::deployment::Deployment;
use lakebed_tests::{Process, sandbox};
use postgres::{Client, NoTls};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set, set_no_new_privs};

use super::{assert_fails, https, settings, token};
use crate::endpoints::{Hosted, PASSWORD, value};
use crate::scratch::{DISK_BYTES, has_lost_its_key, witness};

const UNIT: &str = include_str!("../../../../deploy/systemd/lakebed-agent.service");
const GROUP: u32 = 1_999_999_999;

/// Runs the calling test in a sandbox, with the capabilities and the `/proc` of the agent's unit. It gets the first of 16 IDs.
pub fn in_sandbox(test: impl FnOnce(u32)) {
    in_prepared_sandbox(|| (), test);
}

/// `prepare` still has all capabilities.
pub fn in_prepared_sandbox(prepare: impl FnOnce(), test: impl FnOnce(u32)) {
    if !sandbox::is_inside() {
        let output = sandbox::command(std::thread::current().name().unwrap())
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        print!("{text}");
        return assert!(text.contains("ok. 1 passed"), "the test failed in its sandbox");
    }
    fs::write("/run/hosts", "::1 localhost\n127.0.0.1 localhost\n").unwrap();
    let setting = |key| UNIT.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    let options = format!("hidepid={}", setting("ProtectProc="));
    run(Command::new("mount").args(["-t", "proc", "-o", &options, "proc", "/proc"]));
    prepare();
    for (name, capability) in CapabilitySet::all().iter_names() {
        if !setting("CapabilityBoundingSet=").contains(&format!("CAP_{name}")) {
            remove_capability_from_bounding_set(capability).unwrap();
        }
    }
    set_no_new_privs(true).unwrap();
    // The kernel numbers the existing namespaces densely.
    let namespace = fs::metadata("/proc/self/ns/pid").unwrap().ino() as u32 % (1 << 22);
    test(2_000_000_000 + 16 * namespace);
}

/// With the branches `main` and `dev`.
pub fn start(postgres: Installation, first: u32, count: u32) -> Hosted {
    let mut settings = settings(1, 1);
    settings.agent = format!(
        "pg_bin = '{}'\nmax_computes = {}\nkept_files_bytes = '1GiB'\nsettings = ['listen_addresses=127.0.0.1']\n\
         [agent.isolation]\nfirst_user_id = {first}\nuser_ids = {count}\ngroups = ['{GROUP}']",
        postgres.bin_dir.display(),
        count - 1
    );
    (settings.postgres, settings.gateway) = (postgres, "trust_loopback = true".to_owned());
    let cluster = Hosted::on(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    cluster.sql("acme-main", "create extension dblink");
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster
}

fn attempt(client: &mut Client, statement: &str) -> Result<String, String> {
    let result = client.batch_execute(statement);
    result
        .map(|()| statement.to_owned())
        .map_err(|error| format!("{error:?}"))
}

/// The output and errors of a command that Postgres runs.
fn shell(client: &mut Client, command: &str) -> String {
    value(
        client,
        &format!(
            "create temp table output (line text) on commit drop;
             copy output from program $p$export LC_ALL=C; ({command}) 2>&1; true$p$;
             select string_agg(line, ' ') from output"
        ),
    )
}

fn dblink(to: &str, query: &str) -> String {
    format!("select * from dblink('dbname=postgres {to}', $${query}$$) as result(value text)")
}

fn home(client: &mut Client) -> String {
    value(client, "show data_directory").replace("/data", "")
}

fn user(client: &mut Client) -> u32 {
    shell(client, "id -u").parse().unwrap()
}

#[test]
fn a_superuser_cannot_reach_another_compute() {
    in_sandbox(|first| {
        let cluster = start(Installation::newest(), first, 8);
        cluster.update("acme-main", &["--pool-size=2"]);
        wait_until("the pooler", || cluster.try_client("acme-main-pooler").is_ok());
        assert_eq!(
            cluster.sql("acme-main-pooler", "select inet_client_addr()"),
            "127.0.0.1"
        );
        let (main, dev) = (&mut cluster.client("acme-main"), &mut cluster.client("acme-dev"));
        let (target, port, pid) = (
            home(main),
            value(main, "show port"),
            value(main, "select pg_backend_pid()"),
        );
        let login = |host: &str, port: &str| {
            dblink(
                &format!("host={host} port={port} password={PASSWORD}"),
                "select 1",
            )
        };
        // Each path is open to the compute's own superuser.
        for (statement, refusal) in [
            (
                format!("select pg_read_file('{target}/data/PG_VERSION')"),
                "Permission denied",
            ),
            (
                format!("select pg_read_binary_file('/proc/{pid}/cmdline')"),
                "No such file",
            ),
            (
                format!("copy (select where false) to program 'kill -0 {pid}'"),
                "exit code 1",
            ),
            (login("127.0.0.1", &port), "Connection refused"),
            (login(&target, &port), "Permission denied"),
            (login(&format!("{target}/net"), &port), "Permission denied"),
            (
                format!(
                    "copy (select where false) to program 'curl -sf --unix-socket {target}/admin.sock localhost/v1/status'"
                ),
                "exit code 7",
            ),
        ] {
            attempt(main, &statement).unwrap();
            assert_fails(attempt(dev, &statement), refusal);
        }
        // `ss` shows no user for root, which the nodes run as.
        let listeners = run(Command::new("ss").arg("-Hltne"));
        assert!(
            listeners.contains(&cluster.address("a1")) && !listeners.contains("uid:"),
            "{listeners}"
        );

        // Despite `trust_loopback` and a `trust` rule.
        let gateway = cluster.address("g1").replace(':', " port=");
        let through_gateway = format!("host={gateway} options=-clakebed.endpoint=acme-main");
        assert_fails(
            attempt(dev, &dblink(&through_gateway, "select 1")),
            "no password supplied",
        );

        // The agent, which is root, follows no link to a neighbour.
        let viewer = token(&cluster, "eve --role viewer").curl();
        let scrape = || {
            let (_, body) = https(
                &cluster,
                "a1",
                ("GET", "/metrics/computes/acme-dev"),
                &viewer,
                None,
            );
            body.to_string()
        };
        wait_until("the compute's metrics", || scrape().contains("commit_lsn"));
        assert_eq!(shell(dev, &format!("ln -sf {target}/admin.sock ..")), "");
        assert!(scrape().contains("does not belong"), "{}", scrape());
    });
}

#[test]
fn an_isolated_compute_works_like_one_with_a_port() {
    in_sandbox(|first| {
        let mut cluster = start(Installation::default_15(), first, 8);
        let rules = "echo local all all peer; echo host template1 all 127.0.0.1/32 reject; echo host all all 127.0.0.1/32 trust";
        cluster.update(
            "acme-main",
            &[
                "--pool-size=2",
                "--set=shared_preload_libraries=pg_cron",
                "--set=wal_level=logical",
            ],
        );
        cluster.sql(
            "acme-main",
            "create table ticks (port int primary key); create publication ticks for table ticks",
        );
        cluster.run(&["endpoint", "restart", "acme-main"]);
        let mut main = cluster.client("acme-main");
        assert!(shell(&mut main, "id -G").ends_with(&GROUP.to_string()));
        assert_eq!(shell(&mut main, &format!("({rules}) >pg_hba.conf")), "");
        let port = value(&mut main, "select pg_reload_conf(); select inet_server_port()");
        let rejected = dblink(
            &format!("host=localhost port={port} dbname=template1"),
            "select 1",
        );
        wait_until("the host rule", || {
            attempt(&mut main, &rejected).is_err_and(|error| error.contains("rejects connection for host"))
        });
        value(
            &mut main,
            "create extension pg_cron; select cron.schedule('@reboot', 'insert into ticks select inet_server_port()')",
        );

        let cancel = main.cancel_token();
        let sleeping = std::thread::spawn(move || attempt(&mut main, "select pg_sleep(600)"));
        wait_until("the cancellation", || {
            cancel.cancel_query(NoTls).is_ok() && sleeping.is_finished()
        });
        assert_fails(sleeping.join().unwrap(), "canceling statement");

        // A worker logs in by the `peer` rule.
        let lake = cluster.path("lake").display().to_string();
        cluster.0.settings.lake = format!("allowed_locations = ['file://{lake}']");
        cluster.0.up("l1");
        cluster.run(&[
            "lake",
            "export",
            "job",
            "--branch=acme/main",
            "--table=ticks",
            "--to",
            &lake,
            "--wait",
        ]);

        let mut pooled = cluster.client("acme-main-pooler");
        assert_eq!(value(&mut pooled, "select 1"), "1");

        cluster.run(&["endpoint", "restart", "acme-main"]);
        cluster.run(&["endpoint", "create", "reports", "--branch=acme/main", "--replica"]);
        wait_until("the job's row on the replica", || {
            cluster.sql("reports", "table ticks") == port
        });
        wait_until("the replica's status", || {
            cluster.show("reports")["lag_bytes"].is_u64()
        });

        cluster.run(&["branch", "activate", "acme/dev"]);
        cluster.sql("acme-dev", "create table ticks (port int primary key)");
        let source = cluster.url_at("g1", "acme-main");
        cluster.sql(
            "acme-dev",
            &format!("create subscription ticks connection '{source}' publication ticks"),
        );
        wait_until("the subscription", || {
            cluster.sql("acme-dev", "table ticks") == port
        });

        let issued = cluster.json(&["endpoint", "password", "acme-dev"]).remove(0);
        cluster.run(&["branch", "reset", "acme/dev"]);
        Client::connect(issued["connection"].as_str().unwrap(), NoTls).unwrap();
    });
}

#[test]
fn sessions_survive_the_handover_of_an_isolated_compute() {
    in_sandbox(|first| {
        let mut cluster = start(Installation::default_15(), first, 8);
        // The second agent has its own range and directory of binaries.
        let real = cluster.settings.postgres.bin_dir.display().to_string();
        run(Command::new("cp").args(["-rs", &format!("{real}/."), "/run/bin"]));
        let agent = &mut cluster.0.settings.agent;
        *agent = agent
            .replace(&first.to_string(), &(first + 8).to_string())
            .replace(&real, "/run/bin");
        cluster.0.add(&["a2"]);
        cluster.update("acme-main", &["--pool-size=2"]);
        wait_until("the pooler", || cluster.try_client("acme-main-pooler").is_ok());
        let mut sessions = ["acme-main", "acme-main-pooler"].map(|name| {
            let mut client = cluster.client(name);
            value(&mut client, &format!("set app.name = '{name}'"));
            (name, client)
        });
        let started = "select pg_postmaster_start_time()";
        let restart = [
            "endpoint",
            "restart",
            "acme-main",
            "--handover",
            "--wait=20s",
            "--retry-for=2m",
        ];
        let mut hand_over = |command: &[&str]| {
            let before = cluster.sql("acme-main", started);
            cluster.run(command);
            for (name, client) in &mut sessions {
                assert_eq!(value(client, "show app.name"), *name);
                assert_ne!(value(client, started), before);
            }
        };
        hand_over(&["node", "drain", "a1", "--wait=3m"]);

        // It records which user checks the settings, and then restores the real program.
        let script = format!(
            "#!/bin/sh\n[ $1 = -C ] && id -u >/run/bin/checker && ln -sf {real}/postgres $0\nexec {real}/postgres \"$@\"\n"
        );
        fs::remove_file("/run/bin/postgres").unwrap();
        fs::write("/run/bin/postgres", script).unwrap();
        run(Command::new("chmod").args(["777", "/run/bin", "/run/bin/postgres"]));
        hand_over(&restart);
        let id = user(&mut sessions[0].1);
        assert!(id >= first + 8, "{id}");
        assert_eq!(fs::read_to_string("/run/bin/checker").unwrap(), format!("{id}\n"));
    });
}

#[test]
fn an_encrypting_agent_turns_isolation_on() {
    let mount = Path::new("/run/disk");
    let prepare = || {
        // The end of the sandbox unmounts it.
        std::mem::forget(SmallDisk::ext4_with_encryption(mount, DISK_BYTES));
    };
    in_prepared_sandbox(prepare, |first| {
        let mut settings = settings(1, 1);
        settings.agent = format!(
            "encrypt_scratch = true\nkept_files_bytes = '1GiB'\nmax_computes = 4\npg_bin = '{}'\n",
            settings.postgres.bin_dir.display()
        );
        let mut cluster = Deployment::start(settings, &["s1", "p101", "g1"]);
        symlink(mount, cluster.path("a1")).unwrap();
        cluster.add(&["a1"]);
        let mut cluster = Hosted::on(cluster);
        cluster.sql(
            "acme-main",
            "create table t as select 7; do $$begin raise log 'shared user'; end$$",
        );
        assert!(cluster.0.take("a1").stop().success());
        cluster.0.settings.agent += &format!("[agent.isolation]\nfirst_user_id = {first}\nuser_ids = 8");
        cluster.0.up("a1");
        let wake = |cluster: &Hosted| {
            wait_until("the agent", || cluster.try_client("acme-main").is_ok());
            assert_eq!(cluster.sql("acme-main", "table t"), "7");
            assert!(user(&mut cluster.client("acme-main")) >= first);
        };
        wake(&cluster);
        let kept = fs::read_to_string(mount.join("log/compute-acme@main.postgres.log.old")).unwrap();
        assert!(kept.contains("shared user"), "{kept}");
        cluster.sql("acme-main", "do $$begin raise log 'own user'; end$$");
        let log = cluster.run(&["logs", "acme-main", "--tail=1000"]);
        assert!(log.contains("shared user") && log.contains("own user"), "{log}");

        let home = mount.join("computes/acme@main");
        let of_suspended = witness(&home, mount.join("of-suspended"));
        // A pipe in place of the lock must not block the agent.
        assert_eq!(
            shell(&mut cluster.client("acme-main"), "rm ../lock; mkfifo ../lock"),
            ""
        );
        cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
        wait_until("the key to be destroyed", || has_lost_its_key(&of_suspended));

        wake(&cluster);
        let of_killed = witness(&home, mount.join("of-killed"));
        cluster.process("a1").signal_host(rustix::process::Signal::KILL);
        cluster.0.take("a1").wait();
        cluster.0.up("a1");
        wake(&cluster);
        wait_until("the key to be destroyed", || has_lost_its_key(&of_killed));
    });
}

fn sleep_as(user: u32) -> Child {
    Command::new("sleep")
        .arg("3600")
        .uid(user)
        .gid(user)
        .spawn()
        .unwrap()
}

#[test]
fn a_user_id_is_reassigned_only_when_nothing_of_it_remains() {
    in_sandbox(|first| {
        // Of the range, only `first` is free. The third process and the file are outside it.
        let others = [1, 2, 3].map(|offset| sleep_as(first + offset));
        fs::write("/dev/shm/other", "").unwrap();
        chown("/dev/shm/other", Some(first + 3), None).unwrap();
        run(Command::new("mkdir").args(["-m", "1777", "/run/lock"]));
        let mut cluster = start(Installation::default_15(), first, 3);
        let exists = |path: &str| Path::new(path).exists();
        let suspend = |cluster: &Hosted| {
            cluster.run(&["endpoint", "start", "acme-main"]);
            cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
        };
        let mut old_home = String::new();
        for crashes in [false, true] {
            let main = &mut cluster.client("acme-main");
            assert_eq!(user(main), first);
            old_home = home(main);
            let leave = "touch /dev/shm/left /run/lock/left; ipcmk -Q >/dev/null; setsid sleep 3600 >/dev/null 2>&1 & echo /proc/$!";
            let process = shell(main, leave);
            assert!(exists(&process) && exists("/dev/shm/left"), "{process}");
            if crashes {
                cluster.0.take("a1").kill();
                wait_until("the compute to stop", || {
                    fs::File::open(format!("{old_home}/lock"))
                        .unwrap()
                        .try_lock()
                        .is_ok()
                });
                cluster.0.up("a1");
            } else {
                suspend(&cluster);
            }
            wait_until("the clean-up", || !exists(&process) && !exists("/dev/shm/left"));
            assert_eq!(
                fs::read_to_string("/proc/sysvipc/msg").unwrap().lines().count(),
                1
            );
        }
        wait_until("the agent", || cluster.try_client("acme-main").is_ok());
        suspend(&cluster);
        assert!(exists(&format!("{old_home}/postgres.log")) && exists("/run/lock/left"));

        // The kernel counts it until the test has waited for it, like a process that escaped.
        let mut survivor = sleep_as(first);
        cluster.refuses(&["endpoint", "start", "acme-dev"], "no user ID is free");
        survivor.wait().unwrap();
        wait_until("the ID", || cluster.try_client("acme-dev").is_ok());
        assert_eq!(user(&mut cluster.client("acme-dev")), first);
        assert!(!exists(&old_home) && !exists("/run/lock/left") && exists("/dev/shm/other"));
        for mut other in others {
            assert_eq!(other.try_wait().unwrap(), None);
            other.kill().unwrap();
            other.wait().unwrap();
        }
    });
}

#[test]
fn isolation_is_refused_without_tls() {
    let home = lakebed_pgtest::temp_dir();
    let (file, log) = (home.path().join("agent.toml"), home.path().join("log"));
    for node in ["", "credentials = 'pki'\ntls = 'prefer'"] {
        fs::write(&file, format!("[node]\n{node}\n[agent.isolation]")).unwrap();
        let arguments = ["agent".to_owned(), format!("--config={}", file.display())];
        let _ = fs::remove_file(&log);
        assert_fails(
            Process::try_start("agent", &arguments, &log, None).map(|agent| agent.log()),
            "set `credentials`",
        );
    }
}
