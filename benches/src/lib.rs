//! `lakebed bench NAME`: measures a private tier that it starts, and removes afterwards.
//!
//! Every benchmark prints one result per line on standard output, as JSON with `--json`; what it does meanwhile goes
//! to standard error. A result carries the machine, its load before and after, the build and the command, because a
//! number without them cannot be compared. Nothing here passes or fails by its time.

mod admin;
mod branch;
mod branch_alone;
mod chains;
mod cold_start;
mod commit;
mod compute;
mod cpu;
mod durable;
mod feeder;
mod gateway;
mod getpage;
mod idle;
mod idle_branches;
mod images;
mod ingest;
mod isolation;
mod lake;
mod links;
mod machine;
mod merges;
mod metrics;
mod open_loop;
mod order_entry;
mod pgbench;
mod ping;
mod pinned;
mod proxy;
mod redo;
mod replayed;
mod replica;
mod secure_tier;
mod security;
mod space;
mod spans;
mod sql;
mod stats;
mod stock;
mod synthetic;
mod tier;
mod tpcc;
mod wal_volume;
mod written_wal;

use std::path::Path;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use futures::future::LocalBoxFuture;
use lakebed_admin::signals::shutdown_on_signals;
use tier::TierArgs;

/// What is measured.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// The benchmark.
    #[command(subcommand)]
    pub command: BenchCommand,
}

/// The benchmarks.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure the time from starting a compute to its first query result.
    ColdStart(cold_start::ColdStartArgs),
    /// Compare a read replica's start with a primary's, and its lag with a stock streaming standby's.
    Replica(replica::ReplicaArgs),
    /// Compare a wake with a cold start and the gateway with PgBouncer, and measure its memory per connection.
    Gateway(gateway::GatewayArgs),
    /// Compare SQL workloads with replicated stock Postgres, with processor time and memory for each role.
    Sql(sql::SqlArgs),
    /// Run TPC-B on a database larger than every cache, and report throughput, memory and layers over time.
    Soak(sql::soak::SoakArgs),
    /// Compare lake exports and synced tables with COPY, and measure an export's lag; needs lakebed-lake.
    Lake(lake::LakeArgs),
    /// Compare single-row commits with stock Postgres and three synchronous WAL receivers.
    Commit(commit::CommitArgs),
    /// Compare commits and page reads with and without TLS and encryption at rest.
    Security(security::SecurityArgs),
    /// Compare TPC-B over slow network links with stock Postgres; run it through `benches/links`.
    Links(links::LinksArgs),
    /// Measure random page reads from a pageserver, and verify each page.
    Getpage(getpage::GetpageArgs),
    /// Measure read latency at half the peak rate, with and without compaction.
    Isolation(isolation::IsolationArgs),
    /// Measure WAL ingest throughput, up to the upload of layers.
    Ingest(ingest::IngestArgs),
    /// Measure how page image thresholds affect read latency and write volume.
    Images(images::ImagesArgs),
    /// Compare the WAL bytes sent per transaction with stock Postgres.
    WalVolume(wal_volume::WalVolumeArgs),
    /// Compare a TPC-C-like workload with stock Postgres and three synchronous WAL receivers.
    Tpcc(order_entry::OrderEntryArgs),
    /// Compare each node's processor time, store requests, open files and memory with many idle branches and with one.
    Idle(idle_branches::IdleBranchesArgs),
    /// Measure a safekeeper's memory and open files with many idle timelines.
    IdleTimelines(idle::IdleArgs),
    /// Measure branch creation time for small and large parents.
    Branch(branch::BranchBenchArgs),
    /// Measure storage use as the retention period shrinks.
    Space(space::SpaceArgs),
    /// Measure page reconstruction by page type, number of records and thread count.
    Redo(redo::RedoArgs),
}

impl BenchCommand {
    fn tier(&self) -> &TierArgs {
        match self {
            BenchCommand::ColdStart(args) => &args.tier,
            BenchCommand::Replica(args) => &args.tier,
            BenchCommand::Gateway(args) => &args.tier,
            BenchCommand::Sql(args) => &args.tier,
            BenchCommand::Soak(args) => &args.tier,
            BenchCommand::Lake(args) => &args.tier,
            BenchCommand::Commit(args) => &args.tier,
            BenchCommand::Security(args) => &args.tier,
            BenchCommand::Links(args) => &args.tier,
            BenchCommand::Getpage(args) => &args.tier,
            BenchCommand::Isolation(args) => &args.tier,
            BenchCommand::Images(args) => &args.tier,
            BenchCommand::Ingest(args) => &args.tier,
            BenchCommand::WalVolume(args) => &args.tier,
            BenchCommand::Tpcc(args) => &args.tier,
            BenchCommand::Idle(args) => &args.tier,
            BenchCommand::IdleTimelines(args) => &args.tier,
            BenchCommand::Branch(args) => &args.tier,
            BenchCommand::Redo(args) => &args.tier,
            BenchCommand::Space(args) => &args.tier,
        }
    }

