//! What the gateway costs: a wake beside a cold start, select-only pgbench beside PgBouncer in session mode, and the memory of
//! idle connections. Each pair takes turns. The agent runs in this process, on the gateway's host, as in `lakebed up`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use lakebed_agent::computes::{Common, Wanted};
use lakebed_agent::endpoints::Agent;
use lakebed_agent::tenant::{BRANCH, first_branch};
use lakebed_control_client::controller::told;
use lakebed_control_client::endpoint::control;
use lakebed_proto::v1::{self, EndpointAction};
use postgres::{Client, NoTls};
use serde_json::json;
use tokio::task::block_in_place;

use super::Report;
use super::compute::Compute;
use super::pgbench::Pgbench;
use super::stats::{Samples, round};
use super::tier::{PrivateTier, TierArgs, free_port};

/// Idle connections are opened this many at a time and then parked, since Postgres could not hold them all.
const BATCH: usize = 500;

/// Its options.
#[derive(Debug, Args)]
pub struct GatewayArgs {
    /// Number of wakes, and of cold starts.
    #[arg(long, default_value_t = 40)]
    pub runs: u32,
    /// Numbers of pgbench clients.
    #[arg(long, value_delimiter = ',', default_value = "1,16", value_name = "N,...")]
    pub clients: Vec<u32>,
    /// Duration of each pgbench run, in seconds or with a unit.
    #[arg(long, default_value_t = 5, value_name = "DURATION", value_parser = lakebed_input::seconds)]
    pub seconds: u64,
    /// Number of pgbench runs for each route; the median is reported.
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
    /// Number of idle connections.
    #[arg(long, default_value_t = 10_000)]
    pub connections: usize,
    /// The PgBouncer program.
    #[arg(long, default_value = "/usr/sbin/pgbouncer", value_name = "FILE")]
    pub pgbouncer: std::path::PathBuf,
    #[command(flatten)]
    pub tier: TierArgs,
}

pub async fn run(args: &GatewayArgs, tier: &PrivateTier, report: &Report) -> anyhow::Result<()> {
    ensure!(
        args.pgbouncer.is_file(),
        "{} does not exist: install pgbouncer, or pass --pgbouncer",
        args.pgbouncer.display()
    );
    tier.start().await?;
    let (agent, port) = start_agent(tier, Vec::new()).await?;
    let measured = async {
        wakes(args.runs, port, tier, report).await?;
        let compute = agent
            .start_by_hand(first_branch(), Wanted::default())
            .await
            .map_err(told)?;
        block_in_place(|| selects(args, (port, compute.port.try_into()?), tier, report))?;
        act(tier, EndpointAction::ForceSuspend).await?;
        idle_connections(args.connections, port, tier, report).await
    };
    let measured = measured.await;
    agent.stop().await;
    measured
}

/// Also starts the gateway, and returns its port.
pub(crate) async fn start_agent(
    tier: &PrivateTier,
    settings: Vec<String>,
) -> anyhow::Result<(Arc<Agent>, u16)> {
    let layout = &tier.directory.layout;
    let info = v1::AgentInfo {
        name: "local".to_owned(),
        address: layout.supervisor(),
        max_computes: 1,
        ..Default::default()
    };
    let common = Common {
        controller: layout.controller(),
        directory: tier.directory.path.join("computes"),
        logs: tier.directory.logs(),
        pg_bin: Some(tier.pg_bin.clone()),
        run_as: tier.run_as.clone(),
        shim: None,
        local_cache_bytes: None,
        encrypt_scratch: false,
        settings,
    };
    let agent = Agent::new(info, common)?;
    // These benchmarks are of cold starts.
    agent.limit_kept_files(0);
    tokio::spawn(
        agent
            .clone()
            .serve(tokio::net::TcpListener::bind(layout.supervisor()).await?, false),
    );
    tier.start_gateway().await?;
    let [port, _] = layout.gateway_ports.context("no gateway")?;
    Ok((agent, port))
}

