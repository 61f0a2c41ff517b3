//! Presentation of the command line: grouped commands, examples, shell completions and manual pages.

use std::io::Write;
use std::path::Path;

use anyhow::Context;
use clap::CommandFactory;
use clap_complete::Shell;

use super::Cli;

/// Headings of the top-level help. A command that is not listed appears under "Other".
const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Getting started",
        &[
            "up",
            "down",
            "logs",
            "status",
            "psql",
            "connection-string",
            "login",
            "logout",
            "context",
        ],
    ),
    (
        "Databases",
        &[
            "branch",
            "restore",
            "snapshot",
            "operation",
            "endpoint",
            "tenant",
            "usage",
            "follow",
            "config",
            "lake",
        ],
    ),
    ("Security", &["token", "certs", "key", "audit"]),
    (
        "Services",
        &[
            "configure",
            "node",
            "platform",
            "controller",
            "safekeeper",
            "pageserver",
            "agent",
            "gateway",
            "compute",
            "wal-client",
        ],
    ),
    (
        "Checks and recovery",
        &["doctor", "scrub", "verify-wal", "drill", "recover", "wal"],
    ),
    ("Performance", &["explain", "bench", "draw"]),
];

/// The definition of the whole command line.
pub fn command() -> clap::Command {
    let command = super::conventions::with_aliases(Cli::command());
    let names = command.get_subcommands().map(clap::Command::get_name);
    let other: Vec<&str> = names
        .filter(|name| !GROUPS.iter().any(|(_, group)| group.contains(name)))
        .collect();
    let (header, literal) = (
        command.get_styles().get_header(),
        command.get_styles().get_literal(),
    );
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS.into_iter().chain([("Other", &other[..])]) {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let (name, about) = (subcommand.get_name(), subcommand.get_about().unwrap_or_default());
            template += &format!("  {literal}{name:<18}{literal:#} {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    let examples = examples(&["up", "branch create dev", "psql dev"]);
    command
        .help_template(template)
        .after_help(format!("{examples}\n\nRun `lakebed COMMAND --help` for details."))
}

/// Formats the examples of a command, each given without the program name.
pub fn examples(lines: &[&str]) -> String {
    format!("Examples:\n  lakebed {}", lines.join("\n  lakebed "))
}

/// Prints the completion script for a shell.
pub fn print_completions(shell: Shell) -> anyhow::Result<()> {
    // The generator panics on a write error, such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command(), "lakebed", &mut script);
    let script = crate::completion::with_names(shell, &String::from_utf8(script)?);
    match std::io::stdout().write_all(script.as_bytes()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write the completion script"),
    }
}

/// Writes a manual page for each command.
pub fn write_man_pages(directory: &Path) -> anyhow::Result<()> {
    fn write(command: &clap::Command, directory: &Path) -> std::io::Result<()> {
        let page =
            clap_mangen::Man::new(command.clone()).source(concat!("Lakebed ", env!("CARGO_PKG_VERSION")));
        page.generate_to(directory)?;
        command
            .get_subcommands()
            .try_for_each(|subcommand| write(subcommand, directory))
    }
    let mut command = command().disable_help_subcommand(true);
    command.build();
    std::fs::create_dir_all(directory)
        .and_then(|()| write(&command, directory))
        .with_context(|| format!("cannot write the manual pages to {}", directory.display()))
}
