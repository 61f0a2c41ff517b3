//! The load of a cell. The clients are libpq programs, so that they choose a gateway as applications do.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use lakebed_pgtest::{Cluster, Stop, bin_dir, run};
use lakebed_tests::deployment::Deployment;
use lakebed_tests::recorder::TABLE;

/// libpq tries the next gateway after this long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A client abandons a silent session after this long. Nothing else can end one through a frozen gateway.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(250);
/// With [`PAUSE`], their pages last for four minutes of successful reads.
const COLD_TABLES: u64 = 320;
/// Pages in each of them: too few for read-ahead.
const COLD_PAGES: u64 = 3;

/// Imports the tenant `acme`, so that no compute has seen its tables. Returns a connection string with both gateways.
pub fn create_tenant(cluster: &Deployment) -> String {
    let mut source = Cluster::init();
    source.start(&[]);
    run(source.client("pgbench").arg("--initialize"));
    for statement in [
        TABLE,
        &format!(
            "do $$ begin for t in 0..{COLD_TABLES} - 1 loop execute format(
                 'create table cold%s with (fillfactor = 10, autovacuum_enabled = off) as
                  select %1$s * {COLD_PAGES} + generate_series(0, {COLD_PAGES} - 1) page, 0::char(450) pad', t);
             end loop; end $$"
        ),
        "vacuum freeze analyze",
        // Releases the row locks of abandoned sessions.
        "alter database postgres set idle_in_transaction_session_timeout = '10s'",
    ] {
        source.sql(statement);
    }
    source.stop(Stop::Clean);
    // The clients are on another host, which initdb's rules do not admit.
    let settings = source.data_dir().join("postgresql.auto.conf");
    let text = std::fs::read_to_string(&settings).unwrap();
    std::fs::write(settings, text + "lakebed.hba_sees_clients = off\n").unwrap();
    cluster.import_tenant("acme", &source.data_dir(), &["--shards=1"]);
    let generated = cluster.json(&["endpoint", "password", "acme-main"]).remove(0);
    let (user, rest) = generated["connection"].as_str().unwrap().split_once('@').unwrap();
    format!(
        "{user}@{},{}/{}&connect_timeout={}",
        cluster.address("g1"),
        cluster.address("g2"),
        rest.split_once('/').unwrap().1,
        CONNECT_TIMEOUT.as_secs()
    )
}

/// A client program, killed when dropped.
pub struct Session {
    child: Child,
    lines: Receiver<String>,
    timeout: Duration,
}