pub(crate) async fn act(tier: &PrivateTier, action: EndpointAction) -> anyhow::Result<()> {
    let mut controller = tier.controller().await?;
    controller
        .control_endpoint(control(BRANCH, action))
        .await
        .map(drop)
        .map_err(told)
}

/// A backend that is exiting may refuse a suspension for a moment.
async fn suspend(tier: &PrivateTier) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match act(tier, EndpointAction::Suspend).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(20)).await,
            result => return result,
        }
    }
}

fn ratio(a: &Samples, b: &Samples) -> Option<f64> {
    Some(round(a.percentile(50.0)? / b.percentile(50.0)?))
}

async fn wakes(runs: u32, port: u16, tier: &PrivateTier, report: &Report) -> anyhow::Result<()> {
    eprintln!("{runs} wakes and cold starts");
    let url = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres@{BRANCH}");
    let (mut cold, mut wake) = (Samples::default(), Samples::default());
    for run in 0..=runs {
        let times = block_in_place(|| {
            let mut compute = Compute::spawn(tier, BRANCH, &[])?;
            let cold = compute.first_answer()?.1;
            compute.stop()?;
            let began = Instant::now();
            let mut client = Client::connect(&url, NoTls)?;
            client.simple_query("select 1")?;
            anyhow::Ok([cold, began.elapsed()].map(|time| time.as_secs_f64() * 1e3))
        })?;
        suspend(tier).await?;
        // The first ones find nothing in the caches of the operating system.
        if run > 0 {
            cold.push(times[0]);
            wake.push(times[1]);
        }
    }
    report.result(json!({
        "measure": "wake",
        "runs": runs,
        "wake_p50_ms": wake.percentile(50.0),
        "wake_p99_ms": wake.percentile(99.0),
        "cold_start_p50_ms": cold.percentile(50.0),
        "cold_start_p99_ms": cold.percentile(99.0),
        "ratio": ratio(&wake, &cold),
    }));
    Ok(())
}

/// Killed when dropped.
struct Bouncer(Child, u16);

impl Bouncer {
    fn start(args: &GatewayArgs, server: u16, tier: &PrivateTier) -> anyhow::Result<Bouncer> {
        let (port, clients) = (free_port()?, args.clients.iter().max().unwrap_or(&1));
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={server}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = trust\nauth_file = pgbouncer.users\npool_mode = session\ndefault_pool_size = {clients}\n"
        );
        for (name, text) in [
            ("pgbouncer.ini", settings.as_str()),
            ("pgbouncer.users", "\"postgres\" \"\"\n"),
        ] {
            lakebed_fs::atomic::replace_with_mode(&tier.home().join(name), text.as_bytes(), 0o644)?;
        }
        let mut command = Command::new(&args.pgbouncer);
        command
            .arg("pgbouncer.ini")
            .current_dir(tier.home())
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        if let Some((uid, gid)) = tier.owner {
            command.uid(uid).gid(gid);
        }
        let mut bouncer = Bouncer(command.spawn().context("starting PgBouncer")?, port);
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            ensure!(bouncer.0.try_wait()?.is_none(), "PgBouncer failed to start");
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(bouncer)
    }
}

