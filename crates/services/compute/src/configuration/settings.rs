//! The settings on the command line of Postgres, which no file and no SQL can change, and a notice for each setting of
//! the user that they override.
//!
//! A refused value among the compute's options is an error. One in a stored file is only reported, so that it cannot
//! lock the branch.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lakebed_control_client::endpoint::{FIRST_XID, FORCE_ISOLATION};
use lakebed_control_client::workers::ALLOWED_WORKERS;
use lakebed_pgconf::managed::{self, MANAGED, Rule};
use lakebed_pgconf::{AUTO_FILE, Configuration, MAIN_FILE, Setting, canonical, quote};
use lakebed_types::PgVersion;
use serde_json::json;

use crate::config::ComputeConfig;
use crate::configuration::config_files::{LocalFiles, unstored};
use crate::configuration::isolation::{self, Isolation};
use crate::configuration::size::{self, SHARED_BUFFERS, Size, SizeDefaults};
use crate::configuration::workers::WorkerPolicy;
use crate::lifecycle::data_dir::OWN_CONFIG;

const ISOLATED: &str = "the branch is isolated";
const NO_PORT: &str = "the agent isolates its computes, which have only their own Unix sockets";
const NOT_IN_FILES: &str = "every new branch would inherit it; set it with `lakebed endpoint update --set`";
const OPTION: &str = "the compute was started with this setting";

/// Parses and checks the `name=value` options of a compute.
pub(crate) fn options(settings: &[String]) -> anyhow::Result<BTreeMap<String, String>> {
    let mut options = BTreeMap::new();
    for setting in settings {
        let pair = setting.split_once('=');
        let (name, value) =
            pair.with_context(|| format!("the setting `{setting}` is not of the form NAME=VALUE"))?;
        let name = canonical(name);
        ensure!(
            name != "full_page_writes",
            "`{setting}` is refused: it could not be switched while the compute runs; use ALTER SYSTEM, or PUT \
             /v1/full_page_writes on the compute's admin address"
        );
        if let Some(managed) = managed::find(&name).filter(|managed| !managed.accepts(value)) {
            let reason = managed.reason;
            match managed.rule {
                Rule::OneOf([one, other]) => {
                    bail!("`{setting}` is refused: {reason}; {name} can be {one} or {other}")
                }
                Rule::Address | Rule::Location if name != "data_directory" => {}
                _ => bail!("`{setting}` is refused: {reason}, so {name} cannot be changed"),
            }
        }
        options.insert(name, value.to_owned());
    }
    Ok(options)
}

/// See the module header.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    data: PathBuf,
    /// The user's main configuration file; relative to `data` unless an option names another.
    main_file: PathBuf,
    /// Value and reason by name.
    pinned: BTreeMap<String, (String, &'static str)>,
    options: BTreeMap<String, String>,
    isolation: Isolation,
    pub(crate) workers: WorkerPolicy,
    pub(crate) defaults: SizeDefaults,
}

