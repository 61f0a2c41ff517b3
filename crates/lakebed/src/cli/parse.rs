//! Parsing, and the rules that depend on whether an option was typed or defaulted: a typed option overrides the
//! environment and the configuration file, and one that has no effect gets a warning.

use std::ffi::{OsStr, OsString};

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches};
use lakebed_controller::http::shapes;

use super::{Cli, ClientArgs, Command, PsqlArgs, command};
use crate::connection::Connection;
use crate::context::{Choice, Contexts, Environment, choose};
use crate::output::{self, Format};

/// Field names of the options that were typed on the command line.
#[derive(Clone, Debug, Default)]
pub struct Given(Vec<String>);

impl Given {
    fn of(matches: &ArgMatches) -> Given {
        let ids = matches.ids().map(ToString::to_string);
        Given(
            ids.filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine))
                .collect(),
        )
    }

    /// Whether the option with this field name was typed.
    pub fn has(&self, field: &str) -> bool {
        self.0.iter().any(|id| id == field)
    }
}

/// Parses this process's arguments and prints any warnings. Exits on a usage error.
pub fn parse() -> Cli {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let exit = |error: clap::Error| -> ! {
        if error.use_stderr() && asks_for_json(&arguments) {
            let text = error.to_string();
            eprintln!(
                "{}",
                shapes::malformed(text.trim_start_matches("error: ").trim_end())
            );
            std::process::exit(error.exit_code());
        }
        error.exit()
    };
    let (cli, warnings) = try_parse(&arguments, enter_context).unwrap_or_else(|error| exit(error));
    output::select(cli.output);
    crate::portable::select(cli.portable);
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
    cli
}

/// Whether a command line that cannot be parsed has `--output json`.
fn asks_for_json(arguments: &[OsString]) -> bool {
    let own = arguments.iter().take_while(|word| *word != "--");
    let words: Vec<_> = own.map(|word| word.to_str().unwrap_or_default()).collect();
    words.windows(2).any(|pair| {
        matches!(
            pair,
            ["--output" | "-o", "json"] | [_, "--output=json" | "-o=json" | "-ojson"]
        )
    })
}

/// The options of the context that a command uses, if any.
fn enter_context(path: &[&str], typed: &ClientArgs) -> anyhow::Result<Option<ClientArgs>> {
    let Some(Choice {
        name,
        context,
        is_implicit,
    }) = choose(typed, &Environment::read(), Contexts::load)?
    else {
        return Ok(None);
    };
    if is_implicit {
        // A service must not follow a later login, and a recovery replaces a whole cluster's state.
        anyhow::ensure!(
            !matches!(path, ["wal-client" | "recover"]),
            "this command does not use the current context ({name}): give --context, --connect or --dir"
        );
        eprintln!("context: {name} ({})", context.target());
    }
    context.enter(&name).map(Some)
}

/// As released, `lakebed logs` reads a log that `lakebed up` has, even if another cluster is the default.
fn prefers_local_log(matches: &ArgMatches) -> bool {
    let source = matches.get_one::<String>("source").map(String::as_str);
    let Some(directory) = crate::up::logs::default_directory_with(source) else {
        return false;
    };
    let environment = Environment::read();
    if environment.connect.is_some()
        || !matches!(
            choose(&ClientArgs::default(), &environment, Contexts::load),
            Ok(None)
        )
    {
        eprintln!(
            "reading the local tier in {}; select another with --context or --connect",
            directory.display()
        );
    }
    true
}

/// Makes a context's options the defaults of every command, in place of the environment.
fn with_defaults(command: clap::Command, client: &'static ClientArgs) -> clap::Command {
    command
        .mut_args(|arg| {
            let value = match arg.get_id().as_str() {
                "connect" => client.connect.as_ref().map(OsStr::new),
                "context" => client.context.as_ref().map(OsStr::new),
                "credentials" => client.credentials.as_ref().map(OsStr::new),
                "dir" => client.dir.as_ref().map(OsStr::new),
                _ => return arg,
            };
            arg.env(None).default_values(value)
        })
        .mut_subcommands(|inner| with_defaults(inner, client))
}

