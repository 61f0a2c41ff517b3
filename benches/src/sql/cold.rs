//! The first query after a start, for each [`Plan`]. Both sides must give the same result.
//!
//! A compute starts without local pages, as after a wake. Its pageservers keep running, with their layers in the kernel's page cache
//! but without a cache of reconstructed pages. Stock Postgres restarts with its files out of the kernel's page cache; it has no WAL
//! receivers here, because nothing waits for a commit.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use lakebed_agent::tenant::BRANCH;
use serde_json::{Value, json};

use super::against_tier::DistantPageservers;
use super::plans::{Plan, Tables};
use super::rounds::{Comparison, Rounds, Side, Turn, Work, alternate};
use super::usage::{self, System};
use super::{Bench, Cache, connect, name_of, page_cache, wait};
use crate::compute::Compute;
use crate::metrics;
use crate::stock::Stock;

/// Results with their row names.
pub type Named = Vec<(String, Comparison)>;

/// A measurement and the result of its query.
type Answered = (Turn, u64);

/// Starts the tier and loads the tables. No compute is left running.
fn start(bench: &mut Bench) -> anyhow::Result<(Tables, Value)> {
    let args = bench.args;
    let tables = Tables::new(args.table_size, args.selects);
    bench
        .tier
        .told
        .pageserver
        .insert("page_cache_bytes".to_owned(), json!(0));
    wait(bench.tier.start())?;
    let compute = bench.compute(BRANCH, Cache::Empty)?;
    let mut client = connect(compute.port)?;
    tables.load(&mut client)?;
    let bytes = super::number(&mut client, "select pg_relation_size('orders')")?;
    compute.stop()?;
    Ok((tables, json!({ "table_bytes": bytes, "selects": args.selects })))
}

/// Measures a query at once: waiting for idle servers would give prewarming a head start.
fn measure(system: System, query: impl FnOnce() -> anyhow::Result<u64>) -> anyhow::Result<Answered> {
    let mut answer = 0;
    let timed = || Work::timed(1, || query().map(|result| answer = result));
    let (work, usage) = usage::measure(system, Duration::ZERO, timed)?;
    Ok((Turn { work, usage }, answer))
}

/// As [`measure`], with the pages that the compute received and waited for. Stops the compute.
fn measure_compute(
    compute: Compute,
    query: impl FnOnce() -> anyhow::Result<u64>,
) -> anyhow::Result<Answered> {
    let before = wait(metrics::values(compute.admin_port))?;
    let (mut turn, answer) = measure(System::Lakebed, query)?;
    let after = wait(metrics::values(compute.admin_port))?;
    for figure in ["pages_received", "blocks_waited_for"] {
        let name = format!("lakebed_compute_{figure}_total");
        let (before, after) = before
            .get(&name)
            .zip(after.get(&name))
            .with_context(|| format!("no {name}"))?;
        turn.work.figures.insert(figure, after - before);
    }
    compute.stop()?;
    Ok((turn, answer))
}

/// Each measurement has a new branch, so that it inherits no change and no list of used pages from another.
fn on_tier(bench: &Bench, tables: Tables, plan: Plan, round: u64) -> anyhow::Result<Answered> {
    let branch = format!("cold-{:x}", rand::random::<u64>());
    wait(bench.tier.create_branch(&branch))?;
    let cache = if plan == Plan::PrewarmedPoints {
        Cache::Prewarmed
    } else {
        Cache::Empty
    };
    if matches!(plan, Plan::PrewarmedPoints | Plan::PruningScan) {
        let compute = bench.compute(&branch, cache)?;
        tables.prepare(plan, round, &mut connect(compute.port)?)?;
        compute.stop()?;
        bench.settle()?;
    }
    let compute = bench.compute(&branch, cache)?;
    let query = tables.planned(plan, connect(compute.port)?)?;
    measure_compute(compute, query)
}