impl Settings {
    /// Decides from the options and the files in the data directory.
    pub(crate) fn new(
        config: &ComputeConfig,
        version: PgVersion,
        isolation: Isolation,
    ) -> anyhow::Result<Settings> {
        let major = u32::from(version);
        let mut options = options(&config.settings)?;
        // A temporary compute has the options of an endpoint, but must not do its work.
        if options.remove(FORCE_ISOLATION).is_some() {
            options.remove(ALLOWED_WORKERS);
        }
        options.remove(FIRST_XID);
        let main_file = options
            .remove("config_file")
            .map_or(MAIN_FILE.into(), |file| config.dir.join(file));
        let mut settings = Settings {
            data: config.data_dir(),
            main_file,
            pinned: BTreeMap::new(),
            options,
            isolation,
            workers: WorkerPolicy::default(),
            defaults: SizeDefaults::default(),
        };
        let files = settings.files();
        let in_files = |name| files.get(name).map(|setting| setting.value.as_str());
        let mut pin = |name: &str, value: &str, reason| {
            settings
                .pinned
                .insert(name.to_owned(), (value.to_owned(), reason))
        };
        for managed in MANAGED.iter().filter(|managed| major >= managed.since) {
            let wanted = in_files(managed.name);
            let value = match (managed.name, managed.rule) {
                // Pinned even when accepted: a file may change before Postgres reads it.
                (_, Rule::OneOf(values)) => wanted
                    .filter(|value| managed.accepts(value))
                    .unwrap_or(values[0])
                    .to_owned(),
                // Unlike `-D`, this overrides a file.
                ("data_directory", _) => settings.data.display().to_string(),
                ("config_file", _) => config.dir.join(OWN_CONFIG).display().to_string(),
                ("external_pid_file", _) if wanted.is_none() => continue,
                ("external_pid_file", _) => config.dir.join("external.pid").display().to_string(),
                ("listen_addresses", _) => config.pg_listen.clone(),
                ("port", _) => config.pg_port.to_string(),
                ("unix_socket_directories", _) => config.dir.display().to_string(),
                (name, _) => unreachable!("no value for the managed setting {name}"),
            };
            pin(managed.name, &value, managed.reason);
        }
        if in_files("log_directory").is_some_and(|logs| is_in_other_cluster(Path::new(logs), &settings.data))
        {
            pin(
                "log_directory",
                "log",
                "it is inside another cluster's data directory",
            );
        }
        for (name, value) in &settings.options {
            pin(name, value, OPTION);
        }
        if let Some(clients) = config.client_sockets() {
            let directories = format!("{},{}", config.dir.display(), clients.display());
            pin("listen_addresses", "", NO_PORT);
            pin("port", &config.pg_port.to_string(), NO_PORT);
            pin("unix_socket_directories", &directories, NO_PORT);
        }
        let cron_host = settings
            .options
            .get("cron.host")
            .map(String::as_str)
            .or(in_files("cron.host"));
        if cron_host.is_some_and(|host| host.is_empty() || host.starts_with('/')) {
            pin(
                "cron.host",
                &config.dir.to_string_lossy(),
                "the Unix socket is in the compute's directory",
            );
        }
        // After the options, which `lakebed up` gives to every branch.
        if settings.isolation.isolated {
            // A logical feed has only its own subscriptions, and no standbys.
            if crate::config::feed_epoch()?.is_none() {
                for (name, value) in isolation::held_off(major) {
                    pin(name, value, ISOLATED);
                }
            }
            settings.isolate_workers();
        }
        if let Some(size) = Size::inherited()? {
            settings.derive_defaults(size);
        }
        Ok(settings)
    }

    pub(super) fn derive_defaults(&mut self, size: Size) {
        let files = self.files();
        let buffers = files.get(SHARED_BUFFERS);
        let replaces_initdb = buffers.is_some_and(|setting| size::is_from_initdb(&self.data, setting));
        self.defaults = SizeDefaults::new(size, replaces_initdb, |name| self.configured(name));
    }

    /// The lines of the sidecar's own file that stay while Postgres runs: the defaults of its size, and the user's files.
    pub(crate) fn base_lines(&self) -> String {
        let include = lakebed_pgconf::syntax::assignment("include", &self.main_file().to_string_lossy());
        self.defaults.around(&include)
    }

    /// The part of isolation that also applies to a replica.
    pub(crate) fn isolate_workers(&mut self) {
        self.workers
            .isolate(self.options.get(ALLOWED_WORKERS).map_or("", String::as_str));
    }

    fn files(&self) -> Configuration {
        Configuration::load(&LocalFiles(&self.data), &self.main_file, Path::new(AUTO_FILE))
    }

    pub(crate) fn main_file(&self) -> PathBuf {
        self.data.join(&self.main_file)
    }

    /// Each as `name=value`.
    pub(crate) fn arguments(&self) -> impl Iterator<Item = String> {
        self.pinned
            .iter()
            .map(|(name, (value, _))| format!("{name}={value}"))
    }

    /// Overrides the options and the files.
    pub(crate) fn pin(&mut self, name: &str, value: &str, reason: &'static str) {
        self.pinned.insert(name.to_owned(), (value.to_owned(), reason));
    }