fn try_parse(
    arguments: &[OsString],
    context: fn(&[&str], &ClientArgs) -> anyhow::Result<Option<ClientArgs>>,
) -> Result<(Cli, Vec<&'static str>), clap::Error> {
    let mut root = command();
    let mut matches = root.try_get_matches_from_mut(arguments)?;
    let (mut path, mut leaf) = (Vec::<&str>::new(), &matches);
    while let Some((name, inner)) = leaf.subcommand() {
        // clap's `args_conflicts_with_subcommands` would refuse the global `--json` as well.
        let is_global = |id: &String| matches!(id.as_str(), "json" | "output" | "portable");
        if !path.is_empty() && !Given::of(leaf).0.iter().all(is_global) {
            let message = format!(
                "options of `lakebed {} {name}` must come after `{name}`\n",
                path.join(" ")
            );
            return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
        }
        path.push(name);
        leaf = inner;
    }
    let given = Given::of(leaf);
    let mut warnings = warnings(&path, &given);
    // As released, these default to `main` whatever the address says.
    let assumes_main = match path[..] {
        ["endpoint", "create"] | ["lake", "export" | "sync" | "copy"] | ["wal-client"] => {
            !given.has("branch")
        }
        ["branch", "upgrade"] => !given.has("from") && !given.has("switch"),
        _ => false,
    };
    let definition = path
        .iter()
        .try_fold(&root, |command, name| command.find_subcommand(name));
    let mut entered = None;
    let is_offline = path == ["scrub"] && !given.has("delete_unknown");
    let is_local = path == ["logs"]
        && !["connect", "context", "dir"].iter().any(|id| given.has(id))
        && prefers_local_log(leaf);
    if !is_offline
        && !is_local
        && definition.is_some_and(|command| command.get_arguments().any(|arg| arg.get_id() == "context"))
    {
        let mut typed = ClientArgs::from_arg_matches(leaf)?;
        typed.connect.take_if(|_| !given.has("connect"));
        typed.credentials.take_if(|_| !given.has("credentials"));
        entered = context(&path, &typed)
            .map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, format!("{error:#}\n")))?;
    }
    if let Some(client) = entered {
        // clap's defaults are static.
        matches = with_defaults(command(), Box::leak(Box::new(client))).try_get_matches_from(arguments)?;
    } else if given.has("dir") || is_local {
        matches = without_connect_variable(command()).try_get_matches_from(arguments)?;
    }
    let mut cli = Cli::from_arg_matches(&matches)?;
    // clap does not see a conflict between global options at different depths.
    if cli.json && cli.output.is_some() {
        return Err(clap::Error::raw(
            ErrorKind::ArgumentConflict,
            "give either --output or --json\n",
        ));
    }
    cli.json |= cli.output == Some(Format::Json);
    if let Some(branch) = branch_of_address(&matches).filter(|branch| branch != "main") {
        match &mut cli.command {
            Command::ConnectionString(session) | Command::Psql(PsqlArgs { session, .. }) if !given.has("branch") => session.branch = branch,
            _ if assumes_main => warnings.push("--connect names a branch, but this command uses main; select another one with its own option"),
            _ => {}
        }
    }
    match &mut cli.command {
        Command::Up(args) => args.given = given,
        Command::Logs(args) => args.given = given,
        Command::Compute(args) => args.run.given = given,
        _ => {}
    }
    Ok((cli, warnings))
}

/// The branch in the value of `--connect`. The command itself reports a malformed value.
fn branch_of_address(matches: &ArgMatches) -> Option<String> {
    if let Some((_, inner)) = matches.subcommand() {
        return branch_of_address(inner);
    }
    let address: &String = matches.try_get_one("connect").ok()??;
    address.parse::<Connection>().ok()?.branch
}

/// `--dir` selects a tier, so `LAKEBED_CONNECT` must not redirect the command to another one.
fn without_connect_variable(command: clap::Command) -> clap::Command {
    command
        .mut_args(|arg| {
            if arg.get_id() == "connect" {
                arg.env(None)
            } else {
                arg
            }
        })
        .mut_subcommands(without_connect_variable)
}