/// Alternates the sides. `turn` gets the number of the round.
fn rounds(
    bench: &Bench,
    mut turn: impl FnMut(Side, u64) -> anyhow::Result<Answered>,
) -> anyhow::Result<Rounds> {
    let (settled, mut answers, mut turns) = (bench.settle()?, BTreeMap::new(), 0);
    alternate(bench.args.rounds, |side| {
        let round = turns / 2;
        turns += 1;
        let (mut turn, answer) = turn(side, round)?;
        let other = *answers.entry(round).or_insert(answer);
        ensure!(
            answer == other,
            "one side returned {answer} and the other {other}"
        );
        turn.usage.settled = settled;
        Ok(turn)
    })
}

fn comparison(against: &'static str, conditions: &Value, rounds: Rounds) -> Comparison {
    Comparison {
        against,
        unit: "runs",
        conditions: conditions.clone(),
        rounds,
    }
}

/// Each plan against stock Postgres, and the parallel scan against the serial one.
pub fn against_stock(bench: &mut Bench) -> anyhow::Result<Named> {
    let (tables, mut conditions) = start(bench)?;
    let stock = Stock::start(bench.tier, "stock", &[])?;
    tables.load(&mut stock.connect()?)?;
    let (mut stock, mut results) = (Some(stock), Named::new());
    for plan in bench.args.plans() {
        let mut evicted = true;
        let measured = rounds(bench, |side, round| {
            if side == Side::Measured {
                return on_tier(bench, tables, plan, round);
            }
            let running = stock.take().context("stock Postgres is not running")?;
            tables.prepare(plan, round, &mut running.connect()?)?;
            let initial = running.stop()?;
            evicted &= page_cache::evict(&initial.data())?;
            let stock = stock.insert(Stock::start_on(bench.tier, initial, &[])?);
            measure(System::Stock, tables.planned(plan, stock.connect()?)?)
        })?;
        conditions["page_cache_evicted"] = json!(evicted);
        results.push((
            format!("cold-{}", name_of(&plan)),
            comparison("stock Postgres after a restart", &conditions, measured),
        ));
        if plan == Plan::SerialScan {
            let measured = rounds(bench, |side, round| {
                on_tier(
                    bench,
                    tables,
                    if side == Side::Measured { Plan::Scan } else { plan },
                    round,
                )
            })?;
            results.push((
                "parallel-scan".to_owned(),
                comparison("the same cold scan by one process", &conditions, measured),
            ));
        }
    }
    Ok(results)
}

/// Each plan with distant pageservers, against no delay.
pub fn against_no_delay(bench: &mut Bench) -> anyhow::Result<Named> {
    let pageservers = DistantPageservers::interpose(bench)?;
    let (tables, mut conditions) = start(bench)?;
    conditions["round_trip_us"] = json!(bench.args.round_trip_us);
    let compare = |plan| {
        let measured = rounds(bench, |side, round| {
            pageservers.select(side);
            on_tier(bench, tables, plan, round)
        })?;
        Ok((
            format!("far-cold-{}", name_of(&plan)),
            comparison(DistantPageservers::AGAINST, &conditions, measured),
        ))
    };
    bench.args.plans().map(compare).collect()
}

/// Point selects with a cache for a tenth of the table, against an unlimited one, after as many others.
pub fn small_cache(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let (tables, conditions) = start(bench)?;
    let measured = rounds(bench, |side, _| {
        let size = match side {
            Side::Measured => (bench.args.table_size / 10).to_string(),
            Side::Baseline => "none".to_owned(),
        };
        let mut options = bench.args.compute_options.clone();
        options.push(format!("--local-cache={size}"));
        let mut compute = Compute::spawn_with(bench.tier, BRANCH, &["shared_buffers=1MB"], &options)?;
        let (mut client, _) = compute.first_answer()?;
        tables.points(&mut client, bench.args.selects.into())?;
        measure_compute(compute, move || tables.points(&mut client, 0))
    })?;
    Ok(comparison("an unlimited cache", &conditions, measured))
}
