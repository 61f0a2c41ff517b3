//! Prints what each workload costs early and late in its life.

use clap::Parser;
use lakebed_storage_sim::{DAY, Period, Scenario, Workload};

/// Simulates a branch's layers. Traffic is the daily mean of the first and the last days.
#[derive(Parser)]
struct Arguments {
    /// Size of the database in GB.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    gb: u32,
    /// GB of WAL a day.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    daily_gb: u32,
    /// Shards of the tenant.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=128))]
    shards: u8,
    /// Days to simulate.
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u32).range(1..=1000))]
    days: u32,
    /// Days of history.
    #[arg(long, default_value_t = 7)]
    retention_days: u32,
    /// Days over which traffic is averaged.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    mean_days: u32,
    /// Add daily branches and snapshots.
    #[arg(long)]
    branches: bool,
    /// Flush as for a branch with a standby.
    #[arg(long)]
    standby: bool,
    /// Plan compactions as release 0.2.0 did.
    #[arg(long)]
    released: bool,
    /// Print every day.
    #[arg(long)]
    daily: bool,
    /// uniform, skewed, appends, queue, reload or trickle [default: all]
    #[arg(value_parser = workload)]
    workloads: Vec<Workload>,
}

fn workload(name: &str) -> Result<Workload, &'static str> {
    let has_name = |workload: &Workload| format!("{workload:?}").eq_ignore_ascii_case(name);
    Workload::ALL.into_iter().find(has_name).ok_or("unknown workload")
}

fn main() {
    let arguments = Arguments::parse();
    let sizes = (f64::from(arguments.gb) * 1e9, f64::from(arguments.daily_gb) * 1e9);
    println!(
        "workload  day    up GB  down GB  PUT+LIST      GET  stored GB  layers  partitions  history  writes  pinned  manifest MB  memory MB"
    );
    let is_wanted =
        |workload: &Workload| arguments.workloads.is_empty() || arguments.workloads.contains(workload);
    for workload in Workload::ALL.into_iter().filter(is_wanted) {
        let mut scenario = Scenario::of(workload, arguments.shards, sizes, arguments.days);
        scenario.has_branches = arguments.branches;
        scenario.flush.limits_replay = arguments.standby;
        scenario.retention = f64::from(arguments.retention_days) * DAY;
        if arguments.released {
            scenario.released_planner_until = f64::INFINITY;
        }
        let days = scenario.run(arguments.days, DAY);
        let mean = arguments.mean_days.min(arguments.days) as usize;
        for day in (mean..=days.len()).filter(|day| arguments.daily || [mean, days.len()].contains(day)) {
            print(workload, &days[..day], mean);
        }
    }
}

fn print(workload: Workload, days: &[Period], mean_days: usize) {
    let mean = |of: fn(&Period) -> u64| {
        days.iter().rev().take(mean_days).map(of).sum::<u64>() as f64 / mean_days as f64
    };
    let last = days[days.len() - 1];
    println!(
        "{:8} {:4} {:8.2} {:8.2} {:9.0} {:8.0} {:10.1} {:7} {:11} {:8} {:7} {:7} {:12.2} {:10.0}",
        format!("{workload:?}").to_lowercase(),
        days.len(),
        mean(|day| day.uploaded) / 1e9,
        mean(|day| day.downloaded) / 1e9,
        mean(|day| day.writes),
        mean(|day| day.reads),
        last.stored as f64 / 1e9,
        last.layers,
        last.partitions,
        last.longest_history,
        days.iter()
            .map(|day| day.history_writes)
            .max()
            .unwrap_or_default(),
        days.iter().map(|day| day.pinned_writes).max().unwrap_or_default(),
        last.manifest as f64 / 1e6,
        last.memory as f64 / 1e6,
    );
}
