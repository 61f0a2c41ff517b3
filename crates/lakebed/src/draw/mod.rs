//! `lakebed draw WHAT`: pictures of what the tier tells and of what was measured, as SVG on standard output.

mod chains;
mod chart;
mod layer_source;
mod layers;
mod sql;
mod svg;
mod sweep;

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};

use crate::cli::ClientArgs;

/// What is drawn.
#[derive(Debug, Args)]
pub struct DrawArgs {
    #[command(subcommand)]
    pub command: DrawCommand,
}

#[derive(Debug, Subcommand)]
pub enum DrawCommand {
    /// Draw a branch's layers by key and LSN, from a running tier or a pageserver's /v1/layers response.
    Layers(LayersArgs),
    /// Draw the number of records replayed per page, from `lakebed bench getpage --json`.
    Chains(ResultsArgs),
    /// Draw read cost and write volume by image threshold, from `lakebed bench images --json`.
    Images(ResultsArgs),
    /// Draw the speed of SQL workloads relative to their baselines, from `lakebed bench sql --json`.
    Sql(ResultsArgs),
}

#[derive(Debug, Args)]
pub struct LayersArgs {
    /// File with a /v1/layers response. Default: standard input, or the running tier if --branch is given.
    pub file: Option<PathBuf>,
    /// The branch, as BRANCH or TENANT/BRANCH.
    #[arg(long, conflicts_with = "timeline")]
    pub branch: Option<String>,
    /// Timeline ID or branch to select, if the input has several.
    #[arg(long)]
    pub timeline: Option<String>,
    /// Shard, such as `0` or `0of4`; required if there are several.
    #[arg(long)]
    pub shard: Option<String>,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct ResultsArgs {
    /// File with one JSON result per line. Default: standard input.
    pub file: Option<PathBuf>,
}

/// Draws.
///
/// # Errors
/// The input cannot be read, or does not have what is drawn.
pub async fn run(command: &DrawCommand) -> anyhow::Result<()> {
    let svg = match command {
        DrawCommand::Layers(args) => layers::picture(&layer_source::load(args).await?)?,
        DrawCommand::Chains(args) => chains::draw(&results(args)?)?,
        DrawCommand::Images(args) => sweep::draw(&results(args)?)?,
        DrawCommand::Sql(args) => sql::draw(&results(args)?)?,
    };
    println!("{svg}");
    Ok(())
}

fn text(file: Option<&Path>) -> anyhow::Result<String> {
    match file {
        Some(file) => std::fs::read_to_string(file).with_context(|| format!("reading {}", file.display())),
        None => {
            let mut text = String::new();
            std::io::stdin()
                .read_to_string(&mut text)
                .context("reading standard input")?;
            Ok(text)
        }
    }
}

fn results(args: &ResultsArgs) -> anyhow::Result<Vec<serde_json::Value>> {
    let text = text(args.file.as_deref())?;
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    lines
        .map(|line| {
            serde_json::from_str(line).context("the input is not the output of `lakebed bench --json`")
        })
        .collect()
}
