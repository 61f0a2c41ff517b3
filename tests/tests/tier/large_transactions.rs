//! Pages are evicted while the transactions that wrote them are open, and results equal those of stock Postgres.

use std::thread;

use lakebed_pgtest::{Cluster, InitOptions, Installation, SmallDisk, is_full_run, run, wait_until};
use lakebed_tests::{Compute, Shape, Tier};
use lakebed_types::PAGE_SIZE;
use postgres::Client;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::differential::observe::{connect, execute};

/// The unlogged table fills the cache, which leaves 16 pages for all others.
const NO_ROOM: &[&str] = &[
    "--local-cache=1MiB",
    "--set=shared_buffers=1MB",
    "--set=autovacuum=off",
];
const SCHEMA: &str = "
    create table t (k int primary key, v int, filler char(300) default '');
    create unlogged table ballast with (fillfactor = 10) as select ''::char(900) from generate_series(1, 1000);
    create table churn with (fillfactor = 10) as select ''::char(900) from generate_series(1, 40);
    create table scanned with (fillfactor = 10) as select ''::char(900) from generate_series(1, 200);
    create function gate(k int) returns int immutable language plpgsql as
        'begin if k = 1500 then perform pg_advisory_lock_shared(1), pg_advisory_unlock_shared(1); end if; return k; end'";
pub const ROWS: &str = "select count(*), sum(hashtext(t::text)) from t";
const DISK_BYTES: u64 = 96 << 20;

/// Fields are dropped in order.
pub struct Pair {
    stock: Cluster,
    pub compute: Compute,
    _disk: SmallDisk,
    pub tier: Tier,
}

/// The same session on the compute and on stock Postgres.
pub struct Sessions([Client; 2]);

impl Sessions {
    #[track_caller]
    pub fn same(&mut self, sql: &str) -> Vec<String> {
        let [tier, stock] = self.0.each_mut().map(|session| execute(session, sql));
        assert_eq!(tier, stock, "{sql}: the tier (left) differs from stock Postgres");
        stock
    }
}

impl Pair {
    pub fn start(postgres: Installation, data_checksums: bool, disk_bytes: u64, options: &[&str]) -> Pair {
        Pair::start_with(postgres, data_checksums, disk_bytes, |tier| {
            tier.compute_with("main", "disk/compute", options)
        })
    }

    pub fn start_with(
        postgres: Installation,
        data_checksums: bool,
        disk_bytes: u64,
        compute: impl FnOnce(&Tier) -> Compute,
    ) -> Pair {
        // Segments are scaled down with the disk.
        let arguments = vec!["--wal-segsize=1".to_owned()];
        let mut stock = Cluster::init_with(
            &postgres,
            &InitOptions {
                data_checksums,
                arguments,
            },
        );
        let shape = Shape {
            postgres,
            safekeepers: 1,
            shards: 1,
            ..Shape::default()
        };
        let tier = Tier::start_from(&shape, Some(&stock.data_dir()));
        stock.start(&["fsync=off", "full_page_writes=off", "autovacuum=off"]);
        let disk = SmallDisk::mount(&tier.home().join("disk"), disk_bytes);
        let compute = compute(&tier);
        Pair {
            stock,
            compute,
            _disk: disk,
            tier,
        }
    }

    pub fn sessions(&self) -> Sessions {
        Sessions([self.compute.connection(), connect(&self.stock)])
    }

    fn counter(&self, name: &str) -> u64 {
        self.compute.status()["local_cache"][name]
            .as_u64()
            .expect("a count")
    }

    /// Drives `t` out of shared buffers, and waits until all but `pinned` of its pages have left the local file.
    fn evict(&self, pinned: usize) {
        let mut session = self.compute.connection();
        // Unlike a sequential scan, this is not confined to a ring of buffers.
        let by_tid = "set enable_seqscan = off; select count(*) from ballast \
                      where ctid = any (array(select format('(%s,1)', n)::tid from generate_series(0, 999) n))";
        execute(&mut session, by_tid);
        execute(&mut session, "checkpoint");
        let path = self
            .compute
            .data_dir()
            .join(&execute(&mut session, "select pg_relation_filepath('t')")[0]);
        let mut turn = 0;
        wait_until("the table to be evicted", || {
            let file = std::fs::read(&path).expect("the table's file");
            let local = file.chunks(PAGE_SIZE).filter(|page| **page != [0; PAGE_SIZE]);
            let is_evicted = local.count() == pinned;
            if !is_evicted {
                // Displaces the last pages. Writes alone would spare those that were read ahead, and reads the newest.
                turn += 1;
                match turn % 16 {
                    1..8 => execute(&mut session, "update churn set bpchar = ''; checkpoint"),
                    _ => execute(&mut session, "select count(*) from scanned"),
                };
            }
            is_evicted
        });
    }

