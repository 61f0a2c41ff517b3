//! One random history runs on stock Postgres and on the tier, which has a standby and a WAL archive attached. Results,
//! rows, sequences, settings and, within a tolerance, relation sizes must agree.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `LAKEBED_DIFFERENTIAL_SEED` | the first seed | 1 |
//! | `LAKEBED_DIFFERENTIAL_SECONDS` | further seeds are started for this long | 0 |
//! | `LAKEBED_DIFFERENTIAL_VERSIONS` | major versions, each of which runs every seed | `15`; `15,16,17,18` in a full run |
//! | `LAKEBED_DIFFERENTIAL_CYCLES` | length of a history, in cycles of about 70 steps | 1; 4 with a duration |

mod adoption;
pub(crate) mod history;
pub(crate) mod observe;

use std::collections::BTreeMap;
use std::time::Instant;

use lakebed_pgtest::{Cluster, Installation, Stop, is_full_run, wait_until};
use lakebed_tests::followers::Followers;
use lakebed_tests::{Compute, Tier};
use postgres::Client;

use crate::followers::{import, small_segments};
use history::Step;
use observe::{connect, execute};

/// Autovacuum would make sizes depend on timing.
const CONFIGURATION: &str = "autovacuum = off\nshared_buffers = 3MB\njit = off\n";
const STOCK: &[&str] = &["fsync=off"];
const COMPUTE: &[&str] = &["--local-cache=4MiB", "--prewarm=on"];
/// Values that a sequence logs ahead (`SEQ_LOG_VALS`), and so may skip in a crash.
const LOGGED_AHEAD: i64 = 32;
/// Missing rows would mean a page read as zeros; a wrong sum alone, an old version of a page.
const SUMS: &str = "select * from (select sum(balance), sum(id), count(*) from accounts) a, \
                    (select sum(delta), count(*) from ledger) l";

pub(crate) fn variable<T: std::str::FromStr>(name: &str, default: T) -> T {
    let name = format!("LAKEBED_DIFFERENTIAL_{name}");
    std::env::var(&name).map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not valid"))
    })
}

#[test]
fn a_random_history_gives_the_results_of_stock_postgres() {
    let seconds = variable("SECONDS", 0);
    let cycles = variable("CYCLES", if seconds == 0 { 1 } else { 4 });
    let versions = variable(
        "VERSIONS",
        if is_full_run() { "15,16,17,18" } else { "15" }.to_owned(),
    );
    let began = Instant::now();
    for seed in variable("SEED", 1)..=u64::MAX {
        for major in versions.split(',') {
            let mut pair = Pair::start(&Installation::need(major.parse().expect("a major version"), 0));
            let steps = history::generate(seed, cycles);
            for (number, step) in steps.iter().enumerate() {
                println!("seed {seed}, Postgres {major}, step {number}: {step:?}");
                pair = pair.apply(step);
            }
            pair.compare();
            pair.compare_followers();
            println!("seed {seed}, Postgres {major}: {} steps agree", steps.len());
        }
        if began.elapsed().as_secs() >= seconds {
            break;
        }
    }
}

/// Both sides. Fields are dropped in order, so the tier outlives its compute.
struct Pair {
    stock: Cluster,
    followers: Followers,
    compute: Compute,
    branch: String,
    tier: Tier,
}

impl Pair {
    fn start(postgres: &Installation) -> Pair {
        let mut stock = small_segments(postgres);
        std::fs::write(stock.data_dir().join("postgresql.auto.conf"), CONFIGURATION)
            .expect("the configuration");
        let tier = import(&stock);
        stock.start(STOCK);
        let compute = tier.compute_with("main", "compute", COMPUTE);
        let followers = Followers::attach(postgres, &compute, true);
        Pair {
            stock,
            followers,
            compute,
            branch: "main".to_owned(),
            tier,
        }
    }

    /// What `observe` returns on the tier and on stock Postgres.
    fn both<T>(&self, observe: impl Fn(&mut Client) -> T) -> (T, T) {
        (
            observe(&mut self.compute.connection()),
            observe(&mut connect(&self.stock)),
        )
    }

    fn same<T: PartialEq + std::fmt::Debug>(&self, what: &str, observe: impl Fn(&mut Client) -> T) -> T {
        let (tier, stock) = self.both(observe);
        assert_eq!(tier, stock, "{what}: the tier (left) differs from stock Postgres");
        stock
    }

