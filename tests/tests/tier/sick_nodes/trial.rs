//! One cluster under load, from its start to the check of its commits. It runs in a sandbox, whose end stops its threads.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use lakebed_pgtest::{DEADLINE, free_port};
use lakebed_s3test::{MemoryS3, S3Server};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::sandbox;
use serde_json::{Value, json};

use super::cells::{Cell, Fault, Role};
use super::clients::{Client, Session, create_tenant, output};
use super::computes::hangs;
use crate::campaign::number;

const TICK: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A fault that moves nothing is watched for this long, which exceeds the time in which the controllers react.
const OBSERVATION: Duration = Duration::from_secs(20);

/// The latest JSON that a command printed. A thread repeats it, because a sick controller can block it.
struct Watch(Arc<Mutex<Value>>);

impl Watch {
    fn start(mut command: Command) -> Watch {
        let latest = Arc::new(Mutex::new(Value::Null));
        let shared = latest.clone();
        thread::spawn(move || {
            while Arc::strong_count(&shared) > 1 {
                if let Ok(text) = output(&mut command) {
                    *shared.lock().unwrap() = serde_json::from_str(&text).unwrap();
                }
                thread::sleep(POLL_INTERVAL);
            }
        });
        Watch(latest)
    }

    fn get(&self) -> Value {
        self.0.lock().unwrap().clone()
    }
}

pub struct Trial {
    /// The writer is first.
    clients: Vec<Client>,
    status: Watch,
    endpoint: Watch,
    /// Every problem that `status` has listed since the fault.
    problems: BTreeSet<String>,
    fault: Option<(Cell, String)>,
    url: String,
    cluster: Deployment,
    store_port: u16,
    _store: MemoryS3,
}

impl Trial {
    fn start(has_manager: bool) -> Trial {
        let store_port = free_port();
        let store = MemoryS3::start_at(&format!("{}:{store_port}", sandbox::ADDRESS));
        let settings = Settings {
            hosts: true,
            store: Some(S3Server::store(&format!("{}:{store_port}", sandbox::NAME), "")),
            upload_interval_ms: 10_000,
            ..Settings::default()
        };
        let cluster = Deployment::start(
            settings,
            &["s1", "s2", "s3", "p101", "p102", "a1", "a2", "g1", "g2"],
        );
        let url = create_tenant(&cluster);
        let mut clients =
            Vec::from([Client::writer, Client::reader, Client::pgbench].map(|start| start(url.clone())));
        clients.extend(has_manager.then(|| Client::manager(&cluster)));
        let mut trial = Trial {
            clients,
            status: Watch::start(cluster.command(&["status", "--json"])),
            endpoint: Watch::start(cluster.command(&["endpoint", "list", "--json"])),
            problems: BTreeSet::new(),
            fault: None,
            url,
            cluster,
            store_port,
            _store: store,
        };
        trial.wait_for_clients("before the fault");
        trial.wait("a healthy cluster", |trial| {
            trial.status.get()["problems"] == json!([]) && trial.owner(Role::Agent).is_some()
        });
        trial.problems.clear();
        trial
    }

    /// Runs a cell, and returns its longest stall and a summary.
    pub fn run(cell: Cell) -> (Duration, String) {
        let mut trial = Trial::start(cell.0 == Role::Controller);
        let victim = trial.victim(cell.0);
        println!("{cell}: hitting {victim}");
        let struck = Instant::now();
        cell.inject(&trial.cluster, &victim, trial.store_port, &trial.url);
        trial.fault = Some((cell, victim.clone()));
        let has_moved = |trial: &Trial| trial.owner(cell.0).is_some_and(|owner| owner != victim);
        trial.wait(&format!("the work to leave {victim}"), |trial| {
            has_moved(trial) || (!cell.must_move() && struck.elapsed() > OBSERVATION)
        });
        if let Some(text) = cell.problem(&victim) {
            trial.wait(&format!("the problem `{text}`"), |trial| {
                trial.problems.iter().any(|problem| problem.contains(&text))
            });
        }
        if let Fault::Hung(_) = cell.1 {
            trial.wait("the compute to be killed", |trial| hangs(&trial.cluster) == 1);
        }
        trial.wait_for_clients("during the fault");
        let (stall, summary) = trial.finish(struck);
        (
            stall,
            format!("{summary}{}", if has_moved(&trial) { ", work moved" } else { "" }),
        )
    }

    /// As [`Trial::run`], for a healthy cluster with four busy threads on each processor.
    pub fn saturate(length: Duration) -> (Duration, String) {
        static IS_OVER: AtomicBool = AtomicBool::new(false);
        let mut trial = Trial::start(false);
        let placement = |trial: &Trial| [Role::Pageserver, Role::Agent].map(|role| trial.owner(role));
        let (before, began) = (placement(&trial), Instant::now());
        for _ in 0..4 * thread::available_parallelism().unwrap().get() {
            thread::spawn(|| {
                while !IS_OVER.load(Ordering::Relaxed) {
                    std::hint::black_box(());
                }
            });
        }
        while began.elapsed() < length {
            trial.tick();
            for (now, before) in placement(&trial).iter().zip(&before) {
                assert!(
                    now.is_none() || now == before,
                    "work moved from {before:?} to {now:?}: {:?}",
                    trial.problems
                );
            }
        }
        trial.wait_for_clients("on saturated processors");
        IS_OVER.store(true, Ordering::Relaxed);
        assert_eq!(hangs(&trial.cluster), 0);
        trial.finish(began)
    }

