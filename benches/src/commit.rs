//! What a commit costs: pgbench updates one row by its key.
//!
//! The tier and stock Postgres, once with receivers and once alone, take turns in one run, each idle while the others
//! work, so that all see the same machine. All flush to disk for real: the tier on two of three safekeepers, stock
//! Postgres itself, and on two of three receivers if it has any. Settings are the defaults of each, but for
//! checkpoints, which do not fall into a turn. Before the turns of each number of clients all warm up: the tier
//! finds out then whether commits should wait for each other.
//!
//! `--round-trip-us` puts those who receive WAL at a distance, safekeepers and stock Postgres's receivers alike: a proxy in
//! front of each keeps what passes for half of that, in both directions.
//!
//! Ways to send WAL are compared with each other by `--wire-wal auto,plain`: each gets a compute and a branch of its own, and
//! they take turns like the systems.

use std::time::Duration;

use clap::Args;
use lakebed_agent::tenant::BRANCH;
use lakebed_proposer::config::WireWal;
use postgres::Client;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::Report;
use super::compute::Compute;
use super::pgbench::Pgbench;
use super::proxy::Proxy;
use super::spans::Counters;
use super::stats::{Samples, round};
use super::stock::Stock;
use super::tier::{PrivateTier, TierArgs};

const ROWS: u32 = 100_000;
pub const SETTINGS: [&str; 3] = ["checkpoint_timeout=1h", "max_wal_size=16GB", "autovacuum=off"];

/// Its options.
#[derive(Debug, Args)]
pub struct CommitArgs {
    /// Duration of each measurement, in seconds or with a unit.
    #[arg(long, default_value_t = 8, value_name = "DURATION", value_parser = lakebed_input::seconds)]
    pub seconds: u64,
    /// Number of measurements of each configuration.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Warm-up time of each system, in seconds or with a unit.
    #[arg(long, default_value_t = 6, value_name = "DURATION", value_parser = lakebed_input::seconds)]
    pub warm_up_seconds: u64,
    /// Client counts to measure, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,8,16,64", value_parser = clap::value_parser!(u32).range(1..))]
    pub clients: Vec<u32>,
    /// Simulated round-trip time to each WAL receiver, in microseconds; 0 adds no delay.
    #[arg(long, default_value_t = 0)]
    pub round_trip_us: u64,
    /// Postgres setting for the compute, such as `commit_delay=0`; repeatable.
    #[arg(long = "set", value_name = "NAME=VALUE")]
    pub settings: Vec<String>,
    /// WAL compression modes to compare: auto, compact, plain.
    #[arg(long, value_delimiter = ',', default_value = "auto")]
    pub wire_wal: Vec<WireWal>,
    /// Skip the comparison with stock Postgres.
    #[arg(long)]
    pub no_stock: bool,
    #[command(flatten)]
    pub tier: TierArgs,
}

pub async fn run(args: &CommitArgs, tier: &mut PrivateTier, report: &Report) -> anyhow::Result<()> {
    if args.round_trip_us > 0 {
        for (number, port) in (1..).zip(tier.directory.layout.safekeeper_ports.clone()) {
            let proxy = Proxy::far(port, args.one_way())?;
            let name = format!("safekeeper-{number}");
            tier.told.advertise.insert(name, proxy.address.to_string());
        }
    }
    tier.start().await?;
    let tier = &*tier;
    for way in args.wire_wal.iter().skip(1) {
        tier.create_branch(&way.to_string()).await?;
    }
    block_in_place(|| measure(args, tier, report))
}

impl CommitArgs {
    fn one_way(&self) -> Duration {
        Duration::from_micros(self.round_trip_us) / 2
    }

    /// Where a receiver finds stock Postgres.
    fn way_to(&self, port: u16) -> anyhow::Result<u16> {
        match self.round_trip_us {
            0 => Ok(port),
            _ => Ok(Proxy::far(port, self.one_way())?.address.port()),
        }
    }
}

pub fn load(client: &mut Client) -> anyhow::Result<()> {
    client.batch_execute(&format!(
        "create table counters (id int primary key, n bigint not null) with (fillfactor = 50);
         insert into counters select id, 0 from generate_series(1, {ROWS}) id;"
    ))?;
    // Outside of the block above, which is one transaction.
    client.batch_execute("vacuum counters")?;
    client.batch_execute("checkpoint")?;
    Ok(())
}

