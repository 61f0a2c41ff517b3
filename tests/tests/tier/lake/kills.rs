//! Exactly once: a random workload while the worker and the compute are killed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lakebed_pgtest::{is_full_run, wait_until};
use lakebed_tests::http_get;
use postgres::{Client, NoTls};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{Lake, MAIN};

const TABLES: [&str; 2] = ["items", "events"];

/// A transaction. `events` gets a row for each, so a change that is applied twice or never shows.
fn transaction(random: &mut StdRng, number: u64) -> String {
    let mut statements = vec![
        "begin".to_owned(),
        format!("insert into events values ({number}, {})", random.random::<i32>()),
    ];
    for _ in 0..random.random_range(1..5) {
        let id = random.random_range(0..400);
        statements.push(match random.random_range(0..200) {
            0 => "truncate items".to_owned(),
            1..6 => format!(
                "insert into items select {id}, 0, string_agg(md5(n::text || {number}), '') from generate_series(1, 120) n \
                 on conflict (id) do update set note = excluded.note"
            ),
            6..80 => format!(
                "insert into items select n, {number}, 'é' || n from generate_series({id}, {id} + 5) n on conflict do nothing"
            ),
            80..150 => format!("update items set n = n + 1 where id between {id} and {id} + 20"),
            150..165 => format!(
                "update items set id = {id} + 1 where id = {id} and not exists (select from items where id = {id} + 1)"
            ),
            165..175 => format!("savepoint s; delete from items where id > {id}; rollback to s"),
            _ => format!("delete from items where id between {id} and {id} + 3"),
        });
    }
    statements.push(
        if random.random_bool(0.1) {
            "rollback"
        } else {
            "commit"
        }
        .to_owned(),
    );
    statements.join(";")
}

fn work(url: &str, seed: u64, done: &AtomicU64, stop: &AtomicBool) {
    let (mut random, mut number) = (StdRng::seed_from_u64(seed), 0);
    while !stop.load(Ordering::Relaxed) {
        let mut client = Client::connect(url, NoTls).ok();
        while let Some(open) = client.as_mut().filter(|_| !stop.load(Ordering::Relaxed)) {
            number += 1;
            match open.batch_execute(&transaction(&mut random, number)) {
                Ok(()) => drop(done.fetch_add(1, Ordering::Relaxed)),
                Err(error) => {
                    // An export must never fail a write.
                    let refusal = error
                        .as_db_error()
                        .filter(|refusal| refusal.severity() == "ERROR");
                    assert!(refusal.is_none(), "{refusal:?}");
                    client = None;
                }
            }
            // Leaves processor time to the export.
            std::thread::sleep(Duration::from_millis(10));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Ends the workload also when the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn kill_postgres(lake: &Lake) {
    let before = lake.show(MAIN);
    let status: Value =
        serde_json::from_str(&http_get(before["admin"].as_str().unwrap(), "/v1/status")).unwrap();
    let pid = Pid::from_raw(status["postgres"]["pid"].as_i64().unwrap() as i32).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    lake.wait_for_endpoint(MAIN, "a restart", |row| {
        row["state"] == "running" && row["starts"].as_u64() > before["starts"].as_u64()
    });
}

#[test]
fn readers_equal_postgres_at_the_stamped_lsn_after_random_kills() {
    let seed = std::env::var("LAKEBED_LAKE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut random, mut lake) = (StdRng::seed_from_u64(seed), Lake::start(None));
    lake.sql(
        MAIN,
        "create table items (id int primary key, n bigint, note text);
         alter table items alter note set storage external;
         create table events (id bigint primary key, n int);
         insert into items select n, n, 'first' from generate_series(1, 300) n",
    );
    lake.export("shop", "items,events", &[]);
    let (url, done, stop) = (lake.url_at("g1", MAIN), AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let workload = scope.spawn(|| work(&url, seed, &done, &stop));
        let _stop = Stop(&stop);
        let mut is_workers_turn = random.random();
        for round in 0..if is_full_run() { 30 } else { 4 } {
            // Each kill hits an export that is committing.
            let lsn = lake.job("shop")["tables"][1]["lsn"].take();
            lake.wait_for_job("shop", "progress", |job| {
                job["state"] == "following" && job["tables"][1]["lsn"] != lsn
            });
            let goal = done.load(Ordering::Relaxed) + random.random_range(1..40);
            wait_until("transactions", || {
                done.load(Ordering::Relaxed) >= goal || workload.is_finished()
            });
            if is_workers_turn {
                lake.cluster().take("l1").kill();
                if round % 6 / 2 == 1 {
                    lake.assert_exported(&TABLES);
                }
                lake.cluster().up("l1");
            } else {
                kill_postgres(&lake);
            }
            is_workers_turn = !is_workers_turn;
        }
    });
    let job = lake.catch_up("shop");
    let rows = lake.assert_exported(&TABLES);
    assert_eq!(
        job["tables"][1]["rows"].to_string(),
        lake.sql(MAIN, "select count(*) from events"),
        "{job:#}"
    );
    assert!(rows > 100, "seed {seed}: only {rows} rows");
    // Copying the tables again would hide a lost or repeated change.
    assert!(
        job["tables"]
            .as_array()
            .unwrap()
            .iter()
            .all(|table| table["notice"].is_null()),
        "{job:#}"
    );
}