    /// Runs `sql`, and evicts `t` while the statement is stopped in `gate`.
    fn evict_during(&self, sessions: &mut Sessions, sql: &str, pinned: usize) -> Vec<String> {
        thread::scope(|scope| {
            let mut gate = self.compute.connection();
            execute(&mut gate, "select pg_advisory_lock(1)");
            let statement = scope.spawn(|| sessions.same(sql));
            let waiting = "select count(*) from pg_locks where locktype = 'advisory' and not granted";
            wait_until("the statement to reach the gate", || {
                execute(&mut gate, waiting)[0] == "1"
            });
            self.evict(pinned);
            drop(gate);
            statement.join().expect("equal results")
        })
    }
}

pub fn insert(first: u32, last: u32) -> String {
    format!("insert into t select k, 0 from generate_series({first}, {last}) k")
}

fn cursors_keep_their_snapshots(pair: &Pair) {
    let mut both = pair.sessions();
    both.same(&format!(
        "begin; {}; declare before_insert cursor for {ROWS}",
        insert(1, 2000)
    ));
    both.same(&format!(
        "{}; declare before_delete cursor for {ROWS}",
        insert(2001, 3000)
    ));
    both.same("delete from t where k % 3 = 0");
    // The second time, the pages were only read since their last eviction.
    for (cursor, rows) in [("before_insert", "2000|"), ("before_delete", "3000|")] {
        pair.evict(0);
        assert!(both.same(&format!("fetch {cursor}"))[0].starts_with(rows));
    }
    both.same("commit");
}

fn an_update_skips_its_own_rows(pair: &Pair) {
    let mut both = pair.sessions();
    both.same(&format!(
        "begin; set enable_seqscan = off; set enable_bitmapscan = off; {}",
        insert(1, 2000)
    ));
    let update = "update t set k = gate(k) + 2000 where k between 1 and 5000";
    assert_eq!(pair.evict_during(&mut both, update, 0), ["(2000 rows)"]);
    both.same("commit");
}

fn an_upsert_keeps_its_speculative_row(pair: &Pair) {
    let mut both = pair.sessions();
    // Evaluated after the heap insertion and before its confirmation.
    both.same("create index gated on t (gate(k))");
    both.same(&format!(
        "begin; {}; declare before cursor for {ROWS}",
        insert(1, 1000)
    ));
    let upsert = format!("{} on conflict (k) do update set v = t.v + 1", insert(500, 2000));
    pair.evict_during(&mut both, &upsert, 1);
    both.same("fetch before; commit; drop index gated");
}

/// Writers share pages and key-share locks, but change different rows, so that none waits. They commit at different times.
fn random_writers_agree(pair: &Pair) {
    const WRITERS: usize = 3;
    let mut random = StdRng::seed_from_u64(1);
    pair.sessions().same(&insert(1, 2000));
    let mut writers = [(); WRITERS].map(|()| pair.sessions());
    for both in &mut writers {
        both.same("begin");
    }
    for round in 0..if is_full_run() { 30 } else { 4 } {
        for step in 0..6 * WRITERS {
            let (writer, modulus) = (step % WRITERS, random.random_range(4..12));
            let own = format!("k % {WRITERS} = {writer} and k / {WRITERS} % {modulus} = 0");
            let change = match random.random_range(0..6) {
                0 => format!("update t set v = v + 1 where {own}"),
                1 => format!("delete from t where {own} and k > 500"),
                2 => format!(
                    "{} where {own} on conflict (k) do update set v = t.v - 7",
                    insert(1, 2500)
                ),
                3 => format!("select count(*) from (select from t where {own} for no key update) locked"),
                4 => "select count(*) from (select from t where k <= 500 for key share) locked".to_owned(),
                _ => format!(
                    "do 'declare n int; begin for n in select k from t where {own} loop \
                     update t set v = v + n where k = n; end loop; end'"
                ),
            };
            let end = if random.random_ratio(1, 4) {
                "rollback to"
            } else {
                "release"
            };
            writers[writer].same(&format!(
                "declare c{step} cursor for {ROWS}; savepoint s; {change}; {end} s"
            ));
        }
        pair.evict(0);
        for step in 0..6 * WRITERS {
            writers[step % WRITERS].same(&format!("fetch c{step}; close c{step}"));
        }
        writers[round % WRITERS].same("commit; begin");
    }
    for both in &mut writers {
        both.same("commit");
    }
}

