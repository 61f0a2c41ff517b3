//! Rows whose baseline is stock Postgres with its default settings and three synchronous WAL receivers, any two of which
//! acknowledge a commit.
//!
//! A checkpoint precedes each bulk operation, so that all begin alike. Throughput rows have one only before their warm-up:
//! a checkpoint before every short measurement would overstate the cost of stock Postgres's full-page writes.

use std::cell::Cell;
use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use lakebed_agent::tenant::BRANCH;
use postgres::Client;
use serde_json::{Value, json};

use super::rounds::{Comparison, Side, Turn, Work, alternate};
use super::usage::System;
use super::{Bench, Cache, accounts, connect, expect, number, page_cache, wait};
use crate::compute::Compute;
use crate::proxy::Proxy;
use crate::stock::Stock;
use crate::{commit, tpcc};

const AGAINST: &str = "stock Postgres with 2 of 3 WAL receivers";
/// Clients of order entry and of distant commits.
pub const CLIENTS: u32 = 8;

/// Both systems, running.
pub struct Pair {
    compute: Compute,
    stock: Stock,
}

impl Pair {
    /// Starts both and fills each with `load`, which gets its port. `one_way` is the delay to all that receive WAL.
    pub fn start(
        bench: &mut Bench,
        one_way: Option<Duration>,
        load: impl Fn(&Bench, u16) -> anyhow::Result<()>,
    ) -> anyhow::Result<Pair> {
        let mut stock = Stock::start(bench.tier, "stock", &[])?;
        let mut ports = [stock.port; 3];
        if let Some(one_way) = one_way {
            for port in &mut ports {
                *port = Proxy::far(*port, one_way)?.address.port();
            }
            let safekeepers = bench.tier.directory.layout.safekeeper_ports.clone();
            bench.interpose("safekeeper", &safekeepers, one_way)?;
        }
        stock.receive(ports)?;
        wait(bench.tier.start())?;
        let compute = bench.compute(BRANCH, Cache::Prewarmed)?;
        for port in [compute.port, stock.port] {
            load(bench, port)?;
            bench.pgbench(port).checkpoint()?;
        }
        Ok(Pair { compute, stock })
    }

    fn with_accounts(bench: &mut Bench) -> anyhow::Result<Pair> {
        Pair::start(bench, None, |bench, port| {
            bench.pgbench(port).initialize(bench.args.scale)
        })
    }

    /// Calls `turn` with each system and its port in every round, and stops both.
    pub fn compare(
        self,
        bench: &Bench,
        unit: &'static str,
        conditions: Value,
        turn: impl Fn(System, u16) -> anyhow::Result<Turn>,
    ) -> anyhow::Result<Comparison> {
        let rounds = alternate(bench.args.rounds, |side| match side {
            Side::Measured => turn(System::Lakebed, self.compute.port),
            Side::Baseline => turn(System::Stock, self.stock.port),
        })?;
        self.compute.stop()?;
        Ok(Comparison {
            against: AGAINST,
            unit,
            conditions,
            rounds,
        })
    }

