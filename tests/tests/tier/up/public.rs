//! `docs/use/team-server.md`, with the runner in a network namespace of its own.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use lakebed_pgtest::{Cluster, bin_dir, run, wait_until};
use lakebed_s3test::{CREDENTIALS, MemoryS3, S3Server};
use lakebed_tests::{build_dir, sandbox};
use rustix::process::{Pid, Signal, kill_process};

const PAGE: &str = include_str!("../../../../docs/use/team-server.md");
const UNIT: &str = include_str!("../../../../deploy/systemd/lakebed-up@.service");
const HOST: &str = "db.example.com";
const HOME: &str = "/run/team";
const PREPARE: &str = r#"
echo "127.0.0.1 localhost production.example.com
10.77.0.1 db.example.com" >/etc/hosts
ip netns add runner
ip link add to-runner up master hub type veth peer name eth0 netns runner
ip -n runner address add 10.77.0.2/24 dev eth0
ip -n runner link set eth0 up
echo 'psql -X "$DATABASE_URL" -c "alter table orders add note text"' >migrate
chmod +x migrate
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=team -keyout own.key -out own.crt \
    -addext subjectAltName=DNS:db.example.com 2>/dev/null
"#;

fn on_server(script: &str) -> Command {
    let path = format!(
        "{}:{}:/usr/sbin:/usr/bin:/bin",
        build_dir().display(),
        bin_dir().display()
    );
    let mut bash = Command::new("bash");
    bash.args(["-euc", script]).current_dir(HOME).stdin(Stdio::null());
    bash.env("PATH", path)
        .env("LAKEBED_DIR", "/run/team/tier")
        .envs(CREDENTIALS);
    bash
}

/// It has no `lakebed`.
fn on_runner(script: &str) -> Command {
    let path = format!("PATH={}:/usr/bin:/bin", bin_dir().display());
    let mut command = Command::new("nsenter");
    command.args([
        "--net=/run/netns/runner",
        "env",
        "-i",
        &path,
        "bash",
        "-euc",
        script,
    ]);
    command.current_dir(HOME).stdin(Stdio::null());
    command
}

fn assert_refused(mut command: Command, reason: &str) {
    let output = command.output().unwrap();
    let has_reason = String::from_utf8_lossy(&output.stderr).contains(reason);
    assert!(!output.status.success() && has_reason, "{command:?}: {output:?}");
}

/// The unit's command, with the test as its service manager.
struct Service(Child, UnixDatagram);

impl Service {
    fn start(options: &str) -> Service {
        let line = UNIT
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart=/usr/bin/"));
        let mut command = on_server(&format!("exec {}", line.unwrap().replace("%i", HOST)));
        let name = format!("{HOME}/notify-{}", rand::random::<u32>());
        let socket = UnixDatagram::bind(&name).unwrap();
        socket.set_nonblocking(true).unwrap();
        let options = format!(
            "--shards 1 --safekeepers 1 --pg-bin {} {options}",
            bin_dir().display()
        );
        command.env("OPTIONS", options).env("NOTIFY_SOCKET", name);
        Service(command.spawn().unwrap(), socket)
    }

    fn ready(mut self) -> Service {
        wait_until("the service to be ready", || {
            assert_eq!(self.0.try_wait().unwrap(), None);
            self.1.recv(&mut [0; 16]).is_ok()
        });
        self
    }

    fn stop(mut self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).unwrap();
        assert!(self.0.wait().unwrap().success());
    }
}

fn production() -> Cluster {
    let mut source = Cluster::init();
    let rules = "local all all trust\nhost replication,all keeper 127.0.0.1/32 scram-sha-256\n\
                 hostssl shop app 10.77.0.2/32 scram-sha-256\n";
    fs::write(source.data_dir().join("pg_hba.conf"), rules).unwrap();
    source.start_on(5432, &["max_slot_wal_keep_size=1GB"]);
    source.sql(
        "create role keeper login replication password 'secret' in role pg_read_all_settings, pg_read_all_stats;
         grant execute on function pg_hba_file_rules, pg_show_all_file_settings to keeper;
         create role app login password 'production'",
    );
    source.sql("create database shop owner app");
    let table = "set role app; create table orders as select 1 id";
    run(source.client("psql").args(["-d", "shop", "-c", table]));
    source
}

/// The ports that listen on any address but 127.0.0.1.
fn exposed_ports() -> BTreeSet<String> {
    let sockets = run(&mut on_server("ss -Hltun"));
    let addresses = sockets
        .lines()
        .map(|line| line.split_whitespace().nth(4).unwrap());
    addresses
        .filter(|it| !it.starts_with("127.0.0.1:"))
        .map(str::to_owned)
        .collect()
}