fn command_ids_survive(postgres: Installation, data_checksums: bool) {
    let pair = Pair::start(postgres, data_checksums, 3 * DISK_BYTES, NO_ROOM);
    pair.sessions().same(SCHEMA);
    for case in [
        cursors_keep_their_snapshots,
        an_update_skips_its_own_rows,
        an_upsert_keeps_its_speculative_row,
        random_writers_agree,
    ] {
        let before = pair.counter("pages_with_restored_command_ids");
        case(&pair);
        wait_until("restored pages to be counted", || {
            pair.counter("pages_with_restored_command_ids") > before + 30
        });
        pair.sessions().same(&format!(
            "{ROWS}; set enable_seqscan = off; {ROWS} where k > 0; truncate t"
        ));
    }
}

#[test]
#[ignore = "a second version: run ./test --full"]
fn command_ids_survive_eviction_on_15() {
    command_ids_survive(Installation::default_15(), false);
}

#[test]
fn command_ids_survive_eviction_on_18_with_checksums() {
    command_ids_survive(Installation::newest(), true);
}

/// One row in each page, so that the table is large and cheap.
pub const WIDE: &str =
    "create table t (k int primary key, v int, filler char(850) default '') with (fillfactor = 10)";
const DISK_PAGES: u32 = (DISK_BYTES / PAGE_SIZE as u64) as u32;

#[test]
fn a_restore_and_an_update_write_more_than_the_disk_without_options() {
    let times = if is_full_run() { 10 } else { 2 };
    let pair = Pair::start(Installation::newest(), true, DISK_BYTES, &[]);
    pair.stock
        .sql(&format!("{WIDE}; {}", insert(1, times * DISK_PAGES)));
    let dump = pair.stock.home().join("dump");
    run(pair.stock.client("pg_dump").args(["-Fc", "-Z1", "-f"]).arg(&dump));
    run(pair
        .compute
        .program("pg_restore")
        .args(["--single-transaction", "-d", "postgres"])
        .arg(&dump));
    let bytes: u64 = pair
        .compute
        .sql(&["select pg_relation_size('t')"])
        .parse()
        .unwrap();
    assert!(bytes >= u64::from(times) * DISK_BYTES, "{bytes}");
    let mut both = pair.sessions();
    both.same("update t set v = v + k");
    // The WAL of this transaction alone exceeds the disk.
    pair.compute.sql(&["checkpoint", &format!(
        "select count(pg_logical_emit_message(true, '', repeat('x', {PAGE_SIZE}))) from generate_series(1, {DISK_PAGES})"
    )]);
    both.same(ROWS);
    println!("{}", pair.compute.status()["local_cache"]);
}

#[test]
fn a_load_waits_for_a_stalled_pageserver_instead_of_filling_the_disk() {
    let pair = Pair::start(Installation::default_15(), false, DISK_BYTES, &[]);
    let mut both = pair.sessions();
    // The load needs no catalog page that this has not read, and no new fork.
    both.same(&format!(
        "{}; begin; {}",
        WIDE.replace(" primary key", ""),
        insert(1, 10)
    ));
    pair.tier.pause_role("pageserver-1");
    let load = thread::spawn(move || {
        both.same(&format!("{}; commit", insert(11, 2 * DISK_PAGES)));
        both.same(ROWS);
    });
    wait_until("the load to be slowed down", || {
        load.is_finished() || pair.counter("throttled_ms") >= 1500
    });
    assert!(!load.is_finished());
    pair.tier.resume_role("pageserver-1");
    load.join().expect("equal results");
}