    /// Compares pgbench runs after a warm-up. `check` gets the number of transactions that a system has run in all.
    pub fn compare_throughput(
        self,
        bench: &Bench,
        clients: u32,
        arguments: &[String],
        mut conditions: Value,
        check: impl Fn(&mut Client, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<Comparison> {
        conditions["clients"] = json!(clients);
        conditions["seconds"] = json!(bench.args.seconds);
        let time = Duration::from_secs(bench.args.seconds.into());
        let totals = [Cell::new(0_u64), Cell::new(0)];
        let total = |system: System| &totals[usize::from(system == System::Stock)];
        let run = |system: System, port: u16| -> anyhow::Result<Work> {
            let ran = bench.pgbench(port).run_with(clients, time, arguments)?;
            total(system).set(total(system).get() + ran.transactions);
            Ok(Work::of(&ran))
        };
        run(System::Lakebed, self.compute.port)?;
        run(System::Stock, self.stock.port)?;
        self.compare(bench, "transactions", conditions, |system, port| {
            let turn = bench.turn(system, || run(system, port))?;
            check(&mut connect(port)?, total(system).get())?;
            Ok(turn)
        })
    }
}

pub fn load(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let (pair, scale) = (Pair::start(bench, None, |_, _| Ok(()))?, bench.args.scale);
    pair.compare(bench, "rows", json!({ "scale": scale }), |system, port| {
        bench.load_turn(system, port, scale)
    })
}

pub fn create_index(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let (pair, scale) = (Pair::with_accounts(bench)?, bench.args.scale);
    pair.compare(bench, "rows", json!({ "scale": scale }), |system, port| {
        let mut client = connect(port)?;
        client.batch_execute("checkpoint")?;
        let create = "create index measured on pgbench_accounts (bid, aid)";
        let turn = bench.turn(system, || {
            Work::timed(accounts(scale), || Ok(client.batch_execute(create)?))
        })?;
        client.batch_execute("set enable_seqscan = off")?;
        expect(
            &mut client,
            "select count(*) from pgbench_accounts where bid = 1",
            accounts(1),
        )?;
        client.batch_execute("drop index measured")?;
        Ok(turn)
    })
}

pub fn update(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let (pair, scale) = (Pair::with_accounts(bench)?, bench.args.scale);
    let rows = accounts(scale) / 10;
    pair.compare(bench, "rows", json!({ "scale": scale }), |system, port| {
        let mut client = connect(port)?;
        client.batch_execute("checkpoint")?;
        let update = "update pgbench_accounts set abalance = abalance + 1 where aid % 10 = 0";
        let turn = bench.turn(system, || {
            Work::timed(rows, || {
                let updated = client.execute(update, &[])?;
                ensure!(updated == rows, "{updated} rows were updated instead of {rows}");
                Ok(())
            })
        })?;
        // Otherwise autovacuum could run during the other system's measurement.
        client.batch_execute("vacuum analyze pgbench_accounts")?;
        Ok(turn)
    })
}

pub fn tpcb(bench: &mut Bench, clients: u32) -> anyhow::Result<Comparison> {
    let pair = Pair::with_accounts(bench)?;
    let conditions = json!({ "scale": bench.args.scale });
    pair.compare_throughput(bench, clients, &[], conditions, |client, transactions| {
        expect(client, "select count(*) from pgbench_history", transactions)
    })
}

pub fn order_entry(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let warehouses = bench.args.warehouses;
    let pair = Pair::start(bench, None, |_, port| tpcc::load(port, warehouses))?;
    let mut arguments = tpcc::arguments(bench.tier.home(), warehouses)?;
    // New orders lock their items in any order, and can deadlock.
    arguments.push("--max-tries=10".to_owned());
    let conditions = json!({ "warehouses": warehouses });
    pair.compare_throughput(bench, CLIENTS, &arguments, conditions, |client, _| {
        let orders = number(client, "select sum(d_next_o_id - 1) from district")?;
        expect(client, "select count(*) from orders", orders)
    })
}

/// The one-row updates of `lakebed bench commit`, with default settings.
pub fn far_commit(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let one_way = Some(bench.one_way());
    let pair = Pair::start(bench, one_way, |_, port| commit::load(&mut connect(port)?))?;
    let arguments = [format!("--file={}", commit::script(bench.tier)?.display())];
    let conditions = json!({ "round_trip_us": bench.args.round_trip_us });
    pair.compare_throughput(bench, CLIENTS, &arguments, conditions, |client, transactions| {
        expect(client, "select sum(n)::bigint from counters", transactions)
    })
}

/// Before each measurement all processes of the system restart, without prewarming, and its data leaves the kernel's page cache.
/// A cache below the kernel, such as a hypervisor's, is out of reach.
pub fn cold_select(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let Pair { compute, stock } = Pair::with_accounts(bench)?;
    let (args, script) = (bench.args, bench.tier.home().join("select.sql"));
    // `\gset` fails unless there is exactly one row.
    let select = "select abalance from pgbench_accounts where aid = :aid \\gset";
    fs::write(
        &script,
        format!("\\set aid random(1, {})\n{select}\n", accounts(args.scale)),
    )?;
    let (mut compute, mut stock, mut cold) = (Some(compute), Some(stock), true);
    let rounds = alternate(args.rounds, |side| {
        let (system, port, directories) = match side {
            Side::Measured => {
                compute.take().map(Compute::stop).transpose()?;
                wait(bench.tier.pause());
                wait(bench.tier.resume())?;
                let port = compute.insert(bench.compute(BRANCH, Cache::Empty)?).port;
                (System::Lakebed, port, bench.pageserver_directories())
            }
            Side::Baseline => {
                let initial = stock.take().context("stock Postgres is not running")?.stop()?;
                for receiver in ["r1", "r2", "r3"] {
                    fs::remove_dir_all(initial.home().join(receiver))?;
                }
                let data = initial.data();
                let stock = stock.insert(Stock::start_on(bench.tier, initial, &[])?);
                stock.receive([stock.port; 3])?;
                (System::Stock, stock.port, vec![data])
            }
        };
        // Work that follows the start could read files again.
        bench.settle()?;
        for directory in directories {
            cold &= page_cache::evict(&directory)?;
        }
        bench.turn(system, || {
            let ran = bench.pgbench(port).run_script(1, args.selects.into(), &script)?;
            Ok(Work::of(&ran))
        })
    })?;
    compute.map(Compute::stop).transpose()?;
    if !cold {
        eprintln!("warning: the caches were not cold: this file system keeps files in memory; see --dir");
    }
    Ok(Comparison {
        against: AGAINST,
        unit: "transactions",
        conditions: json!({ "scale": args.scale, "prewarm": false, "page_cache_evicted": cold }),
        rounds,
    })
}
