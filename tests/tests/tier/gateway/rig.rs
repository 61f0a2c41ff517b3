//! Postgres, the script, gateways in this process, and a client that sends exactly what a test says.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use lakebed_gateway::{Gateway, Monitor, Node};
use lakebed_pgtest::{Cluster, DEADLINE, InitOptions, Installation, as_postgres, free_port, run};
use lakebed_pgwire::auth::Login;
use lakebed_pgwire::raw::RawMessage;
use lakebed_pgwire::startup::CancelKey;
use lakebed_pgwire::{Backend, Binding, frontend};
use prometheus_client::registry::Registry;
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use super::agent::Script;

/// The roles `app` (SCRAM) and `old` (MD5) have the password `secret`. `postgres` has none.
pub struct Rig {
    runtime: Runtime,
    pub script: Script,
    pub cluster: Cluster,
}

impl Rig {
    pub fn start() -> Rig {
        Rig::start_with(&Installation::default_15(), "host all all 127.0.0.1/32 trust")
    }

    pub fn start_with(installation: &Installation, hba: &str) -> Rig {
        let (mut cluster, port) = (
            Cluster::init_with(installation, &InitOptions::default()),
            free_port(),
        );
        let hba = format!("local all all trust\nhost replication all 127.0.0.1/32 trust\n{hba}\n");
        std::fs::write(cluster.data_dir().join("pg_hba.conf"), hba).unwrap();
        cluster.preload(&lakebed_tests::build_dir().join("liblakebed_compute_shim.so"));
        cluster.start_on(port, &["wal_level=logical", "log_connections=on", "fsync=off"]);
        cluster.sql(
            "create role app login replication password 'secret'; grant all on schema public to app;
             set password_encryption = md5; create role old login password 'secret'",
        );
        let script = Script::default();
        let mut state = script.state();
        (state.port, state.socket_directory) = (port, cluster.home().display().to_string());
        (state.info.name, state.info.agent, state.info.id) = ("dev".to_owned(), "first".to_owned(), 1);
        drop(state);
        let runtime = Runtime::new().unwrap();
        runtime.block_on(script.listen());
        Rig {
            runtime,
            script,
            cluster,
        }
    }

    pub fn gateway(&self, mut config: Value) -> Running {
        config["listen"] = "127.0.0.1:0".into();
        let (config, directory) = (
            serde_json::from_value(config).unwrap(),
            Arc::new(self.script.clone()),
        );
        let (mut registry, stopping) = (Registry::default(), CancellationToken::new());
        let starting = Gateway::start(
            config,
            Node::default(),
            directory,
            &mut registry,
            stopping.clone(),
        );
        let gateway = self.runtime.block_on(starting).unwrap();
        let running = Running {
            port: gateway.address().port(),
            monitor: gateway.monitor(),
            registry,
            stopping,
        };
        self.runtime.spawn(gateway.serve());
        running
    }

    /// Writes `NAME.crt` and `NAME.key` for `*.db.test`, and returns their paths.
    pub fn certificate(&self, name: &str) -> [String; 2] {
        let script = format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN={name} \
             -addext 'subjectAltName=DNS:*.db.test' -keyout {name}.key -out {name}.crt"
        );
        run(as_postgres(Path::new("sh"))
            .current_dir(self.cluster.home())
            .args(["-euc", &script]));
        ["crt", "key"].map(|kind| format!("{}/{name}.{kind}", self.cluster.home().display()))
    }
}

pub struct Running {
    pub port: u16,
    pub monitor: Monitor,
    pub stopping: CancellationToken,
    registry: Registry,
}

impl Running {
    /// Later keywords override the defaults.
    pub fn conninfo(&self, more: &str) -> String {
        format!(
            "host=127.0.0.1 port={} user=app password=secret dbname=postgres@dev {more}",
            self.port
        )
    }

    pub fn connect(&self, more: &str) -> Result<postgres::Client, String> {
        postgres::Client::connect(&self.conninfo(more), postgres::NoTls).map_err(described)
    }

    pub fn refusal(&self, more: &str) -> String {
        self.connect(more)
            .err()
            .unwrap_or_else(|| panic!("{more} was admitted"))
    }

    /// The output of psql, or its error.
    pub fn psql(&self, more: &str, command: &str) -> String {
        let mut psql = Installation::default_15().program("psql");
        let output = psql
            .current_dir("/")
            .env("HOME", "/nonexistent")
            .args(["-XwAt", "-c", command, &self.conninfo(more)])
            .output()
            .unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
            .trim()
            .to_owned()
    }

    /// The value of a metric, such as `probes_total`.
    pub fn metric(&self, name: &str) -> u64 {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        let prefix = format!("lakebed_gateway_{name} ");
        text.lines()
            .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
            .unwrap_or(0)
    }
}

/// SQLSTATE, message and hint.
pub fn described(error: postgres::Error) -> String {
    match error.as_db_error() {
        Some(error) => format!(
            "{} {} {}",
            error.code().code(),
            error.message(),
            error.hint().unwrap_or_default()
        ),
        None => lakebed_transport::with_causes(&error),
    }
}

