//! Random client programs on stock Postgres and through the gateway, pooled and parked, with suspensions in between.
//! `LAKEBED_DIFFERENTIAL_SEED` chooses the programs.

use lakebed_pgtest::{Cluster, InitOptions, Installation, free_port, is_full_run, wait_until};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::pooling::{DIRECT, POOLED, ROLE, hosted, log_in, port};
use super::rig::{Raw, assert_has};

const SCHEMA: &str = "
    create role reader;
    create table notes as select i % 4 as tenant, i from generate_series(1, 20) i;
    grant select on notes to reader;
    alter table notes enable row level security;
    create policy own on notes using (tenant::text = current_setting('app.tenant', true));
    create procedure enter(name text, value text) language sql as $$ select set_config('app.' || name, value, false) $$";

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
];
const OBSERVE: &str = "select current_user, session_user, (select sum(i) from notes), to_regclass('t'),
    array(select value
        from unnest('{app.tenant,app.user0,app.user1,app.user2,app.user3,work_mem,statement_timeout,search_path,
            application_name,timezone,intervalstyle,extra_float_digits,app.é.a_name_that_is_reported_in_pieces}'::text[]) name, current_setting(name, true) value),
    array(select objid from pg_locks where locktype = 'advisory' and pid = pg_backend_pid() order by 1),
    array(select pg_listening_channels() order by 1), array(select name from pg_cursors),
    array(select name from pg_prepared_statements where from_sql)";

/// One program's two sessions.
struct Program {
    endpoint: &'static str,
    may_tie: bool,
    /// Of stock Postgres and of the gateway, as are the sessions.
    ports: [u16; 2],
    sessions: [Raw; 2],
    statements: usize,
    is_seeded: bool,
    history: Vec<String>,
}

impl Program {
    fn start(ports: [u16; 2], endpoint: &'static str, may_tie: bool) -> Program {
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
            is_seeded: false,
            history: Vec::new(),
        }
    }

    fn restart(&mut self) {
        *self = Program::start(self.ports, self.endpoint, self.may_tie);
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

    fn step(&mut self, random: &mut StdRng) {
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
                if succeeded && sql == "discard all" {
                    self.statements = 0;
                }
            }
        }
    }
}

#[test]
fn sessions_get_the_results_of_stock_postgres() {
    let seed: u64 = std::env::var("LAKEBED_DIFFERENTIAL_SEED").map_or(1, |seed| seed.parse().unwrap());
    for installation in Installation::tested_majors() {
        eprintln!("seed {seed}, Postgres {}", installation.major);
        let mut random = StdRng::seed_from_u64(seed * 100 + u64::from(installation.major));
        let (mut stock, cluster) = (
            Cluster::init_with(&installation, &InitOptions::default()),
            hosted(&installation),
        );
        let ports = [free_port(), port(&cluster)];
        let zone = format!("timezone={}", cluster.sql(DIRECT, "show timezone"));
        stock.start_on(ports[0], &["fsync=off", &zone]);
        stock.sql(&format!("{ROLE}; {SCHEMA}"));
        cluster.sql(DIRECT, SCHEMA);
        cluster.update(DIRECT, &["--pool-size=2", "--idle-policy=park"]);
        // Only one pooled program may keep a backend, since all take turns on this thread.
        let mut programs = [
            (POOLED, true),
            (POOLED, false),
            (POOLED, false),
            (DIRECT, true),
            (DIRECT, false),
            (DIRECT, false),
        ]
        .map(|(endpoint, may_tie)| Program::start(ports, endpoint, may_tie));
        let suspend = || cluster.try_run(&["endpoint", "suspend", DIRECT]).is_ok();
        for _ in 0..if is_full_run() { 12 } else { 4 } {
            for _ in 0..random.random_range(20..200) {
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
