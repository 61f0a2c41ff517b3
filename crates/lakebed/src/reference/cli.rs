//! The command-line reference, from clap's description of the commands.

use clap::builder::StyledStr;
use clap::{Arg, Command};

use super::row;

pub fn page() -> String {
    let mut root = crate::cli::command().disable_help_subcommand(true);
    root.build();
    let mut page = format!("{}\n## Commands\n\n", include_str!("cli-intro.md"));
    for command in root.get_subcommands() {
        let name = command.get_name();
        page += &format!(
            "- [`{name}`](#lakebed-{name}): {}\n",
            sentence(command.get_about(), name)
        );
    }
    page.extend(root.get_subcommands_mut().map(|command| section(command, "##")));
    page
}

fn section(command: &mut Command, level: &str) -> String {
    let usage = command.render_usage().to_string();
    let name = command.get_bin_name().unwrap();
    let about = sentence(command.get_long_about().or(command.get_about()), name);
    let mut text = format!("\n{level} {name}\n\n{about}\n\n```text\n{usage}\n");
    text.extend(command.get_after_help().map(|examples| format!("\n{examples}\n")));
    text += "```\n";
    let listed = |arg: &&Arg| {
        !arg.is_hide_set()
            && !["help", "version", "json", "output", "portable"].contains(&arg.get_id().as_str())
    };
    let rows: String = command.get_arguments().filter(listed).map(argument).collect();
    if !rows.is_empty() {
        text += &format!("\n| Argument | Default | Description |\n|---|---|---|\n{rows}");
    }
    text.extend(
        command
            .get_subcommands_mut()
            .map(|command| section(command, "###")),
    );
    text
}

fn argument(arg: &Arg) -> String {
    let mut help = sentence(arg.get_long_help().or(arg.get_help()), arg.get_id().as_str());
    let values = arg.get_possible_values();
    let values: Vec<&str> = values
        .iter()
        .filter(|value| !value.is_hide_set())
        .map(|value| value.get_name())
        .collect();
    if !values.is_empty() && !arg.is_hide_possible_values_set() {
        help += &format!(" Values: {}.", values.join(", "));
    }
    help.extend(
        arg.get_env()
            .map(|name| format!(" Environment: `{}`.", name.display())),
    );
    let default = match arg.get_default_values() {
        [value] if arg.get_action().takes_values() => format!("`{}`", value.display()),
        _ if arg.is_required_set() => "required".to_owned(),
        _ => String::new(),
    };
    row([&format!("`{arg}`"), &default, &help])
}

/// clap drops the final period of a help text that has one paragraph.
fn sentence(help: Option<&StyledStr>, name: &str) -> String {
    let help = help.unwrap_or_else(|| panic!("{name} has no help text"));
    format!("{}.", help.to_string().trim_end_matches('.'))
}
