//! An application moves from Debian's Postgres, physically and logically, and changes only its connection string.

use std::fs;
use std::process::{Command, Stdio};

use lakebed_pgtest::{Installation, free_port, temp_dir, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Runtime;

use crate::import::shell;

const RULES: &str = "local all dba scram-sha-256
hostssl replication,all keeper 127.0.0.1/32 scram-sha-256
hostssl postgres app 127.0.5.0/24 scram-sha-256
";
const SETTINGS: &str = "timezone = 'America/New_York'\ndatestyle = 'iso, dmy'\nsearch_path = 'shop, public'\napp.region = 'eu'
wal_level = logical\nmax_slot_wal_keep_size = 1GB\nfsync = off\nssl = on\nssl_cert_file = 'server.crt'\nssl_key_file = 'server.key'\n";
const SCHEMA: &str = "create role app login password 'secret'; create schema shop authorization app;
    create role keeper login replication password 'secret' in role app, pg_read_all_data, pg_monitor;
    grant create, connect on database postgres to keeper; set role app;
    create table sales (id serial primary key, at timestamptz default '01/03/2024 22:00'); insert into sales default values;
    create materialized view daily as select at::date, count(*) from sales group by 1";
const RESULTS: &str = "select current_setting('app.region'), '02/03/2024'::date, min(at), count(*), (select daily from daily) from sales";

struct Debian {
    home: TempDir,
    port: u16,
}

impl Debian {
    fn start() -> Debian {
        let (home, port) = (temp_dir(), free_port());
        let server = Debian { home, port };
        server.shell(&format!(
            "echo secret >password
            pg_createcluster 15 shop -d $PWD/data -s $PWD -l $PWD/log -p {port} -o external_pid_file=$PWD/pid -- -N -U dba --pwfile $PWD/password
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=db -keyout data/server.key -out data/server.crt"
        ));
        let configuration = server.home.path().join("etc/15/shop");
        fs::write(configuration.join("pg_hba.conf"), RULES).unwrap();
        fs::write(configuration.join("conf.d/shop.conf"), SETTINGS).unwrap();
        server.shell("pg_ctlcluster --skip-systemctl-redirect 15 shop start");
        server.sql(SCHEMA);
        server
    }

    fn shell(&self, script: &str) {
        shell(
            self.home.path(),
            &format!("export PG_CLUSTER_CONF_ROOT=$PWD/etc\n{script}"),
        );
    }

    fn sql(&self, statements: &str) -> String {
        query(
            &format!("host={} port={} user=dba", self.home.path().display(), self.port),
            statements,
        )
        .unwrap()
    }

    fn stop(&self) {
        self.shell("pg_ctlcluster --skip-systemctl-redirect -m fast 15 shop stop || true");
    }
}

impl Drop for Debian {
    fn drop(&mut self) {
        self.stop();
    }
}

fn psql(connection: &str) -> Command {
    let mut command = Command::new(Installation::default_15().bin_dir.join("psql"));
    command.args([
        "-XqAt",
        &format!("host=127.0.0.1 user=app password=secret dbname=postgres {connection}"),
    ]);
    command
}

fn query(connection: &str, statements: &str) -> Result<String, String> {
    let output = psql(connection).args(["-c", statements]).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap().trim().to_owned();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

/// A port whose connections reach `server` from the address `from`.
fn route(runtime: &Runtime, from: &str, server: &str) -> String {
    let (from, server) = (format!("{from}:0").parse().unwrap(), server.parse().unwrap());
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let port = listener.local_addr().unwrap().port();
    runtime.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(from).unwrap();
            let mut server = socket.connect(server).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    format!("port={port}")
}

#[test]
fn an_application_changes_only_its_connection_string() {
    let (source, runtime) = (Debian::start(), Runtime::new().unwrap());
    let data = source.home.path().join("data");
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        gateway: format!(
            "tls_certificate = '{0}/server.crt'\ntls_key = '{0}/server.key'",
            data.display()
        ),
        flush_bytes: 32 << 20,
        ..Settings::default()
    };
    let tier = Deployment::start(settings, &["s1", "p101", "g1", "a1"]);
    let wait = |tenant, what, condition: fn(&Value) -> bool| {
        wait_until(what, || condition(&tier.json(&["follow", "show", tenant])[0]))
    };

    let load = source.home.path().join("load.sql");
    fs::write(&load, "insert into sales default values returning id \\watch 0.1").unwrap();
    let mut application = psql(&route(
        &runtime,
        "127.0.5.7",
        &format!("127.0.0.1:{}", source.port),
    ));
    let application = application
        .arg("-f")
        .arg(load)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let from = format!("--from=postgresql://keeper:secret@127.0.0.1:{}/", source.port);
    let create = |tenant| vec!["follow", "create", tenant, "--shards=1", &from];
    tier.refuses(
        &create("physical"),
        "GRANT EXECUTE ON FUNCTION pg_hba_file_rules() TO",
    );
    source.sql("grant execute on function pg_hba_file_rules, pg_show_all_file_settings to keeper");
    tier.run(&create("physical"));
    tier.run(&[create("logical"), vec!["--logical"]].concat());

    // Rules that would lock the application out stop the promotion before "ready".
    let (copied, file) = (tier.run(&["config", "hba", "physical/main"]), tier.path("rules"));
    let store = |rules: &str| {
        fs::write(&file, rules).unwrap();
        tier.run(&["config", "hba", "physical/main", file.to_str().unwrap()]);
    };
    store(&copied.replace("127.0.5.", "127.0.6."));
    tier.refuses(
        &["follow", "promote", "physical", "--timeout=1"],
        "app from 127.0.5.7 to postgres",
    );
    store(&copied);

    // Neither the follower's rows now nor its time zone alone give the view's rows.
    source.sql("set timezone = 'Asia/Tokyo'; refresh materialized view daily");
    for tenant in ["physical", "logical"] {
        tier.run(&["follow", "promote", tenant, "--no-wait"]);
        wait(tenant, "ready", |shown| shown["awaits_source"] == true);
    }
    source.sql("alter role app nologin; revoke connect on database postgres from public;
        alter role app set default_transaction_read_only = on; alter database postgres set default_transaction_read_only = on");
    source.sql("select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'app'");
    let acknowledged = String::from_utf8(application.wait_with_output().unwrap().stdout).unwrap();
    let (last, expected) = (
        acknowledged.split_whitespace().last().unwrap(),
        source.sql(RESULTS),
    );
    assert!(
        expected.starts_with("eu|2024-03-02|2024-03-01 22:00:00-05|"),
        "{expected}"
    );
    let is_promoted = |shown: &Value| shown["phase"] == "promoted" && shown["operation"].is_null();
    wait("logical", "the logical promotion", is_promoted);
    source.stop();
    wait("physical", "the physical promotion", is_promoted);

    let [inside, outside] = ["127.0.5.7", "127.0.6.7"].map(|from| route(&runtime, from, &tier.address("g1")));
    for tenant in ["physical", "logical"] {
        tier.run(&["endpoint", "update", &format!("{tenant}-main"), "--pool-size=1"]);
        for suffix in ["", "-pooler"] {
            let run = |route: &str, mode, sql| {
                query(
                    &format!("{route} dbname=postgres@{tenant}-main{suffix} sslmode={mode}"),
                    sql,
                )
            };
            assert_eq!(
                run(&inside, "require", RESULTS).as_ref(),
                Ok(&expected),
                "{tenant}{suffix}"
            );
            let write = format!("begin; insert into sales default values returning id > {last}; rollback");
            assert_eq!(run(&inside, "require", &write).as_deref(), Ok("t"));
            for (route, mode) in [(&inside, "disable"), (&outside, "require")] {
                let refusal = run(route, mode, "select").unwrap_err();
                assert!(refusal.contains("no pg_hba.conf entry"), "{refusal}");
            }
        }
        let left = || {
            let count = "select count(*), (select count(*) from pg_publication) from pg_replication_slots";
            query(&format!("{inside} dbname=postgres@{tenant}-main"), count).unwrap()
        };
        assert_ne!(left(), "0|0");
        query(
            &format!("{inside} dbname=postgres@{tenant}-main"),
            "select lo_create(0)",
        )
        .unwrap();
        let report = tier.run(&["follow", "delete", tenant, "--drop-way-back", "--json"]);
        assert_eq!(report.contains("large objects"), tenant == "logical", "{report}");
        assert_eq!(left(), "0|0");
    }
}