    /// Where its tier stays.
    fn keep(&self) -> Option<&Path> {
        match self {
            BenchCommand::Getpage(args) => args.keep.as_deref(),
            _ => None,
        }
    }
}

/// Where results go.
#[derive(Debug)]
pub struct Report {
    as_json: bool,
    name: &'static str,
    machine: Value,
    load_before: String,
}

impl Report {
    /// Of one benchmark that begins now.
    fn begin(name: &'static str, as_json: bool) -> Report {
        Report {
            as_json,
            name,
            machine: machine::describe(),
            load_before: machine::load(),
        }
    }

    /// Prints one result, an object.
    fn result(&self, fields: Value) {
        let mut line = Map::new();
        line.insert("bench".to_owned(), json!(self.name));
        if let Value::Object(fields) = fields {
            line.extend(fields);
        }
        if !self.as_json {
            let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let parts: Vec<_> = line
                .iter()
                .map(|(key, value)| format!("{key}={}", text(value)))
                .collect();
            println!("{}", parts.join(" "));
            return;
        }
        line.insert("load_before".to_owned(), json!(self.load_before));
        line.insert("load_after".to_owned(), json!(machine::load()));
        line.insert("machine".to_owned(), self.machine.clone());
        line.insert("build".to_owned(), machine::build());
        line.insert("command".to_owned(), json!(machine::command()));
        println!("{}", Value::Object(line));
    }
}

/// Runs one, to its end or a signal.
pub fn run(args: BenchArgs, as_json: bool) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    // Boxed here, so that it is compiled with this crate's optimisation level and not with the caller's.
    Box::pin(async move {
        let shutdown = shutdown_on_signals()?;
        let signal = shutdown.clone();
        // Most measurements block, and end early only if their child processes get the signal too.
        tokio::spawn(async move {
            signal.cancelled().await;
            eprintln!("stopping after this measurement; another signal stops at once, without cleaning up");
        });
        let mut tier = tier::PrivateTier::prepare(args.command.tier(), args.command.keep())?;
        let measured = async {
            match &args.command {
                BenchCommand::ColdStart(args) => {
                    cold_start::run(args, &mut tier, &Report::begin("cold-start", as_json)).await
                }
                BenchCommand::Replica(args) => {
                    replica::run(args, &mut tier, &Report::begin("replica", as_json)).await
                }
                BenchCommand::Gateway(args) => {
                    gateway::run(args, &tier, &Report::begin("gateway", as_json)).await
                }
                BenchCommand::Sql(args) => sql::run(args, &mut tier, &Report::begin("sql", as_json)).await,
                BenchCommand::Soak(args) => {
                    sql::soak::run(args, &mut tier, &Report::begin("soak", as_json)).await
                }
                BenchCommand::Lake(args) => lake::run(args, &tier, &Report::begin("lake", as_json)),
                BenchCommand::Commit(args) => {
                    commit::run(args, &mut tier, &Report::begin("commit", as_json)).await
                }
                BenchCommand::Security(args) => {
                    security::run(args, &mut tier, &Report::begin("security", as_json)).await
                }
                BenchCommand::Links(args) => {
                    links::run(args, &mut tier, &Report::begin("links", as_json)).await
                }
                BenchCommand::Getpage(args) => {
                    getpage::run(args, &mut tier, &Report::begin("getpage", as_json)).await
                }
                BenchCommand::Isolation(args) => {
                    isolation::run(args, &mut tier, &Report::begin("isolation", as_json)).await
                }
                BenchCommand::Images(args) => {
                    images::run(args, &mut tier, &Report::begin("images", as_json)).await
                }
                BenchCommand::Ingest(args) => {
                    ingest::run(args, &mut tier, &Report::begin("ingest", as_json)).await
                }
                BenchCommand::WalVolume(args) => {
                    wal_volume::run(args, &mut tier, &Report::begin("wal-volume", as_json)).await
                }
                BenchCommand::Branch(args) => {
                    branch::run(args, &mut tier, &Report::begin("branch", as_json)).await
                }
                BenchCommand::Idle(args) => {
                    idle_branches::run(args, &mut tier, &Report::begin("idle", as_json)).await
                }
                BenchCommand::IdleTimelines(args) => {
                    idle::run(args, &mut tier, &Report::begin("idle-timelines", as_json)).await
                }
                BenchCommand::Tpcc(args) => {
                    order_entry::run(args, &mut tier, &Report::begin("tpcc", as_json)).await
                }
                BenchCommand::Space(args) => {
                    space::run(args, &mut tier, &Report::begin("space", as_json)).await
                }
                BenchCommand::Redo(args) => redo::run(args, &mut tier, &Report::begin("redo", as_json)).await,
            }
        };
        let result = shutdown.run_until_cancelled(measured).await;
        tier.stop().await;
        match result {
            // Ctrl-C also ends Postgres and pgbench, whose errors would only mislead.
            Some(result) if result.is_ok() || !shutdown.is_cancelled() => result,
            _ => Err(anyhow::anyhow!("stopped by a signal")),
        }
    })
}
