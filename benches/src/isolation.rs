//! Whether readers notice that a pageserver compacts.
//!
//! Pages of one branch are read in an open loop ([`super::open_loop`]) at half of the rate that the same streams reach in
//! a closed one. Meanwhile the pageserver has merges to do, of another branch: so the pages that are read, and the layers
//! they are read from, stay the same, and what differs between the two kinds of turns is whether it works on them or was
//! told to pause (`PUT /v1/compaction`). Turns alternate, and each begins with some time that does not count. A machine that
//! stands still for a moment spoils a turn, so what is compared is the median of the turns' percentiles.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::Report;
use super::compute::Compute;
use super::getpage::{self, Shape};
use super::merges::{self, Work};
use super::open_loop::{self, Measured};
use super::stats::{Samples, round};
use super::tier::{PrivateTier, TierArgs};

/// The branch that is compacted.
const WORK: &str = "work";
/// Streams to each pageserver, and requests under way on each where the peak is measured.
const STREAMS: usize = 8;
const DEPTH: usize = 4;
/// The beginning of a turn, which does not count.
const SETTLE: Duration = Duration::from_millis(500);

/// Its options.
#[derive(Debug, Args)]
pub struct IsolationArgs {
    /// Duration of each measurement, in seconds or with a unit.
    #[arg(long, default_value_t = 2, value_name = "DURATION", value_parser = lakebed_input::seconds)]
    pub seconds: u64,
    /// Number of measurements of each configuration.
    #[arg(long, default_value_t = 11, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// pgbench scale factor.
    #[arg(long, default_value_t = 10)]
    pub scale: u32,
    /// pgbench transactions to run first, to build up page history.
    #[arg(long, default_value_t = 60_000)]
    pub transactions: u64,
    /// Number of updates to each row on the branch being compacted.
    #[arg(long, default_value_t = 1)]
    pub updates: u32,
    /// Reads per second. Default: half the peak rate.
    #[arg(long)]
    pub reads: Option<f64>,
    /// WAL buffered per layer. A small value creates a backlog, in which compaction no longer yields to
    /// reads.
    #[arg(long, default_value_t = 64 << 20, value_name = "SIZE", value_parser = lakebed_input::bytes)]
    pub flush_bytes: u64,
    /// Page cache size of each pageserver.
    #[arg(long, default_value_t = 0, value_name = "SIZE", value_parser = lakebed_input::bytes)]
    pub page_cache_bytes: u64,
    #[command(flatten)]
    pub tier: TierArgs,
}

pub async fn run(args: &IsolationArgs, tier: &mut PrivateTier, report: &Report) -> anyhow::Result<()> {
    tier.told.pageserver.extend([
        ("page_cache_bytes".to_owned(), json!(args.page_cache_bytes)),
        ("flush_bytes".to_owned(), json!(args.flush_bytes)),
    ]);
    tier.start().await?;
    let (targets, unlike) = getpage::targets(tier, args.scale, args.transactions).await?;
    let targets = Arc::new(targets);
    eprintln!("waiting for compaction");
    merges::quiet(tier).await?;
    merges::tell(tier, "pause").await?;
    make_work(args, tier).await?;
    let shape = Shape::of(STREAMS, DEPTH, 1);
    let time = Duration::from_secs(args.seconds);
    let (closed, _, took) = getpage::measure(&targets, shape, time).await?;
    let peak = closed.len() as f64 / took.as_secs_f64();
    let per_second = args.reads.unwrap_or(peak / 2.0);
    let (mut without, mut with) = (Turns::default(), Turns::default());
    let mut work = Work::default();
    for round in 1..=args.rounds {
        for (what, all) in [("pause", &mut without), ("resume", &mut with)] {
            eprintln!("round {round}: {what}");
            merges::tell(tier, what).await?;
            open_loop::run(&targets, STREAMS, per_second, SETTLE, u64::from(round)).await?;
            let before = Work::until_now(tier).await?;
            let seed = u64::from(round) << 1;
            let measured = open_loop::run(&targets, STREAMS, per_second, time, seed).await?;
            let done = Work::until_now(tier).await?.since(&before);
            if what == "resume" {
                work = work.and(&done);
            } else if done.read_bytes > 0.0 {
                bail!("layers were compacted while compaction was paused");
            }
            all.add(measured);
        }
    }
    let ratio = with.p99_us.percentile(50.0).zip(without.p99_us.percentile(50.0));
    report.result(json!({
        "unlike_the_local_copy": unlike,
        "peak_pages_per_s": peak.round(),
        "pages_per_s": per_second.round(),
        "without_compaction": without.json(),
        "with_compaction": with.json(),
        "p99_ratio": ratio.map(|(with, without)| round(with / without)),
        "wrong": with.wrong + without.wrong,
        "merged_read_bytes": work.read_bytes,
        "merged_written_bytes": work.written_bytes,
        "compacted_s": f64::from(args.rounds) * time.as_secs_f64(),
    }));
    Ok(())
}

/// What was measured in all turns of a kind.
#[derive(Clone, Debug, Default)]
struct Turns {
    p50_us: Samples,
    p99_us: Samples,
    p999_us: Samples,
    reads: usize,
    wrong: u64,
}

impl Turns {
    fn add(&mut self, turn: Measured) {
        let Measured { latencies, wrong } = turn;
        self.p50_us.extend(latencies.percentile(50.0));
        self.p99_us.extend(latencies.percentile(99.0));
        self.p999_us.extend(latencies.percentile(99.9));
        self.reads += latencies.len();
        self.wrong += wrong;
    }

    /// The medians, and the least and greatest 99th percentile of a turn.
    fn json(&self) -> Value {
        json!({
            "p50_us": self.p50_us.percentile(50.0),
            "p99_us": self.p99_us.percentile(50.0),
            "p99_us_least": self.p99_us.percentile(0.0),
            "p99_us_greatest": self.p99_us.percentile(100.0),
            "p999_us": self.p999_us.percentile(50.0),
            "reads": self.reads,
        })
    }
}

/// Layers that want to be merged, on a branch of their own.
async fn make_work(args: &IsolationArgs, tier: &PrivateTier) -> anyhow::Result<()> {
    eprintln!("updating all rows {} times on a branch", args.updates);
    tier.create_branch(WORK).await?;
    block_in_place(|| {
        let mut compute = Compute::spawn(tier, WORK, &["autovacuum=off", "max_wal_size=16GB"])?;
        let (mut client, _) = compute.first_answer()?;
        for _ in 0..args.updates {
            client.batch_execute("update pgbench_accounts set abalance = abalance + 1")?;
        }
        drop(client);
        compute.stop()
    })
}
