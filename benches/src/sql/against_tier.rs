//! Rows whose baseline is the tier itself.
//!
//! A scan runs on a new branch, whose compute has no page of the table. The pageservers are not cold: they keep running, and
//! their layers stay in the kernel's page cache.

use std::time::Duration;

use anyhow::ensure;
use lakebed_agent::tenant::BRANCH;
use postgres::Client;
use serde_json::{Value, json};

use super::rounds::{Comparison, Side, Turn, Work, alternate};
use super::usage::System;
use super::{Bench, Cache, accounts, connect, expect, wait};
use crate::compute::Compute;
use crate::proxy::Proxy;

/// A bitmap scan reads every so many rows by a secondary index, which is about every 16th page.
const BITMAP_STEP: u64 = 997;
const ROWS_PER_PAGE: u64 = 61;

/// How the table is read.
#[derive(Clone, Copy, Debug)]
pub enum Scan {
    Sequential,
    Bitmap,
}

/// A compute on a new branch, and a query with its result.
struct Scanner {
    client: Client,
    compute: Compute,
    query: String,
    rows: u64,
}

impl Scanner {
    /// `number` names the branch, and shifts a bitmap scan to pages that the previous ones did not leave in a cache.
    fn start(bench: &Bench, scan: Scan, number: u64) -> anyhow::Result<Scanner> {
        let branch = format!("scan-{number}");
        wait(bench.tier.create_branch(&branch))?;
        let compute = bench.compute(&branch, Cache::Empty)?;
        let mut client = connect(compute.port)?;
        let all = accounts(bench.args.large_scale);
        let count = "select count(abalance) from pgbench_accounts";
        let (query, rows, node) = match scan {
            Scan::Sequential => (count.to_owned(), all, "Seq Scan"),
            Scan::Bitmap => {
                client.batch_execute("set enable_seqscan = off; set enable_indexscan = off")?;
                let rest = 1 + number * ROWS_PER_PAGE % (BITMAP_STEP - 1);
                let rows = (all - rest) / BITMAP_STEP + 1;
                (
                    format!("{count} where aid % {BITMAP_STEP} = {rest}"),
                    rows,
                    "Bitmap Heap Scan",
                )
            }
        };
        let plan = client.query(&format!("explain {query}"), &[])?;
        let planned = plan.iter().any(|line| line.get::<_, &str>(0).contains(node));
        ensure!(planned, "the plan of `{query}` has no {node}");
        Ok(Scanner {
            client,
            compute,
            query,
            rows,
        })
    }

    fn turn(&mut self, bench: &Bench) -> anyhow::Result<Turn> {
        bench.turn(System::Lakebed, || {
            Work::timed(self.rows, || expect(&mut self.client, &self.query, self.rows))
        })
    }

    fn stop(self) -> anyhow::Result<()> {
        drop(self.client);
        self.compute.stop()
    }
}

fn start_for_scans(bench: &Bench, scan: Scan) -> anyhow::Result<Value> {
    let mut conditions = bench.start_large(&match scan {
        Scan::Sequential => String::new(),
        Scan::Bitmap => format!("create index on pgbench_accounts ((aid % {BITMAP_STEP})); analyze"),
    })?;
    conditions["prewarm"] = json!(false);
    conditions["page_cache_evicted"] = json!(false);
    Ok(conditions)
}

pub fn first_scan(bench: &Bench) -> anyhow::Result<Comparison> {
    let (conditions, mut rounds) = (start_for_scans(bench, Scan::Sequential)?, Vec::new());
    for round in 1..=bench.args.rounds {
        eprintln!("round {round}");
        let mut scanner = Scanner::start(bench, Scan::Sequential, round.into())?;
        rounds.push([scanner.turn(bench)?, scanner.turn(bench)?]);
        scanner.stop()?;
    }
    Ok(Comparison {
        against: "the second scan",
        unit: "rows",
        conditions,
        rounds,
    })
}

/// Proxies before the pageservers. The baseline passes through them too, so that a ratio shows the delay and not the cost of copying.
pub struct DistantPageservers {
    proxies: Vec<Proxy>,
    one_way: Duration,
}

impl DistantPageservers {
    pub const AGAINST: &str = "pageservers without delay";
    /// Zero would select the proxy's shorter path.
    const NO_DELAY: Duration = Duration::from_nanos(1);

    /// Before the tier starts.
    pub fn interpose(bench: &mut Bench) -> anyhow::Result<Self> {
        let ports = bench.tier.directory.layout.pageserver_ports.clone();
        Ok(Self {
            proxies: bench.interpose("pageserver", &ports, Self::NO_DELAY)?,
            one_way: bench.one_way(),
        })
    }

    /// Sets the delay for computes that start from now on.
    pub fn select(&self, side: Side) {
        for proxy in &self.proxies {
            proxy.set_delay(match side {
                Side::Measured => self.one_way,
                Side::Baseline => Self::NO_DELAY,
            });
        }
    }

    fn received(&self) -> u64 {
        self.proxies
            .iter()
            .flat_map(Proxy::counts)
            .map(|(_, bytes)| bytes)
            .sum()
    }
}

pub fn far_scan(bench: &mut Bench, scan: Scan) -> anyhow::Result<Comparison> {
    let pageservers = DistantPageservers::interpose(bench)?;
    let (mut conditions, mut number) = (start_for_scans(bench, scan)?, 0);
    conditions["round_trip_us"] = json!(bench.args.round_trip_us);
    let rounds = alternate(bench.args.rounds, |side| {
        pageservers.select(side);
        number += 1;
        let mut scanner = Scanner::start(bench, scan, number)?;
        let before = pageservers.received();
        let mut turn = scanner.turn(bench)?;
        let bytes = pageservers.received() - before;
        ensure!(bytes > 0, "the compute did not read through the proxies");
        turn.work.figures.insert("fetched_bytes", bytes as f64);
        scanner.stop()?;
        Ok(turn)
    })?;
    Ok(Comparison {
        against: DistantPageservers::AGAINST,
        unit: "rows",
        conditions,
        rounds,
    })
}

pub fn load_scaling(bench: &Bench) -> anyhow::Result<Comparison> {
    let args = bench.args;
    wait(bench.tier.start())?;
    let compute = bench.compute(BRANCH, Cache::Prewarmed)?;
    let rounds = alternate(args.rounds, |side| {
        let scale = match side {
            Side::Measured => args.large_scale,
            Side::Baseline => args.scale,
        };
        bench.load_turn(System::Lakebed, compute.port, scale)
    })?;
    compute.stop()?;
    Ok(Comparison {
        against: "a smaller load, per row",
        unit: "rows",
        conditions: json!({ "scale": args.large_scale, "baseline_scale": args.scale }),
        rounds,
    })
}
