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
                client.batch_execute("set statement_timeout = '1s'").unwrap();
                wait_until("a flush to be frozen", || {
                    let (writers, mut is_frozen) = ([connect(url), connect(url)], false);
                    while_paused(cluster, "s", || {
                        for mut writer in writers {
                            thread::spawn(move || writer.batch_execute("select lo_create(0)"));
                        }
                        is_frozen = freeze_flusher(&mut client).is_ok();
                    });
                    is_frozen
                });
            }
        }
    }
}

/// Fails if the compute begins to hold results first, because its safekeepers are paused.
fn freeze_flusher(client: &mut Client) -> Result<(), postgres::Error> {
    let query = "select max(pid)::text from pg_stat_activity where wait_event ilike 'WALSync'";
    let mut flusher = || Ok(client.query_one(query, &[])?.get::<_, Option<String>>(0));
    loop {
        if let Some(pid) = flusher()? {
            signal(&pid, Signal::STOP);
            // Its acknowledgement may have been under way.
            let again: Result<_, postgres::Error> = flusher();
            if again.as_ref().is_ok_and(|again| again.as_ref() == Some(&pid)) {
                return Ok(());
            }
            signal(&pid, Signal::CONT);
            again?;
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