    /// The node that leads, or has the shard or the endpoint, if that is known.
    fn owner(&self, role: Role) -> Option<String> {
        let status = self.status.get();
        let name = |initial, id: &Value| {
            id.as_u64()
                .filter(|id| *id != 0)
                .map(|id| format!("{initial}{id}"))
        };
        match role {
            Role::Controller => name('c', &status["controller"]["leader_id"]),
            Role::Pageserver => name('p', &status["tenants"][0]["pageservers"][0]),
            Role::Agent => self.endpoint.get()["agent"]
                .as_str()
                .filter(|name| !name.is_empty())
                .map(str::to_owned),
            Role::Safekeeper | Role::Gateway => None,
        }
    }

    fn victim(&mut self, role: Role) -> String {
        match role {
            // The first in the connection string.
            Role::Gateway => "g1".to_owned(),
            // The one that feeds the pageserver.
            Role::Safekeeper => {
                let pageserver = self.victim(Role::Pageserver);
                let safekeepers = self.cluster.names("s").into_iter();
                safekeepers
                    .max_by_key(|name| self.cluster.bytes_received(&pageserver, name))
                    .unwrap()
            }
            _ => {
                let mut owner = None;
                self.wait("a node with work", |trial| {
                    owner = trial.owner(role);
                    owner.is_some()
                });
                owner.unwrap()
            }
        }
    }

    /// Checks the commits on a new compute, which has only what the tier stored, and must start while the fault lasts.
    fn finish(&mut self, struck: Instant) -> (Duration, String) {
        let stalls = self
            .clients
            .iter()
            .map(|client| (client.stall_since(struck), client.name));
        let (stall, slowest) = stalls.max().unwrap();
        println!("clients work; {slowest} stalled for {stall:.1?}");
        let acknowledged = self.clients[0].acknowledged();
        self.clients.clear();

        let began = Instant::now();
        let mut suspend = self
            .cluster
            .command(&["endpoint", "suspend", "acme-main", "--force"]);
        self.retry("the endpoint to be suspended", move || output(&mut suspend));
        let url = self.url.clone();
        let (stored, is_balanced) = self.retry("a new compute to answer", move || {
            let mut session = Session::psql(&url);
            Ok((
                session.value("select string_agg(n::text, ' ') from recorded")?,
                session.value(
                    "select sum(delta) = (select sum(tbalance) from pgbench_tellers) from pgbench_history",
                )?,
            ))
        });
        let stored: BTreeSet<u64> = stored.split_whitespace().map(|n| n.parse().unwrap()).collect();
        let lost = &acknowledged - &stored;
        assert!(lost.is_empty(), "acknowledged commits are lost: {lost:?}");
        assert_eq!(is_balanced, "t", "pgbench's sums differ");
        (
            stall,
            format!(
                "{slowest}; {} commits kept, restart in {:.1?}",
                acknowledged.len(),
                began.elapsed()
            ),
        )
    }

    fn tick(&mut self) {
        thread::sleep(TICK);
        self.cluster.restart_exited();
        if let Some((cell, victim)) = &self.fault {
            cell.sustain(&self.cluster, victim, TICK);
        }
        let status = self.status.get();
        self.problems.extend(
            status["problems"]
                .as_array()
                .into_iter()
                .flatten()
                .map(Value::to_string),
        );
    }

    fn wait(&mut self, what: &str, mut condition: impl FnMut(&Trial) -> bool) {
        let deadline = Duration::from_secs(number("LAKEBED_SICK_DEADLINE_SECONDS", DEADLINE.as_secs()));
        let began = Instant::now();
        while !condition(self) {
            assert!(
                began.elapsed() < deadline,
                "waited {deadline:?} for {what}; stalls: {:.0?}\nproblems: {}\nendpoint: {}",
                Vec::from_iter(
                    self.clients
                        .iter()
                        .map(|client| (client.name, client.stall_since(began)))
                ),
                self.status.get()["problems"],
                self.endpoint.get()
            );
            self.tick();
        }
    }

    fn wait_for_clients(&mut self, when: &str) {
        let now = Instant::now();
        self.wait(&format!("clients to work {when}"), |trial| {
            trial.clients.iter().all(|client| client.works_since(now))
        });
    }

    /// Repeats a blocking step in another thread until it succeeds, while this one sustains the fault.
    fn retry<T: Send + 'static>(
        &mut self,
        what: &'static str,
        mut step: impl FnMut() -> Result<T, String> + Send + 'static,
    ) -> T {
        let thread = thread::spawn(move || {
            loop {
                match step() {
                    Ok(value) => return value,
                    Err(error) => println!("waiting for {what}: {error}"),
                }
                thread::sleep(POLL_INTERVAL);
            }
        });
        self.wait(what, |_| thread.is_finished());
        thread.join().unwrap()
    }
}