#[track_caller]
pub fn assert_has(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in {text:?}");
}

pub struct Raw {
    stream: TcpStream,
    input: BytesMut,
    login: Login,
    /// The body of BackendKeyData.
    pub key: Vec<u8>,
    /// Of the last ReadyForQuery.
    pub status: u8,
}

impl Raw {
    pub fn open(port: u16, bytes: &[u8]) -> Raw {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut raw = Raw {
            stream,
            input: BytesMut::new(),
            key: Vec::new(),
            status: 0,
            login: Login::new("app", Some("secret"), Binding::Disable, None),
        };
        raw.write(bytes);
        raw
    }

    pub fn startup(minor: u8, user: &str, database: &str) -> BytesMut {
        let mut packet = BytesMut::new();
        frontend::startup(&mut packet, &[("user", user), ("database", database)]);
        packet[7] = minor;
        packet
    }

    pub fn log_in(gateway: &Running, user: &str) -> Raw {
        let mut raw = Raw::open(gateway.port, &Raw::startup(0, user, "postgres@dev"));
        assert_eq!(raw.responses(), "R K Z");
        raw
    }

    pub fn process(&self) -> u32 {
        CancelKey::parse(&self.key).unwrap().process
    }

    pub fn cancel(&self, port: u16) {
        let mut request = BytesMut::new();
        CancelKey::parse(&self.key).unwrap().request(&mut request);
        assert_eq!(Raw::open(port, &request).responses(), "");
    }

    pub fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    pub fn send(&mut self, kind: u8, body: &[u8]) {
        let length = u32::try_from(body.len() + 4).unwrap();
        self.write(&[&[kind][..], &length.to_be_bytes(), body].concat());
    }

    pub fn begin(&mut self, sql: &str) {
        self.send(b'Q', format!("{sql}\0").as_bytes());
    }

    /// Pipelines `sql` until the socket takes no more.
    pub fn repeat_until_full(&mut self, sql: &str) {
        let mut requests = BytesMut::new();
        (0..1000).for_each(|_| frontend::query(&mut requests, sql));
        self.stream.set_nonblocking(true).unwrap();
        while self.stream.write_all(&requests).is_ok() {}
    }

    pub fn query(&mut self, sql: &str) -> String {
        self.begin(sql);
        self.responses()
    }

    /// Runs a prepared statement without parameters.
    pub fn execute(&mut self, name: &str) -> String {
        self.send(b'B', format!("\0{name}\0\0\0\0\0\0\0").as_bytes());
        self.send(b'E', &[0; 5]);
        self.send(b'S', &[]);
        self.responses()
    }

    pub fn prepare(&mut self, name: &str, sql: &str) {
        self.send(b'P', format!("{name}\0{sql}\0\0\0").as_bytes());
        self.send(b'S', &[]);
        assert_eq!(self.responses(), "1 Z");
    }

    pub fn has_response(&self) -> bool {
        self.stream.set_nonblocking(true).unwrap();
        let is_readable = self.stream.peek(&mut [0]).is_ok();
        self.stream.set_nonblocking(false).unwrap();
        is_readable
    }

    pub fn byte(&mut self) -> u8 {
        let mut byte = [0];
        self.stream.read_exact(&mut byte).unwrap();
        byte[0]
    }

    /// Everything up to ReadyForQuery or the end: rows and errors as text, and the types of all other messages except
    /// ParameterStatus and the SCRAM exchange.
    pub fn responses(&mut self) -> String {
        let mut seen = Vec::new();
        while seen.last().is_none_or(|last| last != "Z") {
            let Some(message) = RawMessage::split(&mut self.input, 1 << 20).unwrap() else {
                let mut buffer = [0; 4096];
                match self.stream.read(&mut buffer).unwrap() {
                    0 => break,
                    read => self.input.extend_from_slice(&buffer[..read]),
                }
                continue;
            };
            match message.kind() {
                b'K' => self.key = message.body().to_vec(),
                b'Z' => self.status = message.body()[0],
                b'S' => assert!(message.body()[0].is_ascii()),
                _ => {}
            }
            match message.decode() {
                Ok(Backend::Parameter { .. }) => {}
                Ok(Backend::Authentication(request)) => {
                    let mut response = BytesMut::new();
                    match self.login.handle(&request, &mut response).unwrap() {
                        true => seen.push("R".to_owned()),
                        false => self.write(&response),
                    }
                }
                Ok(Backend::Error(error)) => seen.push(format!("[{} {}]", error.code, error.message)),
                Ok(Backend::DataRow(row)) => {
                    let values: Vec<_> = row
                        .iter()
                        .flatten()
                        .map(|value| value.escape_ascii().to_string())
                        .collect();
                    seen.push(format!("({})", values.join(",")));
                }
                _ => seen.push(char::from(message.kind()).to_string()),
            }
        }
        seen.join(" ")
    }
}
