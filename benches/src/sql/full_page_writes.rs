//! Order entry without full page writes, against the same compute with them. They are switched while it runs.
//!
//! A checkpoint precedes each measurement, so `--seconds` is the checkpoint interval. WAL passes a proxy on its way to each
//! safekeeper, which counts it and can limit its rate. Meanwhile a reader asks the pageservers for random pages of `stock`, the
//! largest table that is updated, at an LSN that is one to two seconds old.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use lakebed_agent::tenant::BRANCH;
use lakebed_proto::stream::pages::PageStream;
use lakebed_proto::v1::{BranchInfo, PageStatus};
use lakebed_types::shard::shard_of;
use lakebed_types::{ForkNumber, Lsn, PageKey, RelTag, ShardCount};
use postgres::Client;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;

use super::against_stock::CLIENTS;
use super::rounds::{Comparison, Side, Work, alternate};
use super::usage::System;
use super::{Bench, Cache, connect, number, wait};
use crate::proxy::Proxy;
use crate::stats::Samples;
use crate::{getpage, tpcc};

const READ_INTERVAL: Duration = Duration::from_millis(5);
const READS_PER_LSN: u32 = 200;

/// `mbits` limits the link to each safekeeper.
pub fn compare(bench: &mut Bench, mbits: Option<u32>) -> anyhow::Result<Comparison> {
    let args = bench.args;
    let ports = bench.tier.directory.layout.safekeeper_ports.clone();
    let links = bench.interpose("safekeeper", &ports, Duration::ZERO)?;
    wait(bench.tier.start())?;
    let loader = bench.compute(BRANCH, Cache::Prewarmed)?;
    tpcc::load(loader.port, args.warehouses)?;
    // The measured compute must not remember a fast link.
    loader.stop()?;
    links.iter().for_each(|link| link.set_upload_rate(mbits));
    let compute = bench.compute(BRANCH, Cache::Prewarmed)?;
    let (pgbench, mut client) = (bench.pgbench(compute.port), connect(compute.port)?);
    let branch = wait(getpage::branch(bench.tier))?;
    let mut scripts = tpcc::arguments(bench.tier.home(), args.warehouses)?;
    scripts.push("--max-tries=10".to_owned());
    let run = || pgbench.run_with(CLIENTS, Duration::from_secs(args.seconds.into()), &scripts);
    let sent = || {
        links
            .iter()
            .flat_map(Proxy::counts)
            .map(|(bytes, _)| bytes)
            .sum::<u64>()
            / links.len() as u64
    };
    run()?;
    let rounds = alternate(args.rounds, |side| {
        compute.write_full_pages(side == Side::Baseline)?;
        pgbench.checkpoint()?;
        bench.turn(System::Lakebed, || {
            let (wal_before, sent_before) = (flushed(&mut client)?, sent());
            let (reads, ran) = thread::scope(|scope| {
                let load = scope.spawn(run);
                (
                    read_pages(&mut client, &branch, || load.is_finished()),
                    load.join(),
                )
            });
            let (reads, ran) = (reads?, ran.map_err(|_| anyhow!("the load panicked"))??);
            let each = |bytes: u64| bytes as f64 / ran.transactions.max(1) as f64;
            let mut work = Work::of(&ran);
            work.figures.insert(
                "wal_bytes_per_transaction",
                each(flushed(&mut client)?.0 - wal_before.0),
            );
            work.figures
                .insert("sent_bytes_per_transaction", each(sent() - sent_before));
            for (name, percent) in [("page_read_p50_us", 50.0), ("page_read_p99_us", 99.0)] {
                work.figures
                    .extend(reads.percentile(percent).map(|value| (name, value)));
            }
            Ok(work)
        })
    })?;
    compute.stop()?;
    Ok(Comparison {
        against: "the same compute with full page writes",
        unit: "transactions",
        conditions: json!({ "warehouses": args.warehouses, "clients": CLIENTS, "seconds": args.seconds, "link_mbits": mbits }),
        rounds,
    })
}

fn flushed(client: &mut Client) -> anyhow::Result<Lsn> {
    number(client, "select (pg_current_wal_flush_lsn() - '0/0')::bigint").map(Lsn)
}

/// The latencies, in microseconds, of single page reads until `done`.
fn read_pages(client: &mut Client, branch: &BranchInfo, done: impl Fn() -> bool) -> anyhow::Result<Samples> {
    let row = client.query_one(
        "select dattablespace, oid, pg_relation_filenode('stock'), (pg_relation_size('stock') / 8192)::oid
         from pg_database where datname = current_database()",
        &[],
    )?;
    let rel = RelTag {
        spcnode: row.get(0),
        dbnode: row.get(1),
        relnode: row.get(2),
        fork: ForkNumber::Main,
    };
    let (blocks, mut lsn): (u32, _) = (row.get(3), flushed(client)?);
    let mut streams = Vec::new();
    for shard in getpage::shards(branch, lsn)? {
        streams.push(wait(PageStream::connect(&shard.address))?);
    }
    let count = ShardCount::new(streams.len().try_into()?).context("the branch has no shards")?;
    let (mut random, mut latencies) = (StdRng::seed_from_u64(lsn.0), Samples::default());
    while !done() {
        let shards = getpage::shards(branch, std::mem::replace(&mut lsn, flushed(client)?))?;
        for _ in (0..READS_PER_LSN).take_while(|_| !done()) {
            let key = PageKey::Rel {
                rel,
                block: random.random_range(0..blocks),
            };
            let at = usize::from(shard_of(&key, count));
            let began = Instant::now();
            streams[at].ask(&shards[at].request(1, [key].into_iter()))?;
            let answer = wait(streams[at].answer())?.context("the pageserver closed the connection")?;
            latencies.push(began.elapsed().as_secs_f64() * 1e6);
            let page = answer.pages.first().context("an answer has no page")?;
            ensure!(page.status() == PageStatus::Ok, "{key}: {}", page.message);
            thread::sleep(READ_INTERVAL);
        }
    }
    Ok(latencies)
}
