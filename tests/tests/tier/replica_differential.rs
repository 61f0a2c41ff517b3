//! Replicas that start at random moments of the differential test's history equal a stock standby at the same LSN.
//!
//! `LAKEBED_DIFFERENTIAL_SEED` chooses the history and the moments.

use lakebed_pgtest::{Installation, is_full_run};
use lakebed_tests::followers::Followers;
use lakebed_tests::{Compute, Tier};
use postgres::Client;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::differential::history::{self, Step};
use crate::differential::observe::{self, connect, execute};
use crate::differential::variable;
use crate::followers::{import, small_segments};
use crate::replica::{LOCKS, catch_up};

const CONFIGURATION: &str =
    "autovacuum = off\nshared_buffers = 3MB\njit = off\nmax_standby_streaming_delay = -1\n";
const SMALL_CACHE: &str = "--local-cache=4MiB";

#[test]
fn replicas_started_at_random_moments_equal_a_stock_standby() {
    let once = |postgres: &Installation| run(postgres, variable("SEED", 1) + u64::from(postgres.major), 1);
    Installation::newest().or_each(once);
}

#[test]
#[ignore = "long histories on every major version: run ./test --full"]
fn replicas_equal_a_stock_standby_in_long_histories() {
    for postgres in Installation::tested_majors() {
        run(
            &postgres,
            variable("SEED", 1) + 100 * u64::from(postgres.major),
            4,
        );
    }
}

fn run(postgres: &Installation, seed: u64, cycles: u32) {
    let stock = small_segments(postgres);
    std::fs::write(stock.data_dir().join("postgresql.auto.conf"), CONFIGURATION).expect("the configuration");
    let tier = import(&stock);
    let primary = tier.compute("main", "primary");
    let mut world = World {
        replicas: Vec::new(),
        started: 0,
        followers: Followers::attach(postgres, &primary, true),
        primary,
        branch: "main".to_owned(),
        tier,
    };
    let mut random = StdRng::seed_from_u64(seed);
    for (number, step) in history::generate(seed, cycles).iter().enumerate() {
        println!(
            "seed {seed}, Postgres {}, step {number}: {step:?}",
            postgres.major
        );
        match step {
            Step::Sql(sql) if random.random_ratio(1, 12) => world.start_during(sql),
            Step::Sql(sql) => drop(execute(&mut world.primary.connection(), sql)),
            Step::CleanStop => {
                world.primary.stop();
                world.primary = world.tier.compute(&world.branch, "primary");
                world.followers.follow(&world.primary);
                world.compare();
            }
            Step::Crash(uncommitted) => {
                let mut session = world.primary.connection();
                execute(&mut session, &format!("begin; {uncommitted}"));
                world.start_replica();
                world.compare();
                world.primary.kill();
                world.primary = world.tier.compute(&world.branch, "primary");
                world.followers.follow(&world.primary);
                world.compare();
            }
            Step::Branch => {
                world.compare();
                let child = format!("branch-{number}");
                world
                    .tier
                    .client(&["branch", "create", &child, "--from", &world.branch]);
                world.branch = child;
                world.replicas.clear();
                world.start_replica();
                world.primary.kill();
                world.primary = world.tier.compute(&world.branch, "primary");
                world.followers = Followers::attach(postgres, &world.primary, true);
            }
            Step::Evict | Step::SumsDuringCheckpoint => {
                world.primary.sql(&["checkpoint"]);
                world.compare_fixed();
            }
        }
    }
    world.compare();
}

/// Fields are dropped in order, so the tier outlives its computes.
struct World {
    replicas: Vec<Compute>,
    started: usize,
    followers: Followers,
    primary: Compute,
    branch: String,
    tier: Tier,
}

/// What replay has locked and, unless that would block, every table and sequence.
fn state(session: &mut Client) -> String {
    let locks = execute(session, LOCKS);
    let contents =
        (locks == ["(0 rows)"]).then(|| (observe::rows(session, false), observe::sequences(session, false)));
    format!("{locks:?} {contents:?}")
}

impl World {
    fn replica(&mut self, mode: &str) -> Compute {
        self.started += 1;
        self.tier.compute_with(
            &self.branch,
            &format!("replica-{}", self.started),
            &[mode, SMALL_CACHE],
        )
    }

    /// A full run also keeps the previous replica.
    fn start_replica(&mut self) {
        if self.replicas.len() > usize::from(is_full_run()) {
            self.replicas.remove(0).stop();
        }
        let replica = self.replica("--replica");
        self.replicas.push(replica);
    }

    /// Starts a replica before a statement commits, or while it runs if it cannot be inside a transaction block.
    fn start_during(&mut self, sql: &str) {
        let mut session = self.primary.connection();
        if ["vacuum", "alter system", "begin"]
            .iter()
            .any(|word| sql.starts_with(word))
        {
            std::thread::scope(|scope| {
                scope.spawn(|| execute(&mut session, sql));
                self.start_replica();
            });
        } else {
            execute(&mut session, &format!("begin; {sql}"));
            self.followers.catch_up(&self.primary);
            self.start_replica();
            self.compare();
            execute(&mut session, "commit");
        }
        self.compare();
    }

    fn compare(&self) {
        self.followers.catch_up(&self.primary);
        let expected = state(&mut connect(&self.followers.standby));
        for replica in &self.replicas {
            catch_up(replica, &self.primary);
            let found = state(&mut replica.connection());
            assert_eq!(
                found,
                expected,
                "{:?} (left) differs from the stock standby",
                replica.directory()
            );
        }
    }

    fn compare_fixed(&mut self) {
        self.followers.catch_up(&self.primary);
        let lsn = self.followers.standby.sql("select pg_last_wal_replay_lsn()");
        let expected = state(&mut connect(&self.followers.standby));
        self.primary
            .sql(&["update accounts set balance = balance + 1 where id % 500 = 0"]);
        let fixed = self.replica(&format!("--at-lsn={lsn}"));
        assert_eq!(
            state(&mut fixed.connection()),
            expected,
            "the replica at {lsn} (left) differs from the stock standby"
        );
    }
}