fn warnings(path: &[&str], given: &Given) -> Vec<&'static str> {
    let reads_history = given.has("at");
    let (compute, both_tiers) = (
        path.starts_with(&["compute"]),
        given.has("dir") && given.has("connect"),
    );
    let rules = [
        (both_tiers && !compute, "--dir has no effect with --connect"),
        (
            given.has("credentials") && given.has("dir") && !given.has("connect") && !compute,
            "--credentials has no effect without --connect",
        ),
        (
            both_tiers && compute && path.len() > 1 && !reads_history,
            "--connect has no effect: --dir selects the `lakebed up` that manages the compute",
        ),
        (
            compute && given.has("ttl") && !reads_history,
            "--ttl has no effect without --at",
        ),
        (
            given.has("json") && matches!(path, ["draw" | "completions", ..]),
            "--json has no effect on this command",
        ),
        (
            given.has("output") && matches!(path, ["draw" | "completions" | "psql", ..]),
            "--output has no effect on this command",
        ),
        (
            given.has("undo") && given.has("wait"),
            "--wait has no effect with --undo",
        ),
        // `lakebed up` passes it on to its computes, and has already warned.
        (
            given.has("run_as") && !given.has("stop_with_parent") && !rustix::process::geteuid().is_root(),
            "--run-as has no effect unless lakebed runs as root",
        ),
    ];
    rules
        .into_iter()
        .filter_map(|(applies, warning)| applies.then_some(warning))
        .collect()
}

#[cfg(test)]
impl Cli {
    /// Parses arguments separated by spaces, with single quotes as in a shell. Also returns the warnings.
    pub fn from_line(line: &str) -> Result<(Cli, Vec<&'static str>), clap::Error> {
        let words = line
            .split('\'')
            .enumerate()
            .flat_map(|(index, part)| match index % 2 {
                0 => part.split_whitespace().collect(),
                _ => vec![part],
            });
        try_parse(
            &["lakebed"]
                .into_iter()
                .chain(words)
                .map(OsString::from)
                .collect::<Vec<_>>(),
            |_, _| Ok(None),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_new_spellings_mean_the_same() {
        for (old, new) in [
            ("safekeepers --json status a b", "--json safekeeper status a b"),
            (
                "safekeepers change a b --to 1,2 --within 1024 --deadline 60 --wait 300",
                "safekeeper change a b --to 1,2 --within 1KiB --deadline 1min --wait 5m",
            ),
            ("scrub file:///x --grace-s 86400", "scrub file:///x"),
            (
                "verify-wal --base a --wal b --memory-mib 1024",
                "verify-wal --base a --wal b",
            ),
        ] {
            let [old, new] = [old, new].map(|line| format!("{:?}", Cli::from_line(line).unwrap()));
            assert_eq!(old, new);
        }
    }

    #[test]
    fn no_option_is_silently_ignored() {
        for line in [
            "safekeeper",
            "compute",
            "safekeeper --config f status a b",
            "compute --pg-port 1 start b",
        ] {
            assert!(Cli::from_line(line).is_err(), "{line}");
        }
        for (line, expected) in [
            ("compute start b --ttl 1d", Some("--ttl")),
            ("compute start b --ttl 1d --at-lsn 0/1", None),
            ("compute --dir d --connect c", None),
            ("compute stop b --dir d --connect c", Some("--connect")),
            ("status --dir d --connect c", Some("--dir")),
            (
                "endpoint create e --connect lakebed://h:1/t/dev",
                Some("--connect"),
            ),
            (
                "endpoint create e --connect lakebed://h:1/t/dev --branch dev",
                None,
            ),
            ("endpoint create e --connect lakebed://h:1/t/main", None),
            ("--json draw layers", Some("--json")),
        ] {
            let (_, warnings) = Cli::from_line(line).unwrap();
            assert_eq!(
                warnings.first().and_then(|warning| warning.split(' ').next()),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn every_example_in_the_help_parses() {
        let (mut commands, mut examples) = (vec![command()], 0);
        while let Some(command) = commands.pop() {
            let (help, id) = (
                command.get_after_help().unwrap_or_default().to_string(),
                "0a".repeat(16),
            );
            for line in help.lines().filter_map(|line| line.strip_prefix("  lakebed ")) {
                let line = line.replace("$TENANT_ID", &id).replace("$TIMELINE_ID", &id);
                Cli::from_line(&line).unwrap_or_else(|error| panic!("{line}: {error}"));
                examples += 1;
            }
            commands.extend(command.get_subcommands().cloned());
        }
        assert!(examples > 20);
    }
}
