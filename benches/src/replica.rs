//! A following replica against its two baselines: a primary's start, and the lag of a stock streaming standby.
//!
//! A start lasts from executing `lakebed compute` to the answer to `select 1`, as in [`super::cold_start`]. Each round
//! starts a primary and then, while that runs, a replica.
//!
//! The lag is measured while pgbench runs TPC-B on the primary. A probe commits a counter, and then queries the replica
//! until it shows that value; the lag is the time from the commit's acknowledgement to the response that does. The tier
//! and stock Postgres alternate in rounds, with the same rate of transactions.

use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use clap::Args;
use lakebed_agent::tenant::BRANCH;
use lakebed_blobstore::BlobStore;
use postgres::Client;
use serde_json::json;
use tokio::task::block_in_place;

use super::Report;
use super::compute::Compute;
use super::pgbench::Pgbench;
use super::stats::{Samples, round};
use super::stock::Stock;
use super::synthetic::{Stored, Wanted};
use super::tier::{PrivateTier, TierArgs};

/// Pause between two probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// Pause between two queries of a replica that does not show the probe yet.
const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// Limit on the lag of one probe.
const MAX_LAG: Duration = Duration::from_secs(120);

/// Its options.
#[derive(Debug, Args)]
pub struct ReplicaArgs {
    /// Number of starts of a primary and of a replica in each scenario.
    #[arg(long, default_value_t = 20)]
    pub runs: u32,
    /// Number of synthetic relations to add to the branch for a second scenario.
    #[arg(long, default_value_t = 1_000_000)]
    pub relations: u32,
    /// pgbench scale factor.
    #[arg(long, default_value_t = 10)]
    pub scale: u32,
    /// Number of pgbench clients.
    #[arg(long, default_value_t = 4)]
    pub clients: u32,
    /// Transactions per second on both primaries; 0 for as many as each can run.
    #[arg(long, default_value_t = 500)]
    pub rate: u32,
    /// Number of pgbench runs on each side.
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
    /// Duration of each pgbench run, in seconds or with a unit.
    #[arg(long, default_value_t = 10, value_name = "DURATION", value_parser = lakebed_input::seconds)]
    pub seconds: u64,
    #[command(flatten)]
    pub tier: TierArgs,
}

pub async fn run(args: &ReplicaArgs, tier: &mut PrivateTier, report: &Report) -> anyhow::Result<()> {
    tier.start().await?;
    block_in_place(|| {
        lag(args, tier, report)?;
        starts("used", args.runs, tier, report)
    })?;
    if args.relations == 0 {
        return Ok(());
    }
    let (timeline, _) = super::branch::parent(tier).await?;
    tier.pause().await;
    let stored = Stored::of(&BlobStore::open(&tier.directory.store())?, timeline).await?;
    let relations = args.relations;
    stored.make(Wanted { bytes: 0, relations }).await?;
    tier.resume().await?;
    let branch = format!("used, {relations} more relations");
    block_in_place(|| starts(&branch, args.runs, tier, report))
}

fn starts(branch: &str, runs: u32, tier: &PrivateTier, report: &Report) -> anyhow::Result<()> {
    eprintln!("{runs} starts of a primary and a replica, branch {branch}");
    let (mut primaries, mut replicas) = (Samples::default(), Samples::default());
    // The first round fills the caches of the operating system, and is not counted.
    for run in 0..=runs {
        let mut primary = Compute::spawn(tier, BRANCH, &[])?;
        let (mut session, primary_time) = primary.first_answer()?;
        // An open transaction for the replica to find, and a commit that flushes its WAL.
        session.batch_execute("begin; lock probe")?;
        primary
            .first_answer()?
            .0
            .batch_execute("update pgbench_branches set bbalance = bbalance")?;
        let mut replica = Compute::spawn_replica(tier, BRANCH)?;
        let (_, replica_time) = replica.first_answer()?;
        drop(session);
        replica.stop()?;
        primary.stop()?;
        if run > 0 {
            primaries.push(primary_time.as_secs_f64() * 1e3);
            replicas.push(replica_time.as_secs_f64() * 1e3);
        }
    }
    report.result(json!({
        "measure": "start",
        "branch": branch,
        "runs": runs,
        "primary_p50_ms": primaries.percentile(50.0),
        "primary_p99_ms": primaries.percentile(99.0),
        "replica_p50_ms": replicas.percentile(50.0),
        "replica_p99_ms": replicas.percentile(99.0),
        "p50_ratio": ratio(&replicas, &primaries, 50.0),
    }));
    Ok(())
}

