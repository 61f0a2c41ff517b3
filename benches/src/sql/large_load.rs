//! One transaction that writes ten times the compute's cache.

use anyhow::Context;
use lakebed_agent::tenant::BRANCH;
use serde_json::json;

use super::rounds::{Comparison, Side, Turn, Work, alternate};
use super::usage::System;
use super::{Bench, accounts, expect, wait};
use crate::compute::Compute;

/// The size of a row, its updated version and their index entries.
const BYTES_PER_ROW: u64 = 320;

/// Speed against an unlimited cache. `sidecar_memory_ratio` is against a tenth of the rows with the same cache.
pub fn measure(bench: &Bench) -> anyhow::Result<Comparison> {
    wait(bench.tier.start())?;
    let rows = accounts(bench.args.scale);
    let cache_bytes = rows * BYTES_PER_ROW / 10;
    let cache = cache_bytes.to_string();
    let tenth_kib = sidecar_kib(&load(bench, rows / 10, &cache)?)?;
    let rounds = alternate(bench.args.rounds, |side| match side {
        Side::Baseline => load(bench, rows, "none"),
        Side::Measured => {
            let mut turn = load(bench, rows, &cache)?;
            let ratio = sidecar_kib(&turn)? as f64 / tenth_kib as f64;
            turn.work.figures.insert("sidecar_memory_ratio", ratio);
            Ok(turn)
        }
    })?;
    Ok(Comparison {
        against: "an unlimited cache",
        unit: "rows",
        conditions: json!({ "rows": rows, "cache_bytes": cache_bytes, "sidecar_mib_for_a_tenth": tenth_kib >> 10 }),
        rounds,
    })
}

fn sidecar_kib(turn: &Turn) -> anyhow::Result<u64> {
    let sidecar = turn.usage.roles.get("sidecar");
    Ok(sidecar.context("the sidecar was not measured")?.peak_kib)
}

/// Loads, indexes and updates a table on a new compute.
fn load(bench: &Bench, rows: u64, cache: &str) -> anyhow::Result<Turn> {
    let mut options = bench.args.compute_options.clone();
    options.push(format!("--local-cache={cache}"));
    let mut compute = Compute::spawn_with(bench.tier, BRANCH, &[], &options)?;
    let (mut client, _) = compute.first_answer()?;
    let transaction = format!(
        "begin; create table loaded as select generate_series(1, {rows}) k, 0 v, ''::char(96) filler; \
         alter table loaded add primary key (k); update loaded set v = v + 1; commit"
    );
    let turn = bench.turn(System::Lakebed, || {
        Work::timed(rows, || Ok(client.batch_execute(&transaction)?))
    })?;
    expect(&mut client, "select sum(v) from loaded", rows)?;
    client.batch_execute("drop table loaded")?;
    drop(client);
    compute.stop()?;
    Ok(turn)
}