impl Session {
    fn start(program: &str, arguments: &[&str]) -> Session {
        let (reader, writer) = std::io::pipe().unwrap();
        let child = Command::new(bin_dir().join(program))
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(writer.try_clone().unwrap())
            .stderr(writer)
            .spawn()
            .unwrap();
        let (sender, lines) = mpsc::sync_channel(16);
        thread::spawn(move || {
            BufReader::new(reader)
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        // pgbench connects twice.
        let timeout = REQUEST_TIMEOUT + 2 * CONNECT_TIMEOUT;
        Session {
            child,
            lines,
            timeout,
        }
    }

    pub fn psql(url: &str) -> Session {
        Session::start("psql", &["-XqAt", "--set=ON_ERROR_STOP=1", url])
    }

    /// Waits for a line that `parse` accepts. The error has the first lines that it did not.
    fn expect<T>(&mut self, parse: impl Fn(&str) -> Option<T>) -> Result<T, String> {
        let deadline = Instant::now() + std::mem::replace(&mut self.timeout, REQUEST_TIMEOUT);
        let mut others = String::new();
        loop {
            let line = self
                .lines
                .recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let line = line.map_err(|error| format!("{others:.400}({error:?})"))?;
            match parse(&line) {
                Some(value) => return Ok(value),
                None => others += &format!("{line} "),
            }
        }
    }

    fn send(&mut self, statement: &str) {
        // If psql has exited, its output says why.
        let _ = writeln!(self.child.stdin.as_ref().unwrap(), "{statement};");
    }

    /// The value of a query. It also shows that all earlier statements have committed, since psql exits at an error.
    pub fn value(&mut self, query: &str) -> Result<String, String> {
        self.send(&format!("select 'value', ({query})"));
        self.expect(|line| line.strip_prefix("value|").map(str::to_owned))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct Success {
    request: u64,
    began: Instant,
    ended: Instant,
}

/// Sends numbered requests until it is dropped, and reconnects after each failure.
pub struct Client {
    pub name: &'static str,
    successes: Arc<Mutex<Vec<Success>>>,
}

impl Client {
    fn start<S>(
        name: &'static str,
        connect: impl Fn() -> S + Send + 'static,
        mut send: impl FnMut(&mut S, u64) -> Result<(), String> + Send + 'static,
    ) -> Client {
        let successes = Arc::new(Mutex::new(Vec::new()));
        let shared = successes.clone();
        thread::spawn(move || {
            let (mut session, mut last_error) = (None, String::new());
            for request in (0..).take_while(|_| Arc::strong_count(&shared) > 1) {
                let began = Instant::now();
                match send(session.get_or_insert_with(&connect), request) {
                    Ok(()) => shared.lock().unwrap().push(Success {
                        request,
                        began,
                        ended: Instant::now(),
                    }),
                    Err(error) => {
                        if error != last_error {
                            println!("{name}: {error}");
                        }
                        (session, last_error) = (None, error);
                    }
                }
                thread::sleep(PAUSE);
            }
        });
        Client { name, successes }
    }

    /// Commits the number of each request.
    pub fn writer(url: String) -> Client {
        Client::start(
            "writer",
            move || Session::psql(&url),
            |session, request| {
                session.send(&format!("insert into recorded values (0, {request})"));
                session.value("select 1").map(drop)
            },
        )
    }

    /// Reads another cold page with each request. A wrong page stops it, which fails the cell.
    pub fn reader(url: String) -> Client {
        Client::start(
            "reader",
            move || Session::psql(&url),
            |session, request| {
                let page = request % (COLD_TABLES * COLD_PAGES);
                let (table, block) = (page / COLD_PAGES, page % COLD_PAGES);
                let found = session.value(&format!(
                    "select page from cold{table} where ctid = '({block},1)'"
                ))?;
                assert_eq!(found, page.to_string());
                Ok(())
            },
        )
    }

    /// A request succeeds with the next second in which pgbench commits.
    pub fn pgbench(url: String) -> Client {
        let connect = move || {
            Session::start(
                "pgbench",
                &["-n", "--rate=5", "--progress=1", "--time=86400", &url],
            )
        };
        Client::start("pgbench", connect, |session, _| {
            session.expect(|line| (line.starts_with("progress:") && !line.contains(" 0.0 tps")).then_some(()))
        })
    }

    /// Changes the controllers' state, which the other clients do not need.
    pub fn manager(cluster: &Deployment) -> Client {
        let mut changes = ["1d", "2d"]
            .map(|idle| cluster.command(&["endpoint", "update", "acme-main", "--idle-timeout", idle]));
        Client::start(
            "manager",
            || (),
            move |(), request| output(&mut changes[request as usize % 2]).map(drop),
        )
    }

    /// Whether several requests have begun after `moment` and succeeded.
    pub fn works_since(&self, moment: Instant) -> bool {
        let successes = self.successes.lock().unwrap();
        successes.iter().filter(|success| success.began > moment).count() >= 3
    }

    /// The longest time without a success, from `moment` until now.
    pub fn stall_since(&self, moment: Instant) -> Duration {
        let successes = self.successes.lock().unwrap();
        let ends = successes
            .iter()
            .map(|success| success.ended)
            .filter(|end| *end > moment);
        let times: Vec<_> = [moment].into_iter().chain(ends).chain([Instant::now()]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }

    pub fn acknowledged(&self) -> BTreeSet<u64> {
        self.successes
            .lock()
            .unwrap()
            .iter()
            .map(|success| success.request)
            .collect()
    }
}

/// What a command prints on success, or its error.
pub fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}
