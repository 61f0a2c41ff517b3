//! Computes that hang, and busy ones that must not be mistaken for them.

use std::time::Duration;
use std::{fs, thread};

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::Deployment;
use postgres::{Client, NoTls};
use rustix::process::{Pid, Signal, kill_process};

use crate::endpoints::value;

/// Several times the hang timeout that [`Load::apply`] sets.
const LOAD_TIME: Duration = Duration::from_secs(15);
/// Less than the quorum lease, whose end stops a compute.
const QUORUM_OUTAGE: Duration = Duration::from_secs(7);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Part {
    Postmaster,
    Sidecar,
    /// The process that holds the lock for writing WAL.
    WalFlush,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Load {
    Slots,
    Checkpoint,
    NoPages,
    NoQuorum,
}

fn connect(url: &str) -> Client {
    Client::connect(url, NoTls).unwrap()
}

fn signal(pid: &str, signal: Signal) {
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), signal).unwrap();
}

fn parent(pid: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:"))
        .unwrap()
        .trim()
        .to_owned()
}

fn while_paused(cluster: &Deployment, role: &str, work: impl FnOnce()) {
    let nodes = cluster.names(role);
    nodes.iter().for_each(|node| cluster.process(node).pause());
    work();
    nodes.iter().for_each(|node| cluster.process(node).resume());
}

/// The computes that all agents have killed. In a sandbox, the test cannot reach their metrics.
pub fn hangs(cluster: &Deployment) -> usize {
    let count = |agent: &String| {
        let log = cluster.process(agent).log();
        log.lines()
            .filter(|line| line.contains("ERROR") && line.contains("hung and was killed"))
            .count()
    };
    cluster.names("a").iter().map(count).sum()
}

impl Part {
    pub fn freeze(self, cluster: &Deployment, url: &str) {
        let mut client = connect(url);
        let postmaster = parent(&value(&mut client, "select pg_backend_pid()"));
        match self {
            Part::Postmaster => signal(&postmaster, Signal::STOP),
            Part::Sidecar => signal(&parent(&postmaster), Signal::STOP),
            Part::WalFlush => {
                let writers = [connect(url), connect(url)];
                let mut flusher = || {
                    value(
                        &mut client,
                        "select pid from pg_stat_activity where wait_event ilike 'WALSync'",
                    )
                };
                while_paused(cluster, "s", || {
                    for mut writer in writers {
                        thread::spawn(move || writer.batch_execute("select lo_create(0)"));
                    }
                    wait_until("a flush to be frozen", || {
                        let pid = flusher();
                        if pid.is_empty() {
                            return false;
                        }
                        signal(&pid, Signal::STOP);
                        // Its acknowledgement may have been under way.
                        let holds_lock = flusher() == pid;
                        if !holds_lock {
                            signal(&pid, Signal::CONT);
                        }
                        holds_lock
                    });
                });
            }
        }
    }
}

impl Load {
    /// Returns when the load has ended, and checks that a session has lived through it.
    pub fn apply(self, cluster: &Deployment, url: &str) {
        cluster.run(&["endpoint", "update", "acme-main", "--hang-timeout=3s"]);
        let mut witness = connect(url);
        match self {
            Load::Slots => {
                let sessions = Vec::from_iter(std::iter::from_fn(|| Client::connect(url, NoTls).ok()));
                assert!(sessions.len() > 80, "only {} sessions", sessions.len());
                thread::sleep(LOAD_TIME);
            }
            Load::Checkpoint => {
                let pid = value(
                    &mut witness,
                    "select pid from pg_stat_activity where backend_type = 'checkpointer'",
                );
                signal(&pid, Signal::STOP);
                thread::scope(|scope| {
                    scope.spawn(|| witness.batch_execute("checkpoint").unwrap());
                    thread::sleep(LOAD_TIME);
                    signal(&pid, Signal::CONT);
                });
            }
            Load::NoPages => while_paused(cluster, "p", || thread::sleep(LOAD_TIME)),
            Load::NoQuorum => while_paused(cluster, "s", || thread::sleep(QUORUM_OUTAGE)),
        }
        assert_eq!(value(&mut witness, "select 1"), "1");
    }
}
