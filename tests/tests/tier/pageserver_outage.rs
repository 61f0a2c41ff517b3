//! A compute while a pageserver is dead or frozen: queries wait, can be cancelled, and follow a shard that moves.

use std::io::{self, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use lakebed_pgtest::{Installation, wait_long, wait_until};
use lakebed_tests::{Compute, Shape, Tier};
use postgres::error::SqlState;
use postgres::{Client, NoTls, SimpleQueryMessage};

const PAGESERVER: &str = "pageserver-1";
const SUM: &str = "200010000";
/// Below the 10 s after which keep-alive gives up a frozen peer, so only a switch to the new owner is in time.
const SWITCH: Duration = Duration::from_secs(5);

type Outcome = Result<String, postgres::Error>;

fn one_shard(postgres: &Installation) -> Shape {
    Shape {
        safekeepers: 1,
        shards: 1,
        postgres: postgres.clone(),
        ..Shape::default()
    }
}

/// Creates tables `t0` to `t4`, and returns a compute that has read none of their rows.
fn cold_compute(tier: &Tier) -> Compute {
    let first = tier.compute("main", "first");
    for number in 0..5 {
        first.sql(&[
            &format!("create table t{number} (n int primary key, m int) with (autovacuum_enabled = off)"),
            &format!("insert into t{number} select n, n from generate_series(1, 20000) n"),
        ]);
    }
    // File sizes are fetched for 1024 neighbouring relations at a time, and this table has no neighbours.
    first.sql(&[
        "select count(lo_unlink(lo_create(0))) from generate_series(1, 2100)",
        "create table distant as select 7 n",
    ]);
    first.stop();
    tier.compute_with("main", "cold", &["--set=autovacuum=off"])
}

/// The last value that the statements return.
fn query(session: &mut Client, sql: &str) -> Outcome {
    let value = |message: &SimpleQueryMessage| match message {
        SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
        _ => None,
    };
    Ok(session
        .simple_query(sql)?
        .iter()
        .rev()
        .find_map(value)
        .unwrap_or_default())
}

fn spawn(mut session: Client, sql: &str) -> JoinHandle<(Client, Outcome)> {
    let sql = sql.to_owned();
    thread::spawn(move || {
        let outcome = query(&mut session, &sql);
        (session, outcome)
    })
}

/// A session that has the catalog entries for the tests' statements, and its process ID.
fn warm_session(compute: &Compute) -> (Client, String) {
    let mut session = compute.connection();
    for number in 0..5 {
        query(&mut session, &format!("explain select sum(m) from t{number}")).unwrap();
    }
    let pid = query(&mut session, "select pg_backend_pid()").unwrap();
    (session, pid)
}

/// Waits until a backend waits for I/O, its own or that of another process.
fn wait_for_stall(monitor: &mut Client, pid: &str) {
    let stalled = format!(
        "select count(*) from pg_stat_activity where pid = {pid} and state = 'active' \
         and wait_event_type in ('IO', 'IPC') and now() - query_start > interval '0.5 s'"
    );
    wait_until("a stalled query", || query(monitor, &stalled).unwrap() == "1");
}

/// A session that needs no more pages for [`wait_for_stall`] and for terminating backends.
fn monitor(compute: &Compute) -> Client {
    let (mut session, pid) = warm_session(compute);
    let warm = format!(
        "select count(*), pg_terminate_backend(null) from pg_stat_activity where pid = {pid} and state = 'active' \
         and wait_event_type in ('IO', 'IPC') and now() - query_start > interval '0.5 s'"
    );
    query(&mut session, &warm).unwrap();
    session
}

#[track_caller]
fn fails(running: JoinHandle<(Client, Outcome)>, code: &SqlState, message: &str) -> Client {
    wait_long(message, Duration::from_secs(20), || running.is_finished());
    let (session, outcome) = running.join().unwrap();
    let error = outcome.unwrap_err();
    let error = error.as_db_error().unwrap_or_else(|| panic!("{error:?}"));
    assert_eq!((error.code(), error.message()), (code, message));
    session
}

#[track_caller]
fn times_out(session: Client, sql: &str) -> Client {
    println!("{sql}");
    let running = spawn(session, &format!("set local statement_timeout = 100; {sql}"));
    fails(
        running,
        &SqlState::QUERY_CANCELED,
        "canceling statement due to statement timeout",
    )
}

#[test]
fn interrupts_end_the_wait_for_a_pageserver() {
    Installation::each(|postgres| {
        let mut tier = Tier::start(&one_shard(postgres));
        let compute = cold_compute(&tier);
        let mut monitor = monitor(&compute);
        let [
            (mut session, pid),
            (patient, patient_pid),
            (mut victim, victim_pid),
        ] = [(); 3].map(|()| warm_session(&compute));
        let swallowed =
            "do $$ begin perform m from t1 where n = 15000; exception when others then null; end $$";
        for warm in [
            "insert into t2 values (0, 0); delete from t2 where n = 0",
            "select n from t2 where n = 0; select 'distant'::regclass",
            "explain select m from t1 where n = 1",
            "do $$ begin perform m from t1 where n = 1; exception when others then null; end $$",
            "select pg_database_size(1::oid)",
        ] {
            query(&mut session, warm).unwrap();
        }
        // Leaves only the heap page to fetch for a duplicate of this key.
        query(&mut session, "select m from t2 where n = 300").unwrap();
        query(&mut victim, "explain select m from t1 where n = 1").unwrap();

        let from_block = |block: u32| format!("select sum(m) from t3 where ctid > '({block},0)'");
        let (mut spare, _) = warm_session(&compute);
        for session in [&mut session, &mut spare] {
            query(session, &from_block(88)).unwrap();
        }

        // The responses to a frozen pageserver's requests arrive after their cancellation.
        tier.pause_role(PAGESERVER);
        let patient = spawn(patient, "select sum(m) from t0");
        wait_for_stall(&mut monitor, &patient_pid);
        for sql in [
            // Behind another session's read, and then on its own.
            "select sum(m) from t0",
            "select sum(m) from t1",
            "select m from t1 where n = 10000",
            swallowed,
            // The uniqueness check reads the heap while it holds a lock on an index page.
            "insert into t2 values (200, 0)",
            "select * from distant",
            "select pg_database_size(5::oid)",
        ] {
            session = times_out(session, sql);
        }
        let cancel = session.cancel_token();
        let running = spawn(session, "select sum(m) from t3");
        wait_for_stall(&mut monitor, &pid);
        cancel.cancel_query(NoTls).unwrap();
        session = fails(
            running,
            &SqlState::QUERY_CANCELED,
            "canceling statement due to user request",
        );
        let running = spawn(victim, "select m from t1 where n = 5000");
        wait_for_stall(&mut monitor, &victim_pid);
        let terminate = format!("select pg_terminate_backend({victim_pid}, 20000)");
        assert_eq!(query(&mut monitor, &terminate).unwrap(), "t");
        assert!(running.join().unwrap().1.is_err());
        assert!(
            compute
                .postgres_log()
                .contains("terminating connection due to administrator command")
        );
        // Postgres 18 queues 64 reads for its workers, and performs further ones itself.
        if postgres.major >= 18 {
            for block in 5..85 {
                session = times_out(session, &from_block(block));
                std::mem::swap(&mut session, &mut spare);
            }
        }
        assert!(!patient.is_finished());
        tier.resume_role(PAGESERVER);
        assert_eq!(patient.join().unwrap().1.unwrap(), SUM);

        tier.kill_role(PAGESERVER);
        session = times_out(session, "select sum(m) from t4");
        tier.start_role(PAGESERVER);
        for number in 0..5 {
            let sum = format!("select sum(m) from t{number}");
            assert_eq!(query(&mut session, &sum).unwrap(), SUM);
        }
        assert_eq!(query(&mut session, "select n from distant").unwrap(), "7");
        let duplicate = query(&mut session, "insert into t2 values (200, 0)").unwrap_err();
        assert_eq!(duplicate.code(), Some(&SqlState::UNIQUE_VIOLATION));
        compute.stop();
    });
}

#[test]
fn a_compute_stops_while_a_query_waits_for_a_dead_pageserver() {
    let mut tier = Tier::start(&one_shard(&Installation::default_15()));
    let compute = cold_compute(&tier);
    let (mut monitor, (session, pid)) = (monitor(&compute), warm_session(&compute));
    query(&mut monitor, "create table kept as select 7 n").unwrap();
    tier.kill_role(PAGESERVER);
    let running = spawn(session, "select sum(m) from t0");
    wait_for_stall(&mut monitor, &pid);
    wait_until("the cause in the log of Postgres", || {
        let names_cause =
            |line: &str| line.contains("for shard 0 on pageserver 127.0.0.1:") && line.contains("refused");
        compute.postgres_log().lines().any(names_cause)
    });
    compute.stop();
    assert!(running.join().unwrap().1.is_err());
    tier.start_role(PAGESERVER);
    assert_eq!(tier.compute("main", "next").sql(&["select n from kept"]), "7");
}

#[test]
fn requests_follow_a_shard_off_a_frozen_and_off_a_dead_pageserver() {
    let mut tier = Tier::start(&Shape {
        safekeepers: 1,
        ..Shape::default()
    });
    let move_all = |tier: &Tier, node: &str| {
        for shard in ["0", "1"] {
            tier.client(&["tenant", "move-shard", "test", shard, node]);
        }
    };
    move_all(&tier, "101");
    cold_compute(&tier).stop();
    tier.client(&["branch", "create", "other"]);
    for (frozen, old, new) in [(true, "pageserver-1", "102"), (false, "pageserver-2", "101")] {
        let compute = tier.compute("main", "compute");
        let mut monitor = monitor(&compute);
        let [(reader, pid), (opener, _), (writer, _)] = [(); 3].map(|()| warm_session(&compute));
        match frozen {
            true => tier.pause_role(old),
            false => tier.kill_role(old),
        }
        let running = [
            (spawn(reader, "select sum(m) from t0"), SUM),
            (spawn(opener, "select n from distant"), "7"),
            (
                spawn(writer, &format!("alter system set work_mem = '{new}MB'")),
                "",
            ),
        ];
        let (other, moved) = thread::scope(|scope| {
            let mover = scope.spawn(|| {
                wait_for_stall(&mut monitor, &pid);
                assert!(running.iter().all(|(query, _)| !query.is_finished()));
                move_all(&tier, new);
                Instant::now()
            });
            // Its start waits for a history lease.
            (tier.compute("other", "other"), mover.join().unwrap())
        });
        for (query, expected) in running {
            assert_eq!(query.join().unwrap().1.unwrap(), expected);
        }
        assert!(
            moved.elapsed() < SWITCH,
            "{:?} after the move off {old}",
            moved.elapsed()
        );
        assert_eq!(other.sql(&["select sum(m) from t1"]), SUM);
        other.stop();
        compute.stop();
        match frozen {
            true => tier.resume_role(old),
            false => tier.start_role(old),
        }
        let next = tier.compute("main", "compute");
        assert_eq!(next.sql(&["show work_mem"]), format!("{new}MB"));
        next.stop();
    }
}

/// Forwards connections to `target`, and cuts the first two on which it sends more than 8 KiB. Returns the proxy's address
/// and the number of connections that reached that size.
fn cutting_proxy(target: String) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let large = Arc::new(AtomicUsize::new(0));
    let counted = large.clone();
    let forward = move |client: TcpStream| -> io::Result<()> {
        let server = TcpStream::connect(&target)?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Both)));
        let counted = counted.clone();
        thread::spawn(move || {
            const LIMIT: u64 = 8 << 10;
            let sent = io::copy(&mut (&server).take(LIMIT), &mut &client)?;
            if sent == LIMIT && counted.fetch_add(1, Ordering::SeqCst) >= 2 {
                io::copy(&mut &server, &mut &client)?;
            }
            client.shutdown(Shutdown::Both)
        });
        Ok(())
    };
    thread::spawn(move || {
        listener
            .incoming()
            .for_each(|client| drop(client.and_then(&forward)))
    });
    (address, large)
}

#[test]
fn a_base_backup_that_breaks_off_is_fetched_again() {
    let mut tier = Tier::start(&one_shard(&Installation::default_15()));
    let registered = |tier: &Tier| tier.status("controller")["state"]["nodes"]["101"]["address"].clone();
    let (proxy, large) = cutting_proxy(registered(&tier).as_str().unwrap().to_owned());
    let file = tier.home().join(format!("{PAGESERVER}.toml"));
    let config = std::fs::read_to_string(&file).unwrap();
    let config = config.replace("[node]\n", &format!("[node]\nadvertise = '{proxy}'\n"));
    std::fs::write(file, config).unwrap();
    tier.kill_role(PAGESERVER);
    tier.start_role(PAGESERVER);
    wait_until("the new address", || registered(&tier) == proxy);
    let compute = tier.compute("main", "compute");
    assert!(large.load(Ordering::SeqCst) > 2);
    assert!(compute.sidecar.log().contains("the base backup was interrupted"));
    assert_eq!(compute.sql(&["select count(*) from pg_database"]), "3");
}
