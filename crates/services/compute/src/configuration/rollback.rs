//! Returns to the configuration with which the previous compute started, after a handover's successor has failed.
//!
//! The files may hold secrets, so they reach the agent and the next compute only through pipes.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, ensure};
use lakebed_pgconf::access::SEES_CLIENTS;
use lakebed_pgconf::includes::resolve;
use lakebed_pgconf::syntax::{assignment, comment_out};
use lakebed_pgconf::{AUTO_FILE, Configuration, MAIN_FILE};
use lakebed_pghost::supervision::{CONFIGURATION_PREFIX, ROLLBACK_VARIABLE, Revert, Scope};
use lakebed_types::data_directory::is_inside;

use super::config_files::{self, Snapshot};
use crate::lifecycle::data_dir::{Owner, configure, write_file};

const NOTE: &str = "undone by a failed handover";
/// With their defaults. Files that decide which clients are trusted are never reverted.
const TLS_FILES: [(&str, &str); 3] = [
    ("ssl_cert_file", "server.crt"),
    ("ssl_key_file", "server.key"),
    ("ssl_dh_params_file", ""),
];

/// The configuration with which this compute has started.
#[derive(Debug, Default)]
pub(crate) struct Started {
    /// `None` without an agent.
    files: Option<Snapshot>,
    /// Says what this start has undone.
    pub(crate) notice: Option<String>,
}

impl Started {
    /// First reverts the local files, if the agent requests that. `known` saves reading them.
    pub(crate) fn prepare(data: &Path, owner: Owner, known: Option<&Snapshot>) -> anyhow::Result<Started> {
        if std::env::var_os(ROLLBACK_VARIABLE).is_none() {
            return Ok(Started::default());
        }
        let now = known.cloned().map_or_else(|| config_files::read(data), Ok)?;
        let input = io::read_to_string(io::stdin()).context("reading from the agent")?;
        if input.is_empty() {
            return Ok(Started {
                files: Some(now),
                notice: None,
            });
        }
        let request: Revert = serde_json::from_str(&input)?;
        let previous = serde_json::from_str(&request.previous)?;
        let files = revert(&previous, &now, &request.suspects, request.scope)
            .context("there is nothing more to revert")?;
        for path in differing(&now, &files) {
            ensure!(is_inside(path), "`{path}` is outside the data directory");
            let written = match files.get(path) {
                Some(content) => write_file(&data.join(path), content, 0o600, owner),
                None => fs::remove_file(data.join(path)),
            };
            written.with_context(|| format!("reverting {path}"))?;
        }
        configure(data, owner)?;
        Ok(Started {
            notice: Some(describe(&now, &files)),
            files: Some(files),
        })
    }

    /// Passes it to the agent at a clean stop, unless the next compute is known to get the same.
    pub(crate) fn report(&self, stored: Option<&Snapshot>) {
        if let Some(files) = self.files.as_ref().filter(|files| Some(*files) != stored)
            && let Ok(text) = serde_json::to_string(files)
        {
            // The agent may have exited.
            let _ = writeln!(io::stdout(), "{CONFIGURATION_PREFIX}{text}");
        }
    }
}

fn differing<'a>(one: &'a Snapshot, other: &'a Snapshot) -> BTreeSet<&'a str> {
    let paths = one.keys().chain(other.keys());
    paths
        .filter(|path| one.get(*path) != other.get(*path))
        .map(String::as_str)
        .collect()
}

fn value<'a>(configuration: &'a Configuration, name: &str) -> Option<&'a str> {
    configuration.get(name).map(|setting| setting.value.as_str())
}

fn changed_settings<'a>(one: &'a Configuration, other: &'a Configuration) -> BTreeSet<&'a str> {
    let names = one
        .effective()
        .chain(other.effective())
        .map(|setting| setting.name.as_str());
    names
        .filter(|name| value(one, name) != value(other, name))
        .collect()
}

fn describe(now: &Snapshot, reverted: &Snapshot) -> String {
    let [one, other] = [now, reverted].map(Configuration::of_data_directory);
    let [names, paths] =
        [changed_settings(&one, &other), differing(now, reverted)].map(|set| Vec::from_iter(set).join(", "));
    let names = if names.is_empty() {
        names
    } else {
        format!("of {names} ")
    };
    format!("a failed handover undid the changes {names}in {paths}")
}

