//! Which settings an import adds, changes and removes.

use std::path::Path;

use lakebed_pgconf::{MAIN_FILE, managed, syntax};
use lakebed_wal::control::{ControlFile, standby_defaults};

use super::layout::is_inside;
use super::{Adapter, BootstrapError, ImportNote, RELOCATED, REMEDY};

/// Settings that name TLS files, and their defaults.
const TLS_FILES: [(&str, &str); 5] = [
    ("ssl_cert_file", "server.crt"),
    ("ssl_key_file", "server.key"),
    ("ssl_ca_file", ""),
    ("ssl_crl_file", ""),
    ("ssl_dh_params_file", ""),
];

const NO_HOSTS: &str = "the certificates of pg_hosts.conf are for the source's host names";

/// Why a setting must not apply on a compute, if so.
fn removal(name: &str, value: &str) -> Option<&'static str> {
    managed::refusal(name, value).or(match name {
        _ if value.is_empty() => None,
        "hba_file" | "ident_file" => Some(RELOCATED),
        "allow_alter_system" => Some("the source's operator no longer manages the configuration"),
        "hosts_file" => Some(NO_HOSTS),
        "ssl_sni" if syntax::boolean(value) == Some(true) => Some(NO_HOSTS),
        "unix_socket_group" => Some("the group belongs to the source's host"),
        "log_directory" if value.starts_with('/') || value.contains("..") => {
            Some("a compute must not write to the source's directories")
        }
        "synchronous_standby_names" | "synchronized_standby_slots" => {
            Some("the source's standbys do not follow the branch, which would wait for them")
        }
        "archive_command" | "archive_library" | "archive_cleanup_command" => {
            Some("the WAL archive belongs to the source")
        }
        "primary_conninfo"
        | "primary_slot_name"
        | "restore_command"
        | "recovery_end_command"
        | "promote_trigger_file" => Some("a compute starts without recovery"),
        _ if name.starts_with("recovery_target") => Some("a compute starts without recovery"),
        _ => None,
    })
}

/// The settings in `pg_control` that differ from their defaults.
fn recorded_settings(control: &ControlFile) -> Vec<(&'static str, String)> {
    let limits = standby_defaults(control.version())
        .into_iter()
        .zip(control.standby_limits());
    let mut settings: Vec<_> = limits
        .filter(|((_, default), value)| value != default)
        .map(|((name, _), value)| (name, value.to_string()))
        .collect();
    settings.extend((control.wal_level() == 2).then(|| ("wal_level", "logical".to_owned())));
    settings.extend(
        control
            .has_commit_timestamps()
            .then(|| ("track_commit_timestamp", "on".to_owned())),
    );
    settings
}

impl Adapter<'_> {
    /// Adds what the server ran with but its files do not say. Containers are usually configured on the command line.
    pub(super) fn add_start_options(&mut self, control: &ControlFile) {
        for (name, value) in &self.layout.options {
            if !["data_directory", "config_file", "hba_file", "ident_file"].contains(&name.as_str()) {
                self.set(name, value, "the server was last started with this option");
            }
        }
        for (name, value) in &self.layout.reported.settings {
            match syntax::is_name(name) {
                true => self.set(name, value, "the server runs with this value"),
                false => self.warn(format!(
                    "the branch lacks {name}, which a configuration file cannot set"
                )),
            }
        }
        let parsed = self.parsed();
        for (name, value) in recorded_settings(control) {
            if parsed.get(name).is_none() {
                self.set(
                    name,
                    &value,
                    "pg_control records that the server ran with this value",
                );
            }
        }
    }

    pub(super) fn copy_tls_files(&mut self) -> Result<(), BootstrapError> {
        let parsed = self.parsed();
        if parsed.get("ssl").and_then(|ssl| syntax::boolean(&ssl.value)) != Some(true) {
            return Ok(());
        }
        for (name, default) in TLS_FILES {
            let value = parsed.get(name).map_or(default, |setting| &setting.value);
            if value.is_empty() {
                continue;
            }
            let source = self.layout.locate(Path::new(value));
            let target = self.place(&source);
            if self.copy(&source, &target, 0)?.is_none() {
                self.set("ssl", "off", "Postgres does not start without its TLS files");
                self.warn(format!(
                    "{name} {value} was not found, so TLS is off on the branch. {REMEDY}"
                ));
            } else if target != value {
                self.set(name, &target, RELOCATED);
            }
        }
        Ok(())
    }

    pub(super) fn detach_from_host(&mut self) {
        let parsed = self.parsed();
        let logs = parsed
            .get("log_directory")
            .map(|logs| self.layout.locate(Path::new(&logs.value)));
        self.result.log_directory = logs.filter(|logs| is_inside(logs) && logs.file_name().is_some());
        // Overridden lines too: they would apply once the last one is removed.
        for setting in &parsed.settings {
            if let Some(reason) = removal(&setting.name, &setting.value) {
                self.change(setting, None, reason);
            }
        }
        for setting in self
            .parsed()
            .effective()
            .filter(|setting| !setting.value.is_empty())
        {
            let (name, value) = (&setting.name, &setting.value);
            if name.ends_with("_preload_libraries") {
                self.warn(format!(
                    "{name} = '{value}': install these libraries wherever a compute runs"
                ));
            } else if value.starts_with('/') || value.starts_with("FILE:/") {
                self.warn(format!(
                    "{name} names a path outside the branch, which a compute will use on its own host"
                ));
            }
        }
    }

    /// Makes `value` the effective value.
    fn set(&mut self, name: &str, value: &str, reason: &str) {
        let current = self.parsed().get(name).cloned();
        if current.as_ref().is_some_and(|current| current.value == value) {
            return;
        }
        let shown = Some(shown(name, value));
        let (from, to, file, reason) = match (removal(name, value), current) {
            (Some(reason), _) => (shown, None, "postmaster.opts", reason),
            (None, Some(current)) => return self.change(&current, Some(value), reason),
            (None, None) => {
                self.put(MAIN_FILE, syntax::set(&self.result.files[MAIN_FILE], name, value));
                (None, shown, MAIN_FILE, reason)
            }
        };
        self.result.notes.push(ImportNote::Setting {
            name: name.to_owned(),
            from,
            to,
            file: file.to_owned(),
            reason: reason.to_owned(),
        });
    }
}

/// A value as it is reported. Those that can hold credentials are masked.
pub(super) fn shown(name: &str, value: &str) -> String {
    let secret = ["conninfo", "command", "password", "secret", "key", "token"]
        .iter()
        .any(|ending| name.ends_with(ending));
    if secret { "..." } else { value }.to_owned()
}