fn ratio(measured: &Samples, baseline: &Samples, percent: f64) -> Option<f64> {
    Some(round(
        measured.percentile(percent)? / baseline.percentile(percent)?,
    ))
}

/// A primary and its replica.
struct Pair {
    pgbench: Pgbench,
    primary: Client,
    replica: Client,
    lags_ms: Samples,
    tps: Samples,
}

fn lag(args: &ReplicaArgs, tier: &PrivateTier, report: &Report) -> anyhow::Result<()> {
    eprintln!("initializing pgbench on the tier and on stock Postgres");
    let initialized = |port, primary: &mut Client| {
        let pgbench = Pgbench {
            pg_bin: tier.pg_bin.clone(),
            port,
            scratch: tier.home().to_owned(),
        };
        pgbench.initialize(args.scale)?;
        primary.batch_execute("create table probe as select 0::int8 as counter; checkpoint")?;
        anyhow::Ok(pgbench)
    };
    let pair = |pgbench, primary, replica| Pair {
        pgbench,
        primary,
        replica,
        lags_ms: Samples::default(),
        tps: Samples::default(),
    };
    let mut primary = Compute::spawn(tier, BRANCH, &[])?;
    let mut session = primary.first_answer()?.0;
    let pgbench = initialized(primary.port, &mut session)?;
    let mut replica = Compute::spawn_replica(tier, BRANCH)?;
    let mut own = pair(pgbench, session, replica.first_answer()?.0);
    let stock_primary = Stock::start(tier, "stock", &[])?;
    let mut session = stock_primary.connect()?;
    let pgbench = initialized(stock_primary.port, &mut session)?;
    let standby = stock_primary.start_standby(tier, "standby")?;
    let mut stock = pair(pgbench, session, standby.connect()?);
    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        own.measure(args)?;
        stock.measure(args)?;
    }
    report.result(json!({
        "measure": "lag",
        "clients": args.clients,
        "tps": own.tps.percentile(50.0),
        "probes": own.lags_ms.len(),
        "p50_ms": own.lags_ms.percentile(50.0),
        "p99_ms": own.lags_ms.percentile(99.0),
        "stock_tps": stock.tps.percentile(50.0),
        "stock_probes": stock.lags_ms.len(),
        "stock_p50_ms": stock.lags_ms.percentile(50.0),
        "stock_p99_ms": stock.lags_ms.percentile(99.0),
        "p99_ratio": ratio(&own.lags_ms, &stock.lags_ms, 99.0),
    }));
    drop(own);
    replica.stop()?;
    primary.stop()
}

impl Pair {
    fn measure(&mut self, args: &ReplicaArgs) -> anyhow::Result<()> {
        // Not counted: it waits for what the replica had left to replay.
        self.probe()?;
        let pgbench = self.pgbench.clone();
        let rate = (args.rate > 0).then(|| format!("--rate={}", args.rate));
        std::thread::scope(|scope| {
            let load = scope
                .spawn(|| pgbench.run_with(args.clients, Duration::from_secs(args.seconds), rate.as_slice()));
            while !load.is_finished() {
                let lag = self.probe()?;
                self.lags_ms.push(lag.as_secs_f64() * 1e3);
                std::thread::sleep(PROBE_INTERVAL);
            }
            let ran = load
                .join()
                .map_err(|_| anyhow!("the thread of pgbench panicked"))??;
            self.tps.push(ran.tps);
            Ok(())
        })
    }

    fn probe(&mut self) -> anyhow::Result<Duration> {
        let read = self.replica.prepare("select counter from probe")?;
        // `query` returns only after the commit.
        let written = self
            .primary
            .query("update probe set counter = counter + 1 returning counter", &[])?;
        let committed = Instant::now();
        let written: i64 = written[0].get(0);
        while self.replica.query_one(&read, &[])?.get::<_, i64>(0) < written {
            ensure!(
                committed.elapsed() < MAX_LAG,
                "a commit did not reach the replica within {MAX_LAG:?}"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(committed.elapsed())
    }
}
