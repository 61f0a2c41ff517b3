//! The spellings that all commands share.

use clap::Command;

/// Further names of commands, at any depth.
const ALIASES: [(&str, &str); 11] = [
    ("branch", "branches"),
    ("context", "contexts"),
    ("endpoint", "endpoints"),
    ("node", "nodes"),
    ("operation", "operations"),
    ("snapshot", "snapshots"),
    ("tenant", "tenants"),
    ("token", "tokens"),
    ("list", "ls"),
    ("delete", "rm"),
    ("show", "get"),
];

/// Adds the aliases of commands, and the older names of `--at`.
pub fn with_aliases(command: Command) -> Command {
    let alias = ALIASES.iter().find(|(name, alias)| {
        *name == command.get_name() && command.get_all_aliases().all(|own| own != *alias)
    });
    command
        .aliases(alias.map(|(_, alias)| *alias))
        .mut_args(|arg| match arg.get_long() {
            Some("at") if arg.get_all_aliases().is_none() => arg.aliases(["at-lsn", "at-time"]),
            _ => arg,
        })
        .mut_subcommands(with_aliases)
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use crate::cli::{Cli, command};

    fn takes(arg: &Arg, value_name: &str) -> bool {
        arg.get_value_names().is_some_and(|names| names[0] == value_name)
    }

    #[test]
    fn every_command_takes_names_and_points_in_one_form() {
        let mut root = command().disable_help_subcommand(true);
        root.build();
        let (mut pending, mut branches, mut points) = (vec![&root], 0, 0);
        while let Some(command) = pending.pop() {
            pending.extend(
                command
                    .get_subcommands()
                    .filter(|inner| inner.get_name() != "bench"),
            );
            let has_branch = command.get_arguments().any(|arg| takes(arg, "BRANCH"));
            branches += usize::from(has_branch);
            for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
                let place = format!("{} {arg}", command.get_bin_name().unwrap_or_default());
                let aliases = arg.get_all_aliases().unwrap_or_default();
                if has_branch && takes(arg, "TENANT") {
                    assert!(!arg.is_required_set(), "{place}: TENANT/BRANCH must suffice");
                }
                if has_branch && takes(arg, "LSN") {
                    assert!(aliases.contains(&"at"), "{place}: a point in history is --at");
                }
                assert!(!matches!(arg.get_long(), Some("at-lsn" | "at-time")), "{place}");
                if takes(arg, "TIME|LSN") {
                    points += 1;
                    assert_eq!(arg.get_long(), Some("at"), "{place}");
                    assert!(
                        aliases.contains(&"at-lsn") && aliases.contains(&"at-time"),
                        "{place}"
                    );
                }
            }
        }
        assert!(branches > 25 && points > 3, "{branches}, {points}");
    }

    #[test]
    fn aliases_mean_the_same() {
        for pair in [
            ["branches ls", "branch list"],
            ["tenants get a", "tenant show a"],
            ["endpoint rm a", "endpoint delete a"],
            ["restore a --at-time now", "restore a --at now"],
            ["branch create a --at-lsn 0/8", "branch create a --at 0/8"],
        ] {
            let [alias, name] = pair.map(|line| format!("{:?}", Cli::from_line(line).unwrap()));
            assert_eq!(alias, name);
        }
        assert!(Cli::from_line("branch create a --at-lsn 0/8 --at-time now").is_err());
    }
}