    fn apply(mut self, step: &Step) -> Pair {
        match step {
            Step::Sql(sql) => {
                self.same(sql, |session| execute(session, sql));
                return self;
            }
            Step::CleanStop => {
                self.compute.stop();
                self.stock.stop(Stop::Clean);
                self.stock.start(STOCK);
                self.compute = self.tier.compute_with(&self.branch, "compute", COMPUTE);
                self.followers.follow(&self.compute);
            }
            Step::Crash(uncommitted) => {
                let sequences = self.same("sequences", |session| observe::sequences(session, false));
                let mut sessions = [self.compute.connection(), connect(&self.stock)];
                for session in &mut sessions {
                    execute(session, &format!("begin; {uncommitted}"));
                }
                self.compute.kill();
                self.compute = self.tier.compute_with(&self.branch, "compute", COMPUTE);
                self.followers.follow(&self.compute);
                self.crash_stock(&sequences);
            }
            // A branch of a running compute has what a crash leaves.
            Step::Branch => {
                // Reading prunes pages, and recovery records the freed space: both sides must have read the same.
                self.compare();
                self.compare_followers();
                let sequences = self.same("sequences", |session| observe::sequences(session, false));
                let child = format!("branch-{}", self.tier.branches().len());
                let at = self.compute.position().to_string();
                self.compute.sql(&["delete from ledger"]);
                self.tier.client(&[
                    "branch",
                    "create",
                    &child,
                    "--from",
                    &self.branch,
                    "--at-lsn",
                    &at,
                ]);
                self.compute.kill();
                self.compute = self.tier.compute_with(&child, "compute", COMPUTE);
                self.branch = child;
                self.followers = Followers::attach(self.stock.installation(), &self.compute, true);
                self.crash_stock(&sequences);
            }
            Step::Evict => {
                let evicted = || {
                    self.compute.status()["local_cache"]["pages_evicted"]
                        .as_u64()
                        .expect("a count")
                };
                let before = evicted();
                wait_until("pages to be evicted", || {
                    self.same("sums", |session| execute(session, SUMS));
                    evicted() > before
                });
            }
            Step::SumsDuringCheckpoint => self.sums_during_checkpoint(),
        }
        self.compare();
        self
    }

    /// How far a sequence skips depends on the timing of checkpoints, so it is checked against its limits and then reset.
    fn crash_stock(&mut self, before: &BTreeMap<String, i64>) {
        self.stock.stop(Stop::Crash);
        self.stock.start(STOCK);
        self.both(|session| {
            assert_sequences_follow(session, before);
            for (name, value) in before.iter().filter(|(_, value)| **value > 0) {
                execute(session, &format!("select setval('{name}', {value})"));
            }
        });
    }

    fn sums_during_checkpoint(&self) {
        let expected = execute(&mut connect(&self.stock), SUMS);
        let (mut reader, mut checkpointer) = (self.compute.connection(), self.compute.connection());
        execute(
            &mut reader,
            "set parallel_setup_cost = 0; set min_parallel_table_scan_size = 0",
        );
        let plan = execute(&mut reader, &format!("explain {SUMS}")).join("\n");
        assert!(plan.contains("Parallel Seq Scan on accounts"), "{plan}");
        std::thread::scope(|scope| {
            let checkpoints = scope.spawn(move || {
                for round in 0..5 {
                    // Row locks dirty pages without changing sums or sizes.
                    execute(
                        &mut checkpointer,
                        &format!("select from accounts where id % 31 = {round} for update"),
                    );
                    execute(&mut checkpointer, "checkpoint");
                }
            });
            loop {
                assert_eq!(
                    execute(&mut reader, SUMS),
                    expected,
                    "tier (left) and stock: {SUMS}"
                );
                if checkpoints.is_finished() {
                    break;
                }
            }
        });
        self.stock.sql("checkpoint");
    }

    fn compare(&self) {
        self.same("rows", |session| observe::rows(session, true));
        self.same("sequences", |session| observe::sequences(session, true));
        self.same("settings", observe::settings);
        let (tier, stock) = self.both(observe::sizes);
        assert!(tier.keys().eq(stock.keys()), "{tier:?} and {stock:?}");
        for (name, pages) in stock {
            // Free space maps are approximate after a crash, and pruning depends on buffer pins.
            let tolerance = 8 + pages / 4;
            assert!(
                (tier[&name] - pages).abs() <= tolerance,
                "{name}: {} pages, stock has {pages}",
                tier[&name]
            );
        }
    }

    fn compare_followers(&self) {
        self.followers.catch_up(&self.compute);
        let mut stock = connect(&self.stock);
        let (rows, sequences) = (
            observe::rows(&mut stock, false),
            observe::sequences(&mut stock, false),
        );
        for (name, follower) in [
            ("standby", &self.followers.standby),
            ("restored archive", &self.followers.restore()),
        ] {
            let mut session = connect(follower);
            assert_eq!(
                observe::rows(&mut session, false),
                rows,
                "the {name} (left) differs from stock Postgres"
            );
            assert_sequences_follow(&mut session, &sequences);
        }
    }
}

/// Sequences rebuilt from WAL repeat no value and skip no more than they logged ahead.
fn assert_sequences_follow(session: &mut Client, exact: &BTreeMap<String, i64>) {
    let found = observe::sequences(session, false);
    for (name, value) in exact {
        assert!(
            (0..=LOGGED_AHEAD).contains(&(found[name] - value)),
            "{name} was {value} and is {}",
            found[name]
        );
    }
}
