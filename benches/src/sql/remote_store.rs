//! The first query when layers are only in object storage, against the same with layers on the pageservers' disks.
//!
//! The pageservers reach the tier's store through [`S3Server`], which delays each request and does not limit bandwidth. The clock
//! runs from the start of the pageservers, through the start of a compute, to the result of one point select: both starts read
//! layers too. `fetched_bytes` and `store_requests` cover the same time, and `query_seconds` the select alone. The lists of
//! recently read layers are removed first, so that nothing is prefetched and every byte is one that a read waited for.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lakebed_agent::tenant::BRANCH;
use lakebed_blobstore::{BlobStore, paths};
use serde_json::{Value, json};

use super::rounds::{Comparison, Side, Work, alternate};
use super::s3::S3Server;
use super::usage::System;
use super::{Bench, Cache, accounts, connect, expect, wait};
use crate::tier::PrivateTier;
use crate::{admin, merges};

pub fn first_query(bench: &mut Bench) -> anyhow::Result<Comparison> {
    let mut conditions = bench.start_large("")?;
    bench.settle()?;
    // Pageservers store what is in memory when they stop.
    wait(bench.tier.pause());
    // That flush may have made a compaction due, which would download its inputs during a measurement.
    wait(bench.tier.resume())?;
    bench.compute(BRANCH, Cache::Empty)?.stop()?;
    bench.settle()?;
    wait(bench.tier.pause());
    // This row starts them itself, with another store and its credentials.
    let ports = std::mem::take(&mut bench.tier.directory.layout.pageserver_ports);
    let resumed = wait(bench.tier.resume());
    bench.tier.directory.layout.pageserver_ports = ports;
    resumed?;
    let (args, tier) = (bench.args, &*bench.tier);
    let latency = Duration::from_millis(args.store_latency_ms);
    let store = BlobStore::open(&tier.directory.store())?;
    let server = S3Server::start(store.clone(), latency)?;
    let mut lists = wait(store.list("tenants"))?;
    lists.retain(|path| path.rsplit('/').next() == Some(paths::RECENT));
    wait(store.delete_all(lists))?;
    let key = accounts(args.large_scale) / 2;
    let query = format!("select aid::bigint + abalance from pgbench_accounts where aid = {key}");
    let rounds = alternate(args.rounds, |side| {
        // Set aside rather than deleted, so that the baseline always has every layer.
        let mut set_aside = Vec::new();
        if side == Side::Measured {
            for directory in bench.pageserver_directories() {
                let paths = (directory.join("shards"), directory.with_extension("shards"));
                fs::rename(&paths.0, &paths.1).context("moving a pageserver's layers")?;
                set_aside.push(paths);
            }
        }
        let (mut pageservers, mut compute) = (Pageservers::default(), None);
        let turn = bench.turn(System::Lakebed, || {
            let (before, mut query_time) = (server.counts(), Duration::ZERO);
            let mut work = Work::timed(1, || {
                pageservers.start(tier, &server)?;
                // Compaction would change the layers between rounds.
                wait(merges::tell(tier, "pause"))?;
                let port = compute.insert(bench.compute(BRANCH, Cache::Empty)?).port;
                let (mut client, began) = (connect(port)?, Instant::now());
                expect(&mut client, &query, key)?;
                query_time = began.elapsed();
                Ok(())
            })?;
            let after = server.counts();
            work.figures.extend([
                ("query_seconds", query_time.as_secs_f64()),
                ("store_requests", (after.requests - before.requests) as f64),
                ("fetched_bytes", (after.bytes - before.bytes) as f64),
            ]);
            Ok(work)
        })?;
        conditions["layer_bytes"] = json!(layer_bytes(tier)?);
        compute.context("no compute was started")?.stop()?;
        drop(pageservers);
        for (shards, saved) in set_aside {
            fs::remove_dir_all(&shards)?;
            fs::rename(saved, shards)?;
        }
        Ok(turn)
    })?;
    conditions["store_latency_ms"] = json!(args.store_latency_ms);
    conditions["prewarm"] = json!(false);
    conditions["layer_prefetch"] = json!(false);
    conditions["page_cache_evicted"] = json!(false);
    Ok(Comparison {
        against: "layers on local disk",
        unit: "queries",
        conditions,
        rounds,
    })
}

/// The size of all layers, local or not.
fn layer_bytes(tier: &PrivateTier) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for port in tier.pageserver_admin_ports() {
        let status: Value = serde_json::from_str(&wait(admin::get(port, "/v1/status"))?)?;
        for timeline in status["timelines"]
            .as_array()
            .context("a status without timelines")?
        {
            bytes += timeline["layer_bytes"]
                .as_u64()
                .context("a status without layer_bytes")?;
        }
    }
    Ok(bytes)
}

/// Killed when dropped, which leaves the stored layers the same for every round.
#[derive(Default)]
struct Pageservers(Vec<Child>);

impl Pageservers {
    fn start(&mut self, tier: &PrivateTier, server: &S3Server) -> anyhow::Result<()> {
        let directory = &tier.directory;
        for number in 1..=directory.layout.pageserver_ports.len() {
            let name = format!("pageserver-{number}");
            let config = fs::read_to_string(directory.config(&name))?;
            ensure!(
                config.contains(&directory.store()),
                "the configuration of {name} names another store"
            );
            let path = directory.config(&format!("{name}-s3"));
            fs::write(&path, config.replace(&directory.store(), &server.url()))?;
            let log = File::options()
                .create(true)
                .append(true)
                .open(directory.log(&name))?;
            let mut command = Command::new(std::env::current_exe().context("finding this program")?);
            command
                .args(["pageserver", "--stop-with-parent", "--config"])
                .arg(path);
            // Neither the user's credentials nor a proxy may take part. Without any key, the client would ask the instance for one.
            command.env_clear();
            command.envs([
                ("AWS_ACCESS_KEY_ID", "unused"),
                ("AWS_SECRET_ACCESS_KEY", "unused"),
            ]);
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
            self.0
                .push(command.spawn().with_context(|| format!("starting {name}"))?);
        }
        for child in &mut self.0 {
            let mut line = String::new();
            BufReader::new(child.stdout.as_mut().context("a pageserver has no output")?)
                .read_line(&mut line)?;
            ensure!(
                !line.is_empty(),
                "a pageserver failed to start with the S3 server"
            );
        }
        Ok(())
    }
}

impl Drop for Pageservers {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
