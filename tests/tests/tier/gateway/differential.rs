//! Random client programs on stock Postgres and through the gateway, pooled and parked, with suspensions, migrations, changes of
//! roles and disconnects in between. `LAKEBED_DIFFERENTIAL_SEED` chooses the programs.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use lakebed_pgtest::{Cluster, InitOptions, Installation, free_port, is_full_run, wait_until};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::pool_events::wait_for_queue;
use super::pooling::{DIRECT, POOLED, ROLE, hosted, log_in, port};
use super::rig::{Raw, assert_has};
use crate::endpoints::Hosted;

const SCHEMA: &str = "
    create role reader;
    create table notes as select i % 4 as tenant, i from generate_series(1, 20) i;
    grant select on notes to reader;
    alter table notes enable row level security;
    create policy own on notes using (tenant::text = current_setting('app.tenant', true));
    create procedure enter(name text, value text) language sql as $$ select set_config('app.' || name, value, false) $$;
    create view prepared as select name from pg_prepared_statements where from_sql;
    grant select on prepared to public;
    create table prices (price numeric(9, 0));
    create function rounded() returns numeric language plpgsql as $$ declare v public.prices.price%type = 1.2345; begin return v; end $$;
    create role web;
    create user java noinherit password 'secret' in role web;
    create schema api authorization web create table orders (id int);
    create table users (id int, old int);
    alter table users owner to java;
    do $$ begin for i in 0..3 loop execute format('
        create schema s%1$s authorization java;
        create type s%1$s.state as enum (''open'');
        create table s%1$s.orders (id serial, state s%1$s.state);
        insert into s%1$s.orders (state) select ''open'' from generate_series(0, %1$s);
        alter table s%1$s.orders owner to java', i);
    end loop; end $$";

/// A transaction's first command, and a statement that a driver caches within it.
const CACHED: &[(&str, &str)] = &[
    (
        "set local search_path = s#",
        "select count(*) from orders where state = 'open'",
    ),
    (
        "set local role web",
        "select count(*), current_user from api.orders",
    ),
    (
        "create temp table stage on commit drop as select # as id",
        "table stage",
    ),
    ("set local timezone = 9", "select timestamptz '2020-01-01'"),
    ("select", "select count(old) from users"),
    ("select", "table users"),
    ("select 1 / #", "rollback"),
    ("set local work_mem = '1#MB'", "show work_mem"),
    (
        "set local work_mem = '1#MB'",
        "set transaction isolation level repeatable read",
    ),
    ("select", ""),
];

/// Statements whose effects another backend can be given. `#` stands for a random digit.
const MOVABLE: &[&str] = &[
    "call enter('tenant', '#')",
    "call enter('user#', 'it''s #, é')",
    "set app.tenant = #",
    "reset app.tenant",
    "begin; set local app.user# = local; commit",
    "begin; set app.tenant = #; rollback",
    "set app.tenant = #; select 1 / 0",
    "select set_config('App.é.a_name_that_is_reported_in_pieces', '#', true)",
    "show app.é.a_name_that_is_reported_in_pieces",
    "set extra_float_digits = #",
    "set work_mem = '1#MB'",
    "set statement_timeout = '1#min'",
    "set search_path = s#, public",
    "set application_name = a#",
    "SET application_name='b#';",
    "reset application_name",
    "set role reader",
    "reset role",
    "set session authorization reader",
    "reset session authorization",
    "deallocate c#",
    "deallocate all",
    "execute s#",
    "select count(*) from pg_prepared_statements where name = 's#'",
    "reset all",
    "discard all",
];
/// Statements that may tie a session to its backend, and those that use or end such state.
const TYING: &[&str] = &[
    "begin",
    "commit",
    "rollback",
    "select pg_advisory_lock_shared(#)",
    "select pg_advisory_unlock_all()",
    "do $$ begin create temp table t as select #; end $$",
    "table t",
    "discard temp",
    "listen c#",
    "unlisten *",
    "prepare p as select #",
    "execute p",
    "declare c cursor with hold for select generate_series(#, 99)",
    "fetch c",
    "close all",
    "set timezone = #",
    "set intervalstyle = iso_8601",
    "select setseed(0.#)",
    "select from pg_create_physical_replication_slot(md5(clock_timestamp()::text), false, true)",
    "select pg_drop_replication_slot(slot_name) from pg_replication_slots where active_pid = pg_backend_pid()",
];
const OBSERVE: &str = "select current_user, session_user, (select sum(i) from notes), to_regclass('t'),
    array(select value
        from unnest('{app.tenant,app.user0,app.user1,app.user2,app.user3,work_mem,statement_timeout,search_path,
            application_name,timezone,intervalstyle,extra_float_digits,app.é.a_name_that_is_reported_in_pieces}'::text[]) name, current_setting(name, true) value),
    array(select objid from pg_locks where locktype = 'advisory' and pid = pg_backend_pid() order by 1),
    array(select pg_listening_channels() order by 1), array(select name from pg_cursors),
    (select count(*) from pg_replication_slots where active_pid = pg_backend_pid()), array(table prepared)";

/// One program's two sessions.
struct Program {
    endpoint: &'static str,
    may_tie: bool,
    /// Of stock Postgres and of the gateway, as are the sessions.
    ports: [u16; 2],
    sessions: [Raw; 2],
    statements: usize,
    /// Into [`CACHED`]. Programs give one name to the same statement or to different ones.
    offset: usize,
    is_seeded: bool,
    history: Vec<String>,
}

impl Program {
    fn start(ports: [u16; 2], endpoint: &'static str, may_tie: bool, offset: usize) -> Program {
        let sessions = [
            log_in(ports[0], "postgres"),
            log_in(ports[1], &format!("postgres@{endpoint}")),
        ];
        Program {
            endpoint,
            may_tie,
            ports,
            sessions,
            statements: 0,
            offset,
            is_seeded: false,
            history: Vec::new(),
        }
    }

    fn restart(&mut self) {
        *self = Program::start(self.ports, self.endpoint, self.may_tie, self.offset + 3);
    }

    /// Returns whether the request succeeded.
    fn compare(&mut self, what: &str, request: impl Fn(&mut Raw) -> String) -> bool {
        let [expected, got] = self
            .sessions
            .each_mut()
            .map(|session| (request(session), session.status));
        self.history.push(what.to_owned());
        assert_eq!(got, expected, "{} after {:#?}", self.endpoint, self.history);
        !got.0.contains('[')
    }

    /// Returns false in an aborted transaction.
    fn observe(&mut self) -> bool {
        let mut sql = OBSERVE.to_owned();
        sql.extend(self.is_seeded.then_some(", random()"));
        let is_usable = self.compare("observe", |session| session.query(&sql));
        assert!(is_usable || self.sessions[0].status == b'E');
        is_usable
    }

    /// A transaction of a driver with a statement cache, as one pipeline. The name may be unknown or taken.
    fn use_cache(&mut self, random: &mut StdRng) {
        let slot = random.random_range(0..4);
        let (first, sql) = CACHED[(self.offset + slot) % CACHED.len()];
        let first = format!("begin; set local session authorization default; {first}")
            .replace('#', &random.random_range(0..4).to_string());
        let kinds = *["PBE", "CPBE", "BE", "BE", "BE", "BEBE", "BECB", "PSBE"]
            .choose(random)
            .unwrap();
        self.compare(&format!("{first}; {kinds} c{slot}: {sql}"), |session| {
            session.begin(&first);
            for kind in kinds.bytes().chain(*b"S") {
                let body = match kind {
                    b'P' => format!("c{slot}\0{sql}\0\0\0"),
                    b'B' => format!("\0c{slot}\0\0\0\0\0\0\0"),
                    b'C' => format!("Sc{slot}\0"),
                    b'E' => "\0".repeat(5),
                    _ => String::new(),
                };
                session.send(kind, body.as_bytes());
            }
            session.begin("commit");
            (0..3 + kinds.matches('S').count())
                .map(|_| session.responses())
                .collect()
        });
    }

    fn step(&mut self, random: &mut StdRng) {
        if self.sessions[0].status == b'I' && random.random() {
            return self.use_cache(random);
        }
        let is_usable = self.observe();
        match random.random_range(0..10) {
            0 if is_usable => {
                let name = format!("s{}", self.statements);
                let sql = format!(
                    "select {}, current_user, sum(i) from notes",
                    random.random::<u16>()
                );
                self.sessions
                    .iter_mut()
                    .for_each(|session| session.prepare(&name, &sql));
                self.history.push(format!("parse {name}: {sql}"));
                self.statements += 1;
            }
            1 | 2 if self.statements > 0 => {
                let name = format!("s{}", random.random_range(0..self.statements));
                self.compare(&name, |session| session.execute(&name));
            }
            choice => {
                let statements = if self.may_tie && choice > 5 {
                    TYING
                } else {
                    MOVABLE
                };
                let sql = statements
                    .choose(random)
                    .unwrap()
                    .replace('#', &random.random_range(0..4).to_string());
                let is_extended = !sql.contains(';') && random.random();
                let succeeded = self.compare(&sql, |session| match is_extended {
                    true => {
                        session.send(b'P', format!("\0{sql}\0\0\0").as_bytes());
                        session.execute("")
                    }
                    false => session.query(&sql),
                });
                self.is_seeded |= succeeded && sql.contains("setseed");
                if succeeded && matches!(&sql[..], "discard all" | "deallocate all") {
                    self.statements = 0;
                }
            }
        }
    }
}

fn seed() -> u64 {
    std::env::var("LAKEBED_DIFFERENTIAL_SEED").map_or(1, |seed| seed.parse().unwrap())
}

/// Stock Postgres and a tier with the same schema, and their ports.
fn servers(installation: &Installation) -> (Cluster, Hosted, [u16; 2]) {
    let (mut stock, cluster) = (
        Cluster::init_with(installation, &InitOptions::default()),
        hosted(installation),
    );
    let ports = [free_port(), port(&cluster)];
    let zone = format!("timezone={}", cluster.sql(DIRECT, "show timezone"));
    stock.start_on(ports[0], &["fsync=off", &zone]);
    stock.sql(&format!("{ROLE}; {SCHEMA}"));
    cluster.sql(DIRECT, SCHEMA);
    cluster.update(DIRECT, &["--pool-size=2", "--idle-policy=park"]);
    (stock, cluster, ports)
}

/// Clients of one backend share equal statements, and cannot reach each other's.
fn check_sharing(port: u16) {
    let [mut busy, mut alice, mut bob] = [(); 3].map(|()| log_in(port, &format!("postgres@{POOLED}")));
    busy.query("begin");
    // More than a backend keeps between transactions.
    (0..1100).for_each(|n| alice.send(b'P', format!("s{n}\0select {n}\0\0\0").as_bytes()));
    alice.execute("s0");
    bob.prepare("s0", "select 0");
    for (sql, expected) in [
        ("execute s999", "[26000"),
        ("do $$ begin execute 'exec' || 'ute s999'; end $$", "[26000"),
        ("select name from pg_prepared_statements", "T (s0) C"),
    ] {
        assert_eq!(alice.execute("s999"), "2 (999) C Z");
        assert_has(&bob.query(sql), expected);
    }
    // An unused backend can end between two of these steps.
    wait_until("a plan to serve both clients", || {
        bob.query("deallocate s0");
        bob.prepare("s0", "select 0");
        for client in [&mut alice, &mut bob] {
            assert_eq!(client.execute("s0"), "2 (0) C Z");
        }
        bob.query("select generic_plans from pg_prepared_statements") == "T (2) C Z"
    });
}

#[test]
fn a_full_pool_follows_migrations_roles_and_disconnects() {
    let (stock, cluster, ports) = servers(&Installation::default_15());
    let mut random = StdRng::seed_from_u64(seed());
    let mut admins = ports.map(|port| log_in(port, "postgres"));
    let mut administer = |sql: &str| {
        admins
            .iter_mut()
            .for_each(|admin| assert_eq!(admin.query(sql), "C Z", "{sql}"))
    };
    (0..4).for_each(|n| administer(&format!("create sequence q{n}")));
    // This leaves one backend for all programs.
    let mut busy = log_in(ports[1], &format!("postgres@{POOLED}"));
    busy.query("begin");
    let mut programs = [0, 1, 2].map(|offset| Program::start(ports, POOLED, false, offset));
    for _ in 0..if is_full_run() { 1000 } else { 150 } {
        let (program, digit) = (
            &mut programs[random.random_range(0..3)],
            random.random_range(0..4).to_string(),
        );
        let mut one_of = |all: &[&str]| all.choose(&mut random).unwrap().replace('#', &digit);
        let role_change = one_of(&[
            "password 'secret'",
            "set work_mem = '2#MB'",
            "set timezone = #",
            "set statement_timeout = '1#h'",
            "reset all",
        ]);
        let sequence_use = one_of(&[
            "nextval('public.q#')",
            "nextval('public.q#'), nextval('public.q0')",
            "currval('public.q#')",
            "lastval()",
        ]);
        match random.random_range(0..16) {
            0 => administer(&format!("alter role app {role_change}")),
            1 => {
                // What an older session has compiled stays outdated on stock too.
                for scale in [&digit[..], "4"] {
                    administer(&format!(
                        "alter table prices alter price type numeric(9, {scale})"
                    ));
                    program.restart();
                    program.compare("rounded", |session| session.query("select rounded()"));
                }
            }
            2 => {
                // One client leaves in the queue, and the program within its transaction.
                let mut leaving = log_in(ports[1], &format!("postgres@{POOLED}"));
                program.compare("begin", |session| session.query("begin"));
                leaving.begin("insert into prices values (1)");
                wait_for_queue(&cluster, 1);
                drop(leaving);
                wait_for_queue(&cluster, 0);
                program.compare("insert", |session| {
                    session.query("insert into public.prices values (2)")
                });
                program.restart();
            }
            3..8 => {
                _ = program.compare(&sequence_use, |session| {
                    session.query(&format!("select {sequence_use}"))
                })
            }
            _ => program.step(&mut random),
        }
    }
    let count = "select count(*) from prices";
    assert_eq!(cluster.sql(DIRECT, count), stock.sql(count));
}

#[test]
#[ignore = "installs the JDBC driver: run ./test --full"]
fn jdbc_gets_the_results_of_stock_postgres() {
    let (_stock, cluster, [stock, gateway]) = servers(&Installation::default_15());
    let mut java = Command::new("java")
        .args(["-cp", "/usr/share/java/postgresql.jar"])
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/drivers/Differential.java"))
        .args([
            seed().to_string(),
            format!("jdbc:postgresql://127.0.0.1:{stock}/postgres"),
        ])
        .args(
            [DIRECT, POOLED, POOLED, POOLED, POOLED]
                .map(|endpoint| format!("jdbc:postgresql://127.0.0.1:{gateway}/postgres@{endpoint}")),
        )
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(java.stdout.take().unwrap()).lines();
    for round in 0..4 {
        if round > 0 {
            cluster.run(&["endpoint", "restart", DIRECT, "--handover"]);
        }
        writeln!(java.stdin.as_ref().unwrap()).unwrap();
        assert_eq!(lines.next().expect("the program has failed").unwrap(), "ok");
    }
    assert!(java.wait().unwrap().success());
}

#[test]
fn sessions_get_the_results_of_stock_postgres() {
    let seed = seed();
    for installation in Installation::newest().or_all_majors() {
        eprintln!("seed {seed}, Postgres {}", installation.major);
        let mut random = StdRng::seed_from_u64(seed * 100 + u64::from(installation.major));
        let (stock, cluster, ports) = servers(&installation);
        check_sharing(ports[1]);
        // Only one pooled program may keep a backend, since all take turns on this thread.
        let mut programs = [
            (POOLED, true, 3),
            (POOLED, false, 0),
            (POOLED, false, 0),
            (DIRECT, true, 6),
            (DIRECT, false, 0),
            (DIRECT, false, 4),
        ]
        .map(|(endpoint, may_tie, offset)| Program::start(ports, endpoint, may_tie, offset));
        let suspend = || cluster.try_run(&["endpoint", "suspend", DIRECT]).is_ok();
        for round in 0..if is_full_run() { 12 } else { 4 } {
            for step in 0..random.random_range(100..400) {
                if step == 80 {
                    let migration =
                        ["alter table users drop old", "alter table users add old int"][round % 2];
                    stock.sql(migration);
                    cluster.sql(DIRECT, migration);
                }
                programs[random.random_range(0..6)].step(&mut random);
            }
            programs[0].restart();
            if !suspend() {
                programs[3].observe();
                programs[3].restart();
                wait_until("a suspension, which movable state must not prevent", suspend);
            }
            for program in &mut programs {
                program.history.push("suspend".to_owned());
                if program.endpoint == POOLED {
                    assert_has(&program.sessions[1].responses(), "[57P01");
                    program.restart();
                }
                program.observe();
            }
        }
    }
}
