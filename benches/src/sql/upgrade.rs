//! Major-version upgrades to the newest installed Postgres. Each switch is of a new branch, with an agent in this process.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lakebed_agent::computes::{Common, Wanted};
use lakebed_agent::endpoints::Agent;
use lakebed_agent::target::Target;
use lakebed_agent::tenant::TENANT;
use lakebed_pghost::initdb::Initial;
use lakebed_pghost::installed;
use lakebed_pghost::programs::version_of;
use lakebed_proto::v1;
use lakebed_types::PgVersion;
use serde_json::{Value, json};

use super::rounds::{Comparison, Side, Turn, Work, alternate};
use super::usage::System;
use super::{Bench, accounts, connect, expect, wait};
use crate::stock::Stock;

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
const COUNT: &str = "select count(*) from pgbench_accounts";

/// The newest installed version, if it is later than the tier's.
pub fn target(old_bin: &Path) -> Option<(PgVersion, PathBuf)> {
    let old = version_of(old_bin).ok()?;
    let mut later = PgVersion::ALL
        .into_iter()
        .rev()
        .take_while(|version| *version > old);
    later.find_map(|version| Some((version, installed::of_version(version)?)))
}

/// The longest time without an answer, against that of stock `pg_upgrade --link` with its stop and start.
pub fn downtime(bench: &Bench<'_>) -> anyhow::Result<Comparison> {
    compare(bench, "stock pg_upgrade --link", |upgrades, side| match side {
        Side::Measured => upgrades.switch(bench.args.scale, "downtime_seconds"),
        Side::Baseline => upgrades.stock(),
    })
}

/// A whole switch, with its rehearsal and statistics, against one of a tenth of the rows.
pub fn scaling(bench: &Bench<'_>) -> anyhow::Result<Comparison> {
    compare(bench, "a tenth of the rows", |upgrades, side| {
        let tenth = bench.args.scale.div_ceil(10);
        upgrades.switch(if side == Side::Measured { 10 * tenth } else { tenth }, "seconds")
    })
}