#[test]
fn the_page_leads_to_a_migrated_branch_and_the_bucket_rebuilds_the_host() {
    if !sandbox::is_inside() {
        let output = sandbox::command(std::thread::current().name().unwrap())
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        return assert!(text.contains("ok. 1 passed"), "{text}");
    }
    fs::create_dir(HOME).unwrap();
    run(&mut on_server(PREPARE));
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/pull-request-branch");
    fs::copy(script, Path::new(HOME).join("pull-request-branch")).unwrap();
    let (_source, _bucket) = (production(), MemoryS3::start_at("127.0.0.1:9000"));
    let url = S3Server::store("127.0.0.1:9000", "team");
    let blocks = Vec::from_iter(PAGE.split("```").filter_map(|block| block.strip_prefix("sh\n")));
    let [server, runner] = blocks[..] else {
        panic!("{blocks:?}")
    };
    let server = server.strip_prefix(&format!("systemctl enable --now lakebed-up@{HOST}\n"));

    let service = Service::start(&format!("--store {url}")).ready();
    let printed = run(&mut on_server(&format!("exec 2>&1\n{}", server.unwrap())));
    let token = printed
        .lines()
        .find(|line| line.starts_with("ey"))
        .expect(&printed);
    let variables = &printed[printed.find("export ").expect(&printed)..];
    let variables = format!("export LAKEBED_TOKEN={token}\n{variables}\n");
    let job = |more: &str| run(&mut on_runner(&format!("{variables}{more}")));
    assert!(job(runner).contains("+    note text"));

    assert_eq!(
        exposed_ports(),
        ["0.0.0.0:56432", "0.0.0.0:56480"].map(str::to_owned).into()
    );
    let curl =
        |ca: &str, path: &str| on_runner(&format!("curl -fsS --cacert {ca} https://{HOST}:56480/{path}"));
    assert!(run(&mut curl("tier/ca.crt", "console/")).contains("<html"));
    for path in [
        "v1/tenants",
        "v1/tenants/shop/branches",
        "v1/status",
        "metrics",
        "healthz",
    ] {
        assert_refused(curl("tier/ca.crt", path), "401");
    }
    assert_refused(on_runner("curl -fsS http://10.77.0.1:56480/v1/tenants"), "401");
    let psql = |mode| {
        format!("psql -wXc 'select 1' 'postgresql://postgres@{HOST}:56432/postgres@main?sslmode={mode}'")
    };
    assert_refused(on_runner(&psql("disable")), "TLS");
    assert_refused(on_runner(&psql("require")), "password");
    assert_refused(on_server(&psql("require").replace(HOST, "127.0.0.1")), "password");
    assert_refused(on_server("lakebed compute start main"), "no password");
    let remote = format!("lakebed status --connect lakebed://{HOST}:56480 --credentials tier");
    assert_refused(on_server(&remote), "on its host");

    // A superuser's compute has neither the user `postgres` nor the bucket's key.
    let password = run(&mut on_server("lakebed endpoint password main"));
    let main = password
        .lines()
        .find_map(|line| line.strip_prefix("connection: "))
        .unwrap();
    let sql = |sql: &str| run(on_runner("psql -XAtq \"$0\" -c \"$1\"").args([main, sql]));
    let seen = sql("create table seen (line text); copy seen from program 'id -u; env'; table seen");
    assert!(seen.starts_with("2115") && !seen.contains("AWS_"), "{seen}");
    service.stop();

    assert_refused(
        on_server("lakebed up --store s3://other?region=r\\&endpoint=http://127.0.0.1:9000"),
        "has its objects in",
    );
    assert_refused(
        on_server("lakebed up --public other.test --tls-certificate own.crt --tls-key own.key"),
        "other.test",
    );
    assert_refused(on_server("chmod 777 .; lakebed up"), "were isolated before");
    run(&mut on_server(
        "chmod 755 .; mv tier lost; mkdir -p tier/pki; cp -a lost/pki/ca tier/pki; cp -a lost/mask.key tier",
    ));
    let service = Service::start(&format!(
        "--store {url} --tls-certificate own.crt --tls-key own.key"
    ));
    wait_until("the recovery to be possible", || {
        on_server("lakebed recover --from \"$0\"")
            .arg(&url)
            .status()
            .unwrap()
            .success()
    });
    let service = service.ready();
    assert_eq!(sql("table seen"), seen);
    run(&mut curl("own.crt", "console/"));
    run(&mut on_runner(&format!(
        "PGSSLMODE=verify-full PGSSLROOTCERT=own.crt psql -Xc '' '{main}'"
    )));
    let bearer = "-H \"Authorization: Bearer $LAKEBED_TOKEN\"";
    assert!(
        job(&format!(
            "curl -fsS --cacert own.crt {bearer} https://{HOST}:56480/v1/tenants"
        ))
        .contains("shop")
    );
    service.stop();

    let again = run(&mut on_server("lakebed up --public other.test 2>&1 || true"));
    assert!(again.contains("own.crt"), "the certificate is forgotten: {again}");

    run(&mut on_server("lakebed up --detach --public none"));
    assert_eq!(exposed_ports(), BTreeSet::new());
    let follow = server.unwrap().lines().next().unwrap();
    let warned = run(&mut on_server(&format!("{follow} 2>&1")));
    assert!(warned.contains("`hostssl` rules"), "{warned}");
    assert!(!printed.contains("`hostssl` rules"), "{printed}");
    let certificate = || fs::read(format!("{HOME}/tier/pki/gateway/tls.crt")).unwrap();
    let earlier = certificate();
    assert_eq!(
        run(&mut on_server("lakebed psql main -- -XAtc 'table seen'")),
        seen
    );
    run(&mut on_server(
        "lakebed down; lakebed up --detach --public db.example.com",
    ));
    assert_eq!(sql("table seen"), seen);
    assert!(certificate() != earlier, "a start renews the certificates");
    // A pageserver may still be loading the other branches.
    wait_until("a healthy tier", || {
        on_server("lakebed doctor").status().unwrap().success()
    });
    run(&mut on_server("lakebed down"));
}