    /// The user's value, from an option or a file.
    pub(crate) fn configured(&self, name: &str) -> Option<String> {
        let in_files = || self.files().get(name).map(|setting| setting.value.clone());
        self.options.get(name).cloned().or_else(in_files)
    }

    /// The value with which Postgres starts, unless it is the default.
    pub(crate) fn applied(&self, name: &str) -> Option<String> {
        let pinned = self.pinned.get(name).map(|(value, _)| value.clone());
        pinned.or_else(|| self.configured(name))
    }

    /// Whether the user has set it, by an option or in a file.
    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.options.contains_key(name) || self.files().get(name).is_some()
    }

    /// Whether the user has turned this Boolean on.
    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.configured(name)
            .and_then(|value| lakebed_pgconf::syntax::boolean(&value))
            == Some(true)
    }

    pub(crate) fn loads_cron(&self) -> bool {
        self.configured("shared_preload_libraries")
            .is_some_and(|list| list.contains("pg_cron"))
    }

    /// Whether pg_cron's scheduler will connect to the addresses of its jobs.
    pub(crate) fn runs_cron(&self) -> bool {
        self.workers.allows("pg_cron") && self.loads_cron() && !self.is_on("cron.use_background_workers")
    }

    /// What is held off, and which parts of the current configuration are not applied or not stored.
    pub(crate) fn notices(&self) -> Vec<String> {
        let mut notices = Vec::new();
        if self.isolation.isolated {
            let mut notice =
                "this branch is isolated: subscriptions, synchronous standbys and job schedulers are off \
                              until `lakebed branch activate`"
                    .to_owned();
            notice += "; so are other background workers of extensions";
            if let Some(allowed) = self.options.get(ALLOWED_WORKERS).filter(|list| !list.is_empty()) {
                notice += &format!("; {ALLOWED_WORKERS} exempts {allowed}");
            }
            if !self.isolation.dropped_slots.is_empty() {
                notice += &format!(
                    "; its inherited replication slots were dropped ({})",
                    self.isolation.dropped_slots.join(", ")
                );
            }
            notices.push(notice);
        }
        let overridden = self
            .options
            .iter()
            .filter(|(name, value)| self.pinned[*name].0 != **value);
        notices.extend(overridden.map(|(name, value)| {
            format!(
                "the option {name}={value} is not applied: {}",
                self.pinned[name].1
            )
        }));
        let files = self.files();
        for setting in files.effective() {
            if let Some(reason) = self.why_not_applied(setting) {
                let Setting {
                    file,
                    line,
                    name,
                    value,
                } = setting;
                notices.push(format!(
                    "{name} = {} ({}:{line}) is not applied: {reason}",
                    quote(value),
                    file.display()
                ));
            }
        }
        notices.extend(unstored(&self.data, &files));
        notices
    }

    fn why_not_applied(&self, setting: &Setting) -> Option<&'static str> {
        match self.pinned.get(&setting.name) {
            Some((value, _)) if *value == setting.value => None,
            _ if setting.name == ALLOWED_WORKERS => Some(NOT_IN_FILES),
            // Options are the usual way to override what initdb wrote, but ALTER SYSTEM is expected to win.
            Some((_, OPTION)) => (setting.file == Path::new(AUTO_FILE)).then_some(OPTION),
            Some((_, reason)) if managed::find(&setting.name).is_none() => Some(reason),
            _ => managed::refusal(&setting.name, &setting.value),
        }
    }

    pub(crate) fn isolation_json(&self) -> serde_json::Value {
        let held_off = self.pinned.iter().filter(|(_, (_, reason))| *reason == ISOLATED);
        let mut status = json!(self.isolation);
        status["held_off"] = held_off
            .map(|(name, (value, _))| (name.as_str(), value.as_str()))
            .collect();
        status
    }
}