/// Writes the pgbench script.
pub fn script(tier: &PrivateTier) -> std::io::Result<std::path::PathBuf> {
    let path = tier.home().join("update.sql");
    std::fs::write(
        &path,
        format!("\\set id random(1, {ROWS})\nupdate counters set n = n + 1 where id = :id;\n"),
    )?;
    Ok(path)
}

fn measure(args: &CommitArgs, tier: &PrivateTier, report: &Report) -> anyhow::Result<()> {
    let script = script(tier)?;
    let own: Vec<&str> = SETTINGS
        .into_iter()
        .chain(args.settings.iter().map(String::as_str))
        .collect();
    let mut systems = Vec::new();
    for (number, way) in args.wire_wal.iter().enumerate() {
        let branch = if number == 0 {
            BRANCH.to_owned()
        } else {
            way.to_string()
        };
        let mut compute = Compute::spawn_with(tier, &branch, &own, &[format!("--wire-wal={way}")])?;
        load(&mut compute.first_answer()?.0)?;
        systems.push(System::Tier(compute, *way));
    }
    if !args.no_stock {
        let mut stock = Stock::start(tier, "stock", &SETTINGS)?;
        let way = || args.way_to(stock.port);
        let ways = [way()?, way()?, way()?];
        stock.receive(ways)?;
        load(&mut stock.connect()?)?;
        let alone = Stock::start(tier, "stock-alone", &SETTINGS)?;
        load(&mut alone.connect()?)?;
        systems.push(System::Stock(stock, "stock-any-2-of-3"));
        systems.push(System::Stock(alone, "stock-alone"));
    }
    for &clients in &args.clients {
        let pgbench = |system: &System| Pgbench {
            pg_bin: tier.pg_bin.clone(),
            port: system.port(),
            scratch: tier.home().to_owned(),
        };
        for system in systems.iter().filter(|_| args.warm_up_seconds > 0) {
            eprintln!("{clients} clients, {} warms up", system.name());
            pgbench(system).run(clients, Duration::from_secs(args.warm_up_seconds), Some(&script))?;
        }
        let mut all: Vec<Measured> = systems.iter().map(|_| Measured::default()).collect();
        for round in 1..=args.rounds {
            for (system, measured) in systems.iter().zip(&mut all) {
                eprintln!("{clients} clients, round {round}, {}", system.name());
                let before = system.counters(tier)?;
                let ran = pgbench(system).run(clients, Duration::from_secs(args.seconds), Some(&script))?;
                if let (Some(before), Some(now)) = (before, system.counters(tier)?) {
                    measured.spans = now.spans_since(&before);
                }
                measured.tps.push(ran.tps);
                measured.latencies = std::mem::take(&mut measured.latencies).with(ran.latencies_ms);
            }
        }
        for (system, measured) in systems.iter().zip(all) {
            let Measured {
                tps,
                latencies,
                spans,
            } = measured;
            report.result(json!({
                "system": system.name(),
                "clients": clients,
                "tps": tps.percentile(50.0).map(round),
                "p50_ms": latencies.percentile(50.0),
                "p99_ms": latencies.percentile(99.0),
                "rounds": args.rounds,
                "seconds": args.seconds,
                "round_trip_us": args.round_trip_us,
                "wire_wal": system.wire_wal(),
                // Of the last turn.
                "spans": spans,
            }));
        }
    }
    for system in systems {
        if let System::Tier(compute, _) = system {
            compute.stop()?;
        }
    }
    Ok(())
}

/// One of those that take turns.
enum System {
    Tier(Compute, WireWal),
    Stock(Stock, &'static str),
}

impl System {
    fn name(&self) -> &'static str {
        match self {
            System::Tier(..) => "lakebed",
            System::Stock(_, name) => name,
        }
    }

    fn port(&self) -> u16 {
        match self {
            System::Tier(compute, _) => compute.port,
            System::Stock(stock, _) => stock.port,
        }
    }

    fn wire_wal(&self) -> Option<String> {
        match self {
            System::Tier(_, way) => Some(way.to_string()),
            System::Stock(..) => None,
        }
    }

    fn counters(&self, tier: &PrivateTier) -> anyhow::Result<Option<Counters>> {
        match self {
            System::Tier(compute, _) => Counters::now(tier, compute).map(Some),
            System::Stock(..) => Ok(None),
        }
    }
}

/// What one did in its turns.
#[derive(Default)]
struct Measured {
    tps: Samples,
    latencies: Samples,
    spans: Value,
}