impl Drop for Bouncer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn selects(
    args: &GatewayArgs,
    (gateway, direct): (u16, u16),
    tier: &PrivateTier,
    report: &Report,
) -> anyhow::Result<()> {
    let bouncer = Bouncer::start(args, direct, tier)?;
    let at = |port| Pgbench {
        pg_bin: tier.pg_bin.clone(),
        port,
        scratch: tier.home().to_owned(),
    };
    at(direct).initialize(5)?;
    let routes = [
        (gateway, format!("postgres@{BRANCH}")),
        (bouncer.1, "postgres".to_owned()),
        (direct, "postgres".to_owned()),
    ];
    for &clients in &args.clients {
        eprintln!("select-only pgbench, {clients} clients");
        let mut tps = [(); 3].map(|()| Samples::default());
        for _ in 0..args.rounds {
            for ((port, database), tps) in routes.iter().zip(&mut tps) {
                tps.push(
                    at(*port)
                        .select_only(database, clients, Duration::from_secs(args.seconds))?
                        .tps,
                );
            }
        }
        report.result(json!({
            "measure": "select-only",
            "clients": clients,
            "gateway_tps": tps[0].percentile(50.0),
            "pgbouncer_tps": tps[1].percentile(50.0),
            "direct_tps": tps[2].percentile(50.0),
            "ratio": ratio(&tps[0], &tps[1]),
        }));
    }
    Ok(())
}

/// A logged-in connection that costs this process only a socket.
fn log_in(port: u16) -> anyhow::Result<TcpStream> {
    let parameters = format!("\0\x03\0\0user\0postgres\0database\0postgres@{BRANCH}\0\0");
    let mut socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.write_all(
        &[
            &(parameters.len() as u32 + 4).to_be_bytes(),
            parameters.as_bytes(),
        ]
        .concat(),
    )?;
    loop {
        let mut header = [0; 5];
        socket.read_exact(&mut header)?;
        let [tag, length @ ..] = header;
        let mut body = vec![0; u32::from_be_bytes(length).saturating_sub(4) as usize];
        socket.read_exact(&mut body)?;
        match tag {
            b'Z' => return Ok(socket),
            b'E' => bail!(
                "the login failed: {}",
                String::from_utf8_lossy(&body).replace('\0', " ")
            ),
            _ => {}
        }
    }
}

fn gateway_memory(tier: &PrivateTier) -> anyhow::Result<u64> {
    let argument = format!("--config={}\0", tier.directory.config("gateway").display());
    let read = |process: &std::fs::DirEntry, file| {
        std::fs::read_to_string(process.path().join(file)).unwrap_or_default()
    };
    let gateway = std::fs::read_dir("/proc")?
        .flatten()
        .find(|process| read(process, "cmdline").contains(&argument));
    let status = read(&gateway.context("the gateway is not running")?, "status");
    let kib = status.lines().find_map(|line| {
        line.strip_prefix("VmRSS:")?
            .trim()
            .strip_suffix(" kB")?
            .parse::<u64>()
            .ok()
    });
    Ok(kib.context("no VmRSS")? * 1024)
}

async fn idle_connections(
    count: usize,
    port: u16,
    tier: &PrivateTier,
    report: &Report,
) -> anyhow::Result<()> {
    eprintln!("{count} idle connections");
    let change = v1::EndpointChange {
        idle_policy: v1::IdlePolicy::Park.into(),
        set: [("max_connections".to_owned(), (BATCH + 20).to_string())].into(),
        ..Default::default()
    };
    let request = v1::UpdateEndpointRequest {
        name: BRANCH.to_owned(),
        change: Some(change),
    };
    tier.controller()
        .await?
        .update_endpoint(request)
        .await
        .map_err(told)?;
    let (before, mut sockets) = (gateway_memory(tier)?, Vec::new());
    while sockets.len() < count {
        suspend(tier).await?;
        for _ in 0..BATCH.min(count - sockets.len()) {
            sockets.push(block_in_place(|| log_in(port))?);
        }
        eprintln!("{} of {count} are open", sockets.len());
    }
    let growth = gateway_memory(tier)?.saturating_sub(before);
    for socket in &sockets {
        socket.set_nonblocking(true)?;
        let is_silent = socket
            .peek(&mut [0])
            .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
        ensure!(is_silent, "the gateway has closed an idle connection");
    }
    report.result(json!({ "measure": "memory", "connections": count, "bytes_per_connection": growth.checked_div(count as u64) }));
    Ok(())
}