/// An imported configuration may still name paths in its source.
fn is_in_other_cluster(path: &Path, data: &Path) -> bool {
    path.is_absolute()
        && !path.starts_with(data)
        && path
            .ancestors()
            .any(|parent| parent.join("global/pg_control").exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_options_are_refused_in_any_spelling() {
        let refused = [
            "FSYNC = off",
            "wal-sync-method=open_datasync",
            "Wal_Level=minimal",
            "full-page-writes=on",
            "summarize_wal=on",
            "io_method=io_uring",
            "debug_io_direct=data",
            "data_directory=/srv",
            "work_mem",
        ];
        for setting in refused {
            assert!(options(&[setting.to_owned()]).is_err(), "{setting}");
        }
        for setting in ["fsync=on", "io_method=sync", "listen_addresses=*"] {
            assert!(options(&[setting.to_owned()]).is_ok(), "{setting}");
        }
    }

    #[test]
    fn the_command_line_depends_on_version_files_options_and_isolation() {
        let home = tempfile::tempdir().unwrap();
        let config = json!({
            "dir": home.path(), "shim": "", "pg_port": 1, "admin_listen": "127.0.0.1:0",
            "settings": ["Commit-Delay=5", "synchronous_standby_names=*"],
        });
        let config: ComputeConfig = serde_json::from_value(config).unwrap();
        std::fs::create_dir(config.data_dir()).unwrap();
        let file = "wal_level = logical\nfsync = off\nshared_preload_libraries = 'a, $libdir/pg_cron'";
        std::fs::write(config.data_dir().join(MAIN_FILE), file).unwrap();
        let table = [
            (PgVersion::V15, false, "fsync", Some("on")),
            (PgVersion::V15, false, "wal_level", Some("logical")),
            (PgVersion::V15, false, "commit_delay", Some("5")),
            (PgVersion::V15, false, "debug_io_direct", None),
            (PgVersion::V16, false, "debug_io_direct", Some("")),
            (PgVersion::V16, false, "summarize_wal", None),
            (PgVersion::V17, false, "summarize_wal", Some("off")),
            (PgVersion::V17, false, "io_method", None),
            (PgVersion::V18, false, "io_method", Some("worker")),
            (PgVersion::V15, false, "synchronous_standby_names", Some("*")),
            (PgVersion::V15, true, "synchronous_standby_names", Some("")),
            (PgVersion::V16, true, "synchronized_standby_slots", None),
            (PgVersion::V17, true, "synchronized_standby_slots", Some("")),
        ];
        for (version, isolated, name, expected) in table {
            let isolation = Isolation {
                isolated,
                ..Isolation::default()
            };
            let settings = Settings::new(&config, version, isolation).unwrap();
            assert_eq!(settings.runs_cron(), !isolated);
            assert_eq!(
                settings.pinned.get(name).map(|(value, _)| &**value),
                expected,
                "{name} on {version}"
            );
        }
    }

    #[test]
    fn only_an_option_of_the_endpoints_own_compute_allows_workers() {
        let (home, allow) = (tempfile::tempdir().unwrap(), "lakebed.allowed_workers=a, pg_cron");
        let table = [
            (vec![], false),
            (vec![allow], true),
            (vec![allow, "lakebed.force_isolation=on"], false),
        ];
        for (options, expected) in table {
            let config = json!({
                "dir": home.path(), "shim": "", "pg_port": 1, "admin_listen": "127.0.0.1:0", "settings": options,
            });
            let config: ComputeConfig = serde_json::from_value(config).unwrap();
            std::fs::create_dir_all(config.data_dir()).unwrap();
            let file = "shared_preload_libraries = pg_cron\nlakebed.allowed_workers = pg_cron";
            std::fs::write(config.data_dir().join(MAIN_FILE), file).unwrap();
            let isolation = Isolation {
                isolated: true,
                ..Isolation::default()
            };
            let settings = Settings::new(&config, PgVersion::V15, isolation).unwrap();
            assert_eq!(settings.runs_cron(), expected, "{options:?}");
            assert!(settings.workers.allows("pg_prewarm") && !settings.workers.allows("cron"));
            assert!(settings.notices().concat().contains(NOT_IN_FILES));
        }
    }
}
