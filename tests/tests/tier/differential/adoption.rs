//! The same statements on an endpoint whose isolated computes keep their files, with every event that must prevent an adoption.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use lakebed_pgtest::{Cluster, Installation, Stop, is_full_run, run, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use postgres::Client;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::history::{self, Step};
use super::observe::{self, connect, execute};
use super::{STOCK, assert_sequences_follow, variable};
use crate::endpoints::{Hosted, value};
use crate::kept_files::{lose_writes, on_own_host, reboot, sets};
use crate::major_upgrade::install_18;

const ENDPOINT: &str = "acme-main";
const AGENTS: [&str; 2] = ["a1", "a2"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Wake,
    Restart,
    Handover,
    MoveAndBack,
    Crash,
    PowerCut,
    Restore,
    Upgrade,
}

#[test]
fn kept_files_give_the_results_of_stock_postgres() {
    use Event::*;
    on_own_host(|first_user| {
        let began = Instant::now();
        for seed in variable("SEED", 1)..=u64::MAX {
            let (mut pair, mut random) = (Pair::start(first_user), StdRng::seed_from_u64(seed));
            let mut events = vec![
                Wake,
                Wake,
                Wake,
                Restart,
                Handover,
                MoveAndBack,
                Crash,
                PowerCut,
                Restore,
                Upgrade,
            ];
            if !is_full_run() && variable("SECONDS", 0) == 0 {
                // To kept files, an upgrade is another timeline, as a restore is.
                events.retain(|event| *event != Upgrade);
                events.dedup();
            }
            events.shuffle(&mut random);
            let mut compared = 0;
            // These take the places of the history's own events.
            for step in history::generate(seed, 2) {
                if events.is_empty() {
                    break;
                }
                if let Step::Sql(sql) = step {
                    pair.same(&sql, |session| execute(session, &sql));
                    continue;
                }
                let event = events.pop().unwrap();
                println!("seed {seed}: {event:?}");
                pair.apply(event);
                // Otherwise some files stay unopened until a later start.
                if random.random() {
                    pair.compare();
                }
                let kept = &pair.status()["kept_files"];
                assert_eq!(kept["pages_differing"], 0, "{kept}");
                compared += kept["pages_compared"].as_u64().unwrap();
                match event {
                    Wake | Restart | Handover => assert_ne!(kept["pages_adopted"], 0, "{kept}"),
                    MoveAndBack | Crash | PowerCut => assert_eq!(kept["pages_adopted"], 0, "{kept}"),
                    // The operation itself may start and stop a compute on the new timeline.
                    Restore | Upgrade => {}
                }
            }
            pair.compare();
            assert_ne!(compared, 0);
            // The tier alone has the same rows.
            pair.apply(MoveAndBack);
            pair.compare();
            AGENTS.into_iter().for_each(|agent| pair.cluster.0.stop(agent));
            if began.elapsed().as_secs() >= variable("SECONDS", 0) {
                break;
            }
        }
    });
}

struct Pair {
    stock: Cluster,
    cluster: Hosted,
    /// On the tier and on stock Postgres, until the next event.
    sessions: Option<[Client; 2]>,
}

impl Pair {
    fn start(first_user: u32) -> Pair {
        let settings = Settings {
            controllers: 1,
            controller: "default_safekeepers = 1".to_owned(),
            gateway: "trust_loopback = true".to_owned(),
            tls: Some("require"),
            ..Settings::default()
        };
        let mut cluster = Deployment::start(settings, &["s1", "p101", "g1"]);
        for (agent, first) in AGENTS.into_iter().zip([first_user, first_user + 8]) {
            cluster.settings.agent = format!(
                "pg_bin = '{}'\nmax_computes = 4\nkept_files_bytes = '1GiB'\nlocal_cache_bytes = '10MiB'\n\
                 settings = ['shared_buffers=1MB', 'jit=off']\n[agent.isolation]\nfirst_user_id = {first}\nuser_ids = 8",
                cluster.settings.postgres.bin_dir.display()
            );
            cluster.add(&[agent]);
        }
        install_18(&cluster, &Installation::upgrading_18().bin_dir);
        std::os::unix::fs::symlink(cluster.path("a1/binaries"), cluster.path("a2/binaries")).unwrap();
        let mut stock = Cluster::init();
        stock.start(STOCK);
        Pair {
            stock,
            cluster: Hosted::on(cluster),
            sessions: None,
        }
    }

