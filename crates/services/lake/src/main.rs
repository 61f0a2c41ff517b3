//! The lake worker: it runs the exports, synced tables and masked copies that the controllers assign to it.
//!
//! `worker` sends heartbeats and keeps a `task` for each job. A job reaches Postgres through the agent of its `endpoint`.
//! The worker has no state of its own: what a job has done is recorded in the lake table or in Postgres.

mod endpoint;
mod locations;
mod masked_copy;
mod scratch;
mod task;
mod worker;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, ensure};
use clap::Parser;
use lakebed_admin::signals::shutdown_on_signals;
use lakebed_admin::vitals::Process;
use lakebed_admin::{AdminServer, Health, telemetry};
use lakebed_allocator as _;
use lakebed_auth::Role;
use lakebed_daemon::lake::LakeConfig;
use lakebed_daemon::{any_local_port, check, read_config, say_ready, serve_admin};
use lakebed_placement::Name;
use lakebed_proto::v1;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;

use worker::Worker;

const VERSION: &str = env!("LAKEBED_VERSION");
const VERSION_AND_PROFILE: &str = concat!(env!("LAKEBED_VERSION"), " [", env!("LAKEBED_PROFILE"), "]");
const MIN_JOB_MEMORY_BYTES: u64 = 16 << 20;

/// Runs Lakebed's exports, synced tables and masked copies. `lakebed lake serve` starts this program.
#[derive(Debug, Parser)]
#[command(name = "lakebed-lake", version = VERSION_AND_PROFILE)]
struct Args {
    /// TOML configuration file; see docs/reference/configuration.md.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Validate the configuration and exit, without changing or contacting anything.
    #[arg(long)]
    check: bool,
    /// Exit when the parent process exits.
    #[arg(long)]
    stop_with_parent: bool,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> anyhow::Result<()> {
    if args.stop_with_parent {
        lakebed_daemon::stop_with_parent()?;
    }
    lakebed_daemon::open_files::allow_all();
    lakebed_fs::permissions::create_private_files();
    // The table libraries enable a second provider, so rustls cannot choose one.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    // Jobs have threads of their own, so that encoding files never delays a heartbeat.
    let jobs = Builder::new_multi_thread().enable_all().build()?;
    let own = Builder::new_current_thread().enable_all().build()?;
    let served = own.block_on(serve(&args.config, args.check, jobs.handle().clone()));
    // A job may stop at any point.
    jobs.shutdown_background();
    own.shutdown_background();
    served
}

async fn serve(path: &Path, only_check: bool, jobs: Handle) -> anyhow::Result<()> {
    let (node, config) = read_config::<LakeConfig>(path, "lake")?;
    let file = path.display();
    telemetry::init(node.log_format, "info,delta_kernel=warn,iceberg=warn")?;
    ensure!(
        !node.controllers.is_empty(),
        "{file}: set `controllers` in [node]"
    );
    ensure!(
        config.job_memory_bytes >= MIN_JOB_MEMORY_BYTES,
        "{file}: `job_memory_bytes` must be at least 16 MiB"
    );
    for allowed in config.allowed_locations.iter().flatten() {
        locations::validate(allowed).with_context(|| format!("{file}: `allowed_locations`"))?;
    }
    let name = match &config.name {
        Some(name) => name.parse::<Name>().with_context(|| format!("{file}: `name`"))?,
        None => Name::similar_to(
            &std::fs::read_to_string("/proc/sys/kernel/hostname")
                .context("cannot read the host name; set `name`")?,
        ),
    };
    let listen = config.admin_listen.unwrap_or_else(any_local_port);
    node.secure(Role::Lake, listen)?;
    if only_check {
        node.zone()?;
        check::addresses(listen, None)?;
        check::directory("data_dir", &config.data_dir)?;
        check::passed();
        return Ok(());
    }
    node.follow_trust(None);
    let shutdown = shutdown_on_signals()?;
    let info = v1::LakeWorkerInfo {
        name: name.into(),
        zone: node.zone()?,
        version: VERSION.to_owned(),
        max_jobs: config.max_jobs.get(),
        ..Default::default()
    };
    let process = Process {
        version: VERSION.to_owned(),
        data_dir: Some(config.data_dir.clone()),
        has_heartbeats: true,
        ..Process::default()
    };
    let worker = Arc::new(Worker::new(info, config, node, jobs)?);
    let (health, status) = (worker.clone(), worker.clone());
    let source = (
        move || Health::from(health.trouble()),
        move || status.status_json(),
    );
    let server = AdminServer::new(source, worker.metrics()).with_process(process);
    let admin = serve_admin(listen, server, CancellationToken::new()).await?;
    say_ready(admin, admin);
    shutdown.run_until_cancelled(worker.send_heartbeats()).await;
    worker.stop().await;
    Ok(())
}
