//! `lakebed draw WHAT`: pictures of what the tier tells and of what was measured, as SVG on standard output.

mod chains;
mod chart;
mod layers;
mod sql;
mod svg;
mod sweep;

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};
use lakebed_types::TimelineId;

/// What is drawn.
#[derive(Debug, Args)]
pub struct DrawArgs {
    #[command(subcommand)]
    pub command: DrawCommand,
}

#[derive(Debug, Subcommand)]
pub enum DrawCommand {
    /// Draw a timeline's layers by key and LSN, from a pageserver's /v1/layers response.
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
    /// JSON file. Default: standard input.
    pub file: Option<PathBuf>,
    /// Timeline ID; required if the input has several timelines.
    #[arg(long)]
    pub timeline: Option<TimelineId>,
    /// Shard, as named in the input; required if the input has several shards.
    #[arg(long)]
    pub shard: Option<String>,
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
pub fn run(command: &DrawCommand) -> anyhow::Result<()> {
    let svg = match command {
        DrawCommand::Layers(args) => layers::draw(&text(args.file.as_deref())?, args)?,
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