    fn sessions(&mut self) -> &mut [Client; 2] {
        self.sessions
            .get_or_insert_with(|| [self.cluster.client(ENDPOINT), connect(&self.stock)])
    }

    fn same<T: PartialEq + std::fmt::Debug>(&mut self, what: &str, observe: impl Fn(&mut Client) -> T) -> T {
        let [tier, stock] = self.sessions().each_mut().map(observe);
        assert_eq!(tier, stock, "{what}: the tier (left) differs from stock Postgres");
        stock
    }

    fn compare(&mut self) {
        self.same("rows", |session| observe::rows(session, true));
        self.same("sequences", |session| observe::sequences(session, true));
    }

    /// Of the compute, which this wakes.
    fn status(&mut self) -> Value {
        self.sessions();
        let shown = self.cluster.show(ENDPOINT);
        let socket = shown["admin"].as_str().unwrap();
        serde_json::from_str(&run(Command::new("curl").args([
            "-sS",
            "--unix-socket",
            socket,
            "localhost/v1/status",
        ])))
        .unwrap()
    }

    fn lakebed(&mut self, line: &str) {
        self.sessions = None;
        self.cluster.run(&Vec::from_iter(line.split(' ')));
    }

    fn apply(&mut self, event: Event) {
        let agent = self.cluster.show(ENDPOINT)["agent"].as_str().unwrap().to_owned();
        let directory = self.cluster.path(&agent);
        match event {
            Event::Wake => self.lakebed("endpoint suspend acme-main --force"),
            Event::Restart => self.lakebed("endpoint restart acme-main"),
            Event::Handover => self.lakebed("endpoint restart acme-main --handover"),
            Event::MoveAndBack => {
                for to in [AGENTS[usize::from(agent == AGENTS[0])], &agent] {
                    self.lakebed(&format!("endpoint restart acme-main --handover --to-agent={to}"));
                    self.same("an update", |session| {
                        execute(session, "update ledger set delta = delta + 1")
                    });
                }
            }
            Event::PowerCut => {
                self.lakebed("endpoint suspend acme-main --force");
                self.cluster.0.take(&agent).kill();
                let kept: Vec<PathBuf> = sets(&directory);
                assert!(!kept.is_empty());
                kept.iter().for_each(|set| lose_writes(set));
                reboot();
                self.cluster.0.up_as_configured(&agent);
            }
            Event::Upgrade => self.lakebed("branch upgrade acme/main --to=18 --switch"),
            Event::Crash => self.as_after_a_crash(|pair| {
                let postmaster = pair.status()["postgres"]["pid"].to_string();
                let status = fs::read_to_string(format!("/proc/{postmaster}/status")).unwrap();
                let sidecar = status
                    .lines()
                    .find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
                let starts = pair.cluster.show(ENDPOINT)["starts"].clone();
                execute(&mut pair.sessions()[0], "begin; delete from accounts");
                kill_process(sidecar.and_then(Pid::from_raw).unwrap(), Signal::KILL).unwrap();
                wait_until("the next compute", || {
                    pair.cluster.show(ENDPOINT)["starts"] != starts
                });
            }),
            Event::Restore => self.as_after_a_crash(|pair| {
                let lsn = value(&mut pair.sessions()[0], "select pg_current_wal_flush_lsn()");
                execute(&mut pair.sessions()[0], "delete from ledger");
                pair.lakebed(&format!("restore acme/main --at {lsn}"));
            }),
        }
    }

    fn as_after_a_crash(&mut self, event: impl FnOnce(&mut Pair)) {
        let before = self.same("sequences", |session| observe::sequences(session, false));
        event(self);
        self.sessions = None;
        self.stock.stop(Stop::Crash);
        self.stock.start(STOCK);
        for session in self.sessions() {
            assert_sequences_follow(session, &before);
            for (name, value) in before.iter().filter(|(_, value)| **value > 0) {
                execute(session, &format!("select setval('{name}', {value})"));
            }
        }
    }
}
