//! Rows that mostly create, open and remove relation files. Every statement is a transaction.

use lakebed_agent::tenant::BRANCH;
use postgres::Client;
use serde_json::json;

use super::against_stock::Pair;
use super::rounds::{Comparison, Work};
use super::usage::System;
use super::{Bench, Cache, connect, number, wait};

const DATABASES: u32 = 10;
const CONNECTIONS: u32 = 300;

/// Times `work`, which gets a connection and the port, on empty systems.
fn against_stock(
    bench: &mut Bench,
    (count, unit): (u32, &'static str),
    work: impl Fn(&mut Client, u16) -> anyhow::Result<()>,
) -> anyhow::Result<Comparison> {
    let pair = Pair::start(bench, None, |_, _| Ok(()))?;
    pair.compare(bench, unit, json!({ unit: count }), |system, port| {
        let mut client = connect(port)?;
        client.batch_execute("checkpoint")?;
        bench.turn(system, || Work::timed(count.into(), || work(&mut client, port)))
    })
}

fn create(client: &mut Client, kind: &str, tables: u32) -> Result<(), postgres::Error> {
    (0..tables).try_for_each(|table| {
        client.batch_execute(&format!("create {kind} t{table} (id int primary key, body text)"))
    })
}

/// `kind` is `table` or `temporary table`.
pub fn tables(bench: &mut Bench, kind: &str) -> anyhow::Result<Comparison> {
    let tables = bench.args.tables;
    against_stock(bench, (tables, "tables"), |client, _| {
        create(client, kind, tables)?;
        Ok((0..tables).try_for_each(|table| client.batch_execute(&format!("drop table t{table}")))?)
    })
}

pub fn databases(bench: &mut Bench) -> anyhow::Result<Comparison> {
    against_stock(bench, (DATABASES, "databases"), |client, _| {
        (0..DATABASES).try_for_each(|_| {
            client.batch_execute("create database measured")?;
            Ok(client.batch_execute("drop database measured")?)
        })
    })
}

pub fn connections(bench: &mut Bench) -> anyhow::Result<Comparison> {
    against_stock(bench, (CONNECTIONS, "connections"), |_, port| {
        (0..CONNECTIONS)
            .try_for_each(|_| number(&mut connect(port)?, "select count(*) from pg_namespace").map(drop))
    })
}

pub fn database_size(bench: &Bench) -> anyhow::Result<Comparison> {
    let tables = bench.args.tables.saturating_mul(10);
    wait(bench.tier.start())?;
    let compute = bench.compute(BRANCH, Cache::Empty)?;
    create(&mut connect(compute.port)?, "table", tables)?;
    compute.stop()?;
    let round = |_| {
        let compute = bench.compute(BRANCH, Cache::Empty)?;
        let mut client = connect(compute.port)?;
        let mut call = || {
            bench.turn(System::Lakebed, || {
                Work::timed(1, || {
                    number(&mut client, "select pg_database_size('postgres')").map(drop)
                })
            })
        };
        let turns = [call()?, call()?];
        compute.stop().map(|()| turns)
    };
    Ok(Comparison {
        against: "the second call",
        unit: "calls",
        conditions: json!({ "tables": tables }),
        rounds: (0..bench.args.rounds).map(round).collect::<anyhow::Result<_>>()?,
    })
}
