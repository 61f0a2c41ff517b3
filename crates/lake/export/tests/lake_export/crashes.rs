//! Every snapshot equals Postgres at its LSN, whatever is killed and whenever.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lakebed_pgtest::{Installation, Stop, is_full_run};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::world::World;

const TABLES: [&str; 3] = ["keyed", "bare", "parts"];

fn statement(random: &mut StdRng) -> String {
    let table = TABLES[random.random_range(0..TABLES.len())];
    let (id, other, n) = (
        random.random_range(0..20),
        random.random_range(0..20),
        random.random_range(0..3),
    );
    let large = format!("repeat('{}', 2100)", random.random_range(0..10));
    match random.random_range(0..100) {
        0..35 => format!(
            "insert into {table} (id, n, large) values ({id}, {n}, {large}), ({other}, {n}, null) on conflict do nothing;"
        ),
        35..60 => format!("update {table} set n = {n} where id % 7 = {id} % 7;"),
        60..70 => format!(
            "update {table} set id = {other} where id = {id} and not exists (select from {table} where id = {other});"
        ),
        70..77 => format!("update {table} set large = {large} where id = {id};"),
        77..88 => format!(
            "delete from {table} where id = {id} and ctid = (select min(ctid) from {table} where id = {id});"
        ),
        88..93 => format!("savepoint s; delete from {table}; rollback to s;"),
        93..95 => format!("alter table {table} drop if exists extra; alter table {table} add extra int;"),
        95..97 => format!(
            "alter table {table} drop if exists extra; alter table {table} add extra int default {n};"
        ),
        97..99 => format!("truncate {table};"),
        _ => "truncate parts0;".to_owned(),
    }
}

#[test]
fn snapshots_equal_postgres_despite_crashes() {
    Installation::newest().or_each(|installation| {
        let seed = u64::from(installation.major);
        let (mut world, mut random) = (World::new(installation), StdRng::seed_from_u64(seed));
        world.sql(
            "create table keyed (id int primary key, n int, large text); create table bare (like keyed);
             create table parts (like keyed including indexes) partition by hash (id);
             alter table keyed alter large set storage external; alter table bare alter large set storage external;
             alter table parts alter large set storage external;
             create table parts0 partition of parts for values with (modulus 2, remainder 0);
             create table parts1 partition of parts for values with (modulus 2, remainder 1)",
        );
        world.transact("", &TABLES);
        world.start(&TABLES);
        for step in 1..=if is_full_run() { 400 } else { 100 } {
            let statements: String = (0..random.random_range(1..6))
                .map(|_| statement(&mut random))
                .collect();
            world.transact(&statements, &TABLES);
            // The pause only varies the moment of a fault.
            std::thread::sleep(Duration::from_millis(random.random_range(0..30)));
            match random.random_range(0..100) {
                0..5 => {
                    world.kill();
                    world.spawn();
                }
                5..7 => {
                    world.stop(Stop::Crash);
                    world.boot("logical");
                }
                _ if step % 25 == 0 => drop(world.settle()),
                _ => {}
            }
        }
        for table in TABLES {
            world.expect(table);
            let notice = world.table(table).notice.unwrap_or_default();
            assert!(
                !notice.contains("slot") && !notice.contains("lacks a row"),
                "{notice}"
            );
        }
        world.uses_all_readers = installation.major >= 18;
        world.uses_spark = world.uses_all_readers && is_full_run();
        let snapshots: usize = world.verify().iter().map(Vec::len).sum();
        assert!(snapshots >= 10, "only {snapshots} snapshots");
    });
}

#[test]
fn copies_meet_the_stream_exactly_under_concurrent_writes() {
    let mut world = World::new(&Installation::newest());
    world.sql(
        "create table accounts as select id, 0 as balance from generate_series(0, 99) id;
         alter table accounts add primary key (id); create table journal (amount int)",
    );
    // Each transaction leaves the sums of both tables at zero.
    let transfer = "begin; insert into journal values (1);
        update accounts set balance = balance + 1 where id = (select (random() * 49)::int);
        select pg_sleep(0.02 * random());
        update accounts set balance = balance - 1 where id = (select 50 + (random() * 49)::int);
        insert into journal values (-1); commit";
    let is_done = Arc::new(AtomicBool::new(false));
    let writers = [(); 3].map(|()| {
        let (client, is_done) = (world.connect(), is_done.clone());
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            while !is_done.load(Ordering::Relaxed) {
                runtime.block_on(client.batch_execute(transfer)).unwrap();
            }
        })
    });
    world.start(&["accounts", "journal"]);
    world.settle();
    for column in ["a", "b"] {
        world.sql(&format!("alter table accounts add {column} int default 0"));
        world.settle();
    }
    is_done.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.join().unwrap();
    }
    world.expect("accounts");
    world.expect("journal");
    assert_eq!(world.table("journal").notice, None);
    for (history, column) in world.verify().iter().zip([1, 0]) {
        assert!(history.len() >= 3);
        for snapshot in history {
            let amounts = snapshot
                .rows
                .iter()
                .map(|row| row[column].as_str().unwrap().parse::<i64>().unwrap());
            assert_eq!(amounts.sum::<i64>(), 0);
        }
    }
}
