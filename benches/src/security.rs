//! The cost of TLS and encryption at rest. Two tiers, one with both and one with neither, alternate in rounds.
//!
//! Commits are those of [`super::commit`]. Pages are read as in [`super::getpage`], from layer files and without a page cache,
//! so that each read decrypts its blocks. The secure tier's compute and readers present a token.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use lakebed_agent::tenant::BRANCH;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::compute::Compute;
use super::getpage::{self, Shape};
use super::pgbench::Pgbench;
use super::stats::{Samples, round};
use super::tier::{PrivateTier, TierArgs};
use super::{Report, commit, merges, secure_tier};

/// Clients, pipeline depth and pages in a request.
const SHAPES: [[usize; 3]; 3] = [[1, 1, 1], [8, 1, 1], [8, 4, 16]];

/// Its options.
#[derive(Debug, Args)]
pub struct SecurityArgs {
    /// Duration of each measurement, in seconds or with a unit.
    #[arg(long, default_value_t = 4, value_name = "DURATION", value_parser = lakebed_input::seconds)]
    pub seconds: u64,
    /// Number of measurements on each tier.
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
    /// Client counts for commits, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,8")]
    pub clients: Vec<u32>,
    /// pgbench scale factor of the pages.
    #[arg(long, default_value_t = 10)]
    pub scale: u32,
    /// pgbench transactions to run before pages are read.
    #[arg(long, default_value_t = 10_000)]
    pub transactions: u64,
    #[command(flatten)]
    pub tier: TierArgs,
}

pub async fn run(args: &SecurityArgs, plain: &mut PrivateTier, report: &Report) -> anyhow::Result<()> {
    let mut secure = PrivateTier::prepare(&args.tier, Some(&plain.home().join("secure")))?;
    for tier in [&mut *plain, &mut secure] {
        tier.told
            .pageserver
            .insert("page_cache_bytes".to_owned(), json!(0));
    }
    let plain = &*plain;
    let measured = async {
        plain.start().await?;
        secure_tier::start(&mut secure).await?;
        pages(args, [plain, &secure], report).await?;
        block_in_place(|| commits(args, [plain, &secure], report))
    };
    let measured = measured.await;
    secure.stop().await;
    measured
}

async fn pages(args: &SecurityArgs, tiers: [&PrivateTier; 2], report: &Report) -> anyhow::Result<()> {
    let mut all = Vec::new();
    for tier in tiers {
        let mut targets = getpage::targets(tier, args.scale, args.transactions).await?.0;
        targets
            .iter_mut()
            .for_each(|target| target.security.clone_from(&tier.security));
        let targets = Arc::new(targets);
        getpage::settle(tier, &targets).await?;
        merges::tell(tier, "pause").await?;
        all.push(targets);
    }
    for [clients, depth, batch] in SHAPES {
        let mut rates = [Samples::default(), Samples::default()];
        for _ in 0..args.rounds {
            for (targets, rates) in all.iter().zip(&mut rates) {
                let shape = Shape::of(clients, depth, batch);
                let (requests, wrong, took) =
                    getpage::measure(targets, shape, Duration::from_secs(args.seconds)).await?;
                ensure!(wrong == 0, "{wrong} pages were wrong");
                rates.push((requests.len() * batch) as f64 / took.as_secs_f64());
            }
        }
        report.result(compared(
            json!({ "measure": "pages", "clients": clients, "depth": depth, "batch": batch }),
            &rates,
        )?);
    }
    for tier in tiers {
        merges::tell(tier, "resume").await?;
    }
    Ok(())
}

fn commits(args: &SecurityArgs, tiers: [&PrivateTier; 2], report: &Report) -> anyhow::Result<()> {
    let (script, mut computes) = (commit::script(tiers[0])?, Vec::new());
    for tier in tiers {
        let mut compute = Compute::spawn(tier, BRANCH, &commit::SETTINGS)?;
        commit::load(&mut compute.first_answer()?.0)?;
        computes.push(compute);
    }
    for &clients in &args.clients {
        let mut rates = [Samples::default(), Samples::default()];
        // The first round warms up.
        for number in 0..=args.rounds {
            for (compute, rates) in computes.iter().zip(&mut rates) {
                let pgbench = Pgbench {
                    pg_bin: tiers[0].pg_bin.clone(),
                    port: compute.port,
                    scratch: tiers[0].home().to_owned(),
                };
                let ran = pgbench.run(clients, Duration::from_secs(args.seconds), Some(&script))?;
                if number > 0 {
                    rates.push(ran.tps);
                }
            }
        }
        report.result(compared(
            json!({ "measure": "commits", "clients": clients }),
            &rates,
        )?);
    }
    computes.into_iter().try_for_each(Compute::stop)
}

fn compared(mut result: Value, rates: &[Samples; 2]) -> anyhow::Result<Value> {
    let [plain, secure] = rates.each_ref().map(|rates| rates.percentile(50.0));
    let (plain, secure) = plain.zip(secure).context("--rounds must be at least 1")?;
    result["plain_per_s"] = json!(plain.round());
    result["secure_per_s"] = json!(secure.round());
    result["ratio"] = json!(round(secure / plain));
    Ok(result)
}