/// `None` if `scope` undoes no more than the next smaller one.
fn revert(
    previous: &Snapshot,
    now: &Snapshot,
    suspects: &BTreeSet<String>,
    scope: Scope,
) -> Option<Snapshot> {
    let [before, after] = [previous, now].map(Configuration::of_data_directory);
    let (mut files, mut smaller) = (now.clone(), now.clone());
    for name in changed_settings(&before, &after) {
        if suspects.contains(name) {
            restore_setting(&mut files, &after, name, value(&before, name));
        }
    }
    if scope >= Scope::Certificates {
        smaller.clone_from(&files);
        let paths = TLS_FILES
            .map(|(name, default)| resolve(Path::new(MAIN_FILE), value(&before, name).unwrap_or(default)));
        files.extend(
            previous
                .clone()
                .into_iter()
                .filter(|(path, _)| paths.contains(&path.into())),
        );
    }
    if scope >= Scope::Settings {
        smaller.clone_from(&files);
        files.extend(
            previous
                .clone()
                .into_iter()
                .filter(|(path, _)| before.files.contains(Path::new(path))),
        );
        // Such as a new file in an included directory.
        let included = Configuration::of_data_directory(&files).files;
        files.retain(|path, _| previous.contains_key(path) || !included.contains(Path::new(path)));
        // It decides what the access rules mean.
        let reverted = Configuration::of_data_directory(&files);
        restore_setting(&mut files, &reverted, SEES_CLIENTS, value(&after, SEES_CLIENTS));
    }
    (files != smaller).then_some(files)
}

/// Turns assignments into comments, the last one first, until the setting has the `wanted` value.
fn restore_setting(files: &mut Snapshot, parsed: &Configuration, name: &str, wanted: Option<&str>) {
    for setting in parsed
        .settings
        .iter()
        .rev()
        .filter(|setting| setting.name == name)
    {
        if Some(setting.value.as_str()) == wanted {
            return;
        }
        if let Some(text) = files.get_mut(&*setting.file.to_string_lossy()) {
            *text = comment_out(text, setting.line, NOTE);
        }
    }
    if let Some(wanted) = wanted {
        let line = format!("\n{}", assignment(name, wanted));
        files
            .entry(AUTO_FILE.to_owned())
            .or_default()
            .extend(line.bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(files: &[(&str, &str)]) -> Snapshot {
        files
            .iter()
            .map(|&(path, text)| (path.to_owned(), text.into()))
            .collect()
    }

    #[test]
    fn each_scope_undoes_more_but_never_the_access_rules() {
        let main = (MAIN_FILE, "max_connections = 50\ninclude_dir 'more'");
        let previous = snapshot(&[
            main,
            (AUTO_FILE, "shared_buffers = 1GB"),
            ("server.crt", "old"),
            ("pg_hba.conf", "lax"),
        ]);
        let now = snapshot(&[
            main,
            (
                AUTO_FILE,
                "ssl = on\nmax_connections = 1\nshared_buffers = 9TB\nwork_mem = 9MB",
            ),
            (
                "more/new.conf",
                "ssl = true\njit = off\nlakebed.hba_sees_clients = on",
            ),
            ("pg_hba.conf", "strict"),
        ]);
        let suspects = ["ssl", "max_connections", "shared_buffers"]
            .map(str::to_owned)
            .into();
        for (scope, kept) in [
            (Scope::Suspects, &["jit", SEES_CLIENTS, "work_mem"][..]),
            (Scope::Certificates, &["jit", SEES_CLIENTS, "work_mem"]),
            (Scope::Settings, &[SEES_CLIENTS]),
        ] {
            let files = revert(&previous, &now, &suspects, scope).unwrap();
            let [before, after] = [&previous, &files].map(Configuration::of_data_directory);
            assert_eq!(Vec::from_iter(changed_settings(&before, &after)), kept);
            assert_eq!(files.contains_key("server.crt"), scope != Scope::Suspects);
            assert_eq!(files["pg_hba.conf"], b"strict");
            assert_eq!(revert(&previous, &files, &suspects, scope), None);
        }
    }
}
