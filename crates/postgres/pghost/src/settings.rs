//! Asks Postgres about settings, without a data directory.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use lakebed_fs::owner::Owner;

/// Why Postgres would refuse to start with these settings on any host; none if it would not, or cannot be asked.
pub fn refusal(pg_bin: &Path, settings: &BTreeMap<String, String>) -> Option<String> {
    refusal_as(None, pg_bin, settings)
}

/// As [`refusal`], but Postgres runs as `owner`: some settings name files that it reads.
pub fn refusal_as(owner: Owner, pg_bin: &Path, settings: &BTreeMap<String, String>) -> Option<String> {
    // Locales and the stack limit are those of the compute's host.
    let portable = settings
        .iter()
        .filter(|(name, _)| !name.starts_with("lc_") && *name != "max_stack_depth");
    ask(owner, pg_bin, portable)
}

/// The owner's other processes can read the command's environment, so it gets none of our secrets.
pub(crate) fn probe(owner: Owner, program: &Path) -> Command {
    let kept = ["PATH", "LD_LIBRARY_PATH", "LOCPATH"].map(|name| Some((name, std::env::var_os(name)?)));
    let mut command = Command::new(program);
    command
        .env_clear()
        .envs(kept.into_iter().flatten())
        .env("LC_ALL", "C")
        .stdin(Stdio::null());
    if let Some((uid, gid)) = owner {
        command.uid(uid).gid(gid);
    }
    command
}

pub(crate) fn ask<'a>(
    owner: Owner,
    pg_bin: &Path,
    settings: impl Iterator<Item = (&'a String, &'a String)>,
) -> Option<String> {
    // With `-C` first, Postgres runs as root too. It checks its options before it fails to find the directory.
    let mut command = probe(owner, &pg_bin.join("postgres"));
    command.args(["-C", "port", "-D", "/nonexistent"]);
    for (name, value) in settings.filter(|(name, _)| !name.contains('.')) {
        // Any text is valid for these, as for those of extensions, and secrets must stay off command lines.
        let is_secret = name.ends_with("conninfo") || name.ends_with("_command");
        let value = if is_secret { "" } else { value };
        command.arg("-c").arg(format!("{name}={value}"));
    }
    let output = command.output().ok()?;
    let text = String::from_utf8_lossy(&output.stderr);
    let (_, message) = text.lines().find_map(|line| line.split_once("FATAL:"))?;
    let message = message.trim();
    // Postgres 19 refuses this setting without naming it.
    if message.contains("string literals") {
        return Some(format!("{message} (standard_conforming_strings)"));
    }
    message.contains("parameter").then(|| message.to_owned())
}
