//! `lakebed lake serve`. The worker is a program of its own, so that building this one compiles no Arrow.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use clap::Args;
use lakebed_agent::layout::{self, Layout, Public};
use serde_json::{Value, json};

const PROGRAM: &str = "lakebed-lake";

#[derive(Debug, Args)]
pub struct ServeArgs {
    /// TOML configuration file; see docs/reference/configuration.md. Default: serve the tier of `lakebed up`.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory of a running `lakebed up`. Default: as for that command.
    #[arg(long, conflicts_with = "config")]
    pub dir: Option<PathBuf>,
    /// Exit when the parent process exits.
    #[arg(long)]
    pub stop_with_parent: bool,
    /// Validate the configuration and exit, without changing or contacting anything.
    #[arg(long, requires = "config", conflicts_with = "dir")]
    pub check: bool,
}

/// Replaces this process by the worker.
pub fn serve(args: ServeArgs) -> anyhow::Result<()> {
    let program = program()?;
    let config = match args.config {
        Some(config) => config,
        None => {
            let directory = layout::directory(args.dir.as_deref())?;
            let mut config = local_config(&directory, &layout::read_for_client(&directory)?);
            if Public::read(&directory)?.is_some() {
                config["node"]["credentials"] = json!(Public::credentials(&directory).join("lake"));
            }
            let text = toml::to_string(&config)?;
            // `lake.toml` belongs to the worker of `lakebed up --lake`.
            let path = directory.join("config/lake-serve.toml");
            std::fs::write(&path, text).with_context(|| {
                format!(
                    "cannot write {}; run this as the user of `lakebed up`",
                    path.display()
                )
            })?;
            path
        }
    };
    let mut command = Command::new(&program);
    command.arg("--config").arg(config);
    command.args(args.stop_with_parent.then_some("--stop-with-parent"));
    command.args(args.check.then_some("--check"));
    Err(command.exec()).with_context(|| format!("cannot run {}", program.display()))
}

/// The configuration of a worker in the directory of `lakebed up`.
pub fn local_config(directory: &Path, layout: &Layout) -> Value {
    json!({
        "node": { "controllers": layout.controllers() },
        "lake": {
            "name": "local",
            "data_dir": directory.join("lake"),
            "secrets_dir": directory.join("config/lake-secrets"),
        },
    })
}

/// The worker's program: beside this one, or on `PATH`.
pub fn program() -> anyhow::Result<PathBuf> {
    let own = env::current_exe()
        .ok()
        .and_then(|own| Some(own.parent()?.to_owned()));
    let path = env::var_os("PATH").unwrap_or_default();
    // A relative entry would run whatever is in the working directory.
    let directories = own
        .into_iter()
        .chain(env::split_paths(&path).filter(|entry| entry.is_absolute()));
    let mut candidates = directories.map(|directory| directory.join(PROGRAM));
    candidates.find(|candidate| candidate.is_file()).with_context(|| {
        format!(
            "the program {PROGRAM} is neither beside lakebed nor on PATH. The Debian package has it; from source, use \
             `./run --lake` or `cargo install --locked --features postgres-19 --path crates/services/lake`"
        )
    })
}