fn compare(
    bench: &Bench<'_>,
    against: &'static str,
    turn: impl Fn(&mut Upgrades<'_>, Side) -> anyhow::Result<Turn>,
) -> anyhow::Result<Comparison> {
    let (version, new_bin) =
        target(&bench.tier.pg_bin).context("install a later major version of Postgres, or add it to PATH")?;
    wait(bench.tier.start())?;
    let mut upgrades = Upgrades {
        agent: start_agent(bench)?,
        bench,
        version,
        new_bin,
        branches: 0,
    };
    let rounds = alternate(bench.args.rounds, |side| turn(&mut upgrades, side));
    wait(upgrades.agent.stop());
    Ok(Comparison {
        against,
        unit: "upgrade",
        conditions: json!({ "scale": bench.args.scale, "to": version.major() }),
        rounds: rounds?,
    })
}

fn start_agent(Bench { tier, .. }: &Bench<'_>) -> anyhow::Result<Arc<Agent>> {
    let listener = wait(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
    let info = v1::AgentInfo {
        name: "bench".to_owned(),
        address: listener.local_addr()?.to_string(),
        max_computes: 10,
        ..Default::default()
    };
    let common = Common {
        controller: tier.directory.layout.controller(),
        directory: tier.directory.path.join("computes"),
        logs: tier.directory.logs(),
        pg_bin: Some(tier.pg_bin.clone()),
        run_as: tier.run_as.clone(),
        shim: None,
        local_cache_bytes: None,
        encrypt_scratch: false,
        settings: Vec::new(),
    };
    let agent = Agent::new(info, common)?;
    // These benchmarks are of cold starts.
    agent.limit_kept_files(0);
    tokio::spawn(agent.clone().serve(listener, false));
    let began = Instant::now();
    while let Some(trouble) = agent.trouble() {
        ensure!(
            began.elapsed() < Duration::from_secs(60),
            "the agent is not ready: {trouble}"
        );
        std::thread::sleep(PROBE_INTERVAL);
    }
    Ok(agent)
}

fn output_of(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {output:?}");
    Ok(output.stdout)
}

struct Upgrades<'a> {
    bench: &'a Bench<'a>,
    agent: Arc<Agent>,
    version: PgVersion,
    new_bin: PathBuf,
    branches: u32,
}

impl Upgrades<'_> {
    /// The speed is the inverse of the figure `timed`.
    fn switch(&mut self, scale: u32, timed: &str) -> anyhow::Result<Turn> {
        self.branches += 1;
        let (bench, name) = (self.bench, format!("upgrade-{}", self.branches));
        wait(bench.tier.create_branch(&name))?;
        let compute = wait(
            self.agent
                .start_by_hand(Target::new(TENANT, &name), Wanted::default()),
        )?;
        let port = u16::try_from(compute.port)?;
        bench.pgbench(port).initialize(scale)?;
        bench.pgbench(port).checkpoint()?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args([
            "--json",
            "branch",
            "upgrade",
            &name,
            "--switch",
            "--to",
            &self.version.to_string(),
        ]);
        command.args(["--connect", &bench.tier.connect(&name)]);
        let turn = bench.turn(System::Lakebed, || {
            let (began, mut client) = (Instant::now(), connect(port)?);
            let upgrade = std::thread::spawn(move || output_of(&mut command));
            let is_running = || {
                std::thread::sleep(PROBE_INTERVAL);
                !upgrade.is_finished()
            };
            let mut answered = Instant::now();
            while is_running() && client.batch_execute("select").is_ok() {
                answered = Instant::now();
            }
            while is_running() && connect(port).is_err() {}
            let downtime = answered.elapsed();
            let result: Value =
                serde_json::from_slice(&upgrade.join().ok().context("the upgrade panicked")??)?;
            let figures = std::collections::BTreeMap::from([
                ("seconds", began.elapsed().as_secs_f64()),
                ("downtime_seconds", downtime.as_secs_f64()),
                ("new_bytes", result["new_bytes"].as_f64().context("no new_bytes")?),
            ]);
            Ok(Work {
                speed: figures[timed].recip(),
                figures,
            })
        })?;
        expect(&mut connect(port)?, COUNT, accounts(scale))?;
        Ok(turn)
    }

    /// `initdb` runs beforehand, as an operator would do it.
    fn stock(&self) -> anyhow::Result<Turn> {
        let (bench, tier) = (self.bench, &*self.bench.tier);
        let old = Stock::start(tier, "stock-old", &[])?;
        bench.pgbench(old.port).initialize(bench.args.scale)?;
        // Postgres 15.20 gives every column an option that stock `pg_upgrade` to an earlier release fails on.
        old.connect()?
            .batch_execute("update pg_attribute set attoptions = null where attrelid >= 16384")?;
        bench.pgbench(old.port).checkpoint()?;
        let new = Initial::make(&self.new_bin, tier.home().join("stock-new"), tier.owner)?;
        let mut command = Command::new(self.new_bin.join("pg_upgrade"));
        let jobs = std::thread::available_parallelism()?.get().min(4).to_string();
        command
            .current_dir(new.home())
            .args(["--link", "--username=postgres", "--jobs", &jobs]);
        command.arg("-b").arg(&tier.pg_bin).arg("-D").arg(new.data());
        if let Some((uid, gid)) = tier.owner {
            command.uid(uid).gid(gid);
        }
        // Both directories are deleted after the measurement.
        let mut kept = None;
        let turn = bench.turn(System::Stock, || {
            Work::timed(1, || {
                let old = old.stop()?;
                output_of(command.arg("-d").arg(old.data()))?;
                kept = Some((Stock::start_with(&self.new_bin, tier, new, &[])?, old));
                Ok(())
            })
        })?;
        let (upgraded, _old) = kept.context("stock Postgres did not start")?;
        expect(&mut upgraded.connect()?, COUNT, accounts(bench.args.scale))?;
        Ok(turn)
    }
}
