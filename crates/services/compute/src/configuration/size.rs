//! The defaults that follow from an endpoint's size.
//!
//! They are in the sidecar's own file, ahead of the user's files, so Postgres itself lets every other source override them. They
//! are never stored with the branch.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use lakebed_control_client::endpoint::SIZE_VARIABLE;
use lakebed_pgconf::syntax::{assignment, boolean};
use lakebed_pgconf::{MAIN_FILE, Setting};

pub(super) const SHARED_BUFFERS: &str = "shared_buffers";
const WORKER_PROCESSES: &str = "max_worker_processes";
/// Up to this many parallel workers leave half of the default `max_worker_processes` for other work.
const FEW_PARALLEL_WORKERS: u64 = 4;
const MAX_PARALLEL_WORKERS: u64 = 64;
/// One value for all larger sizes, because replicas must restart whenever their primary raises it above theirs.
const MANY_WORKER_PROCESSES: u64 = MAX_PARALLEL_WORKERS + 8;
/// Postgres accepts less than 8 TB of buffers.
const MAX_MEMORY_MB: u64 = 16 << 20;

/// The limits of a compute; 0 for none.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// The memory from which the shared buffers follow, if the size is a range.
    pub buffers_for: Option<u64>,
}

impl Size {
    /// The size that the agent has given this process.
    pub fn inherited() -> anyhow::Result<Option<Size>> {
        let parse = |text: String| {
            let mut numbers = text.split(',').map(str::parse);
            Some(Size {
                cpu_millis: numbers.next()?.ok()?,
                memory_bytes: numbers.next()?.ok()?,
                buffers_for: numbers.next().transpose().ok()?,
            })
        };
        let text = std::env::var(SIZE_VARIABLE).ok();
        text.map(|text| parse(text).with_context(|| format!("{SIZE_VARIABLE} is malformed; unset it")))
            .transpose()
    }
}

/// Empty without a size.
#[derive(Clone, Debug, Default)]
pub(crate) struct SizeDefaults {
    values: BTreeMap<&'static str, String>,
    /// The files have `shared_buffers` only as `initdb` wrote it.
    replaces_initdb: bool,
}

impl SizeDefaults {
    /// `configured` gives the user's settings.
    pub(super) fn new(
        size: Size,
        replaces_initdb: bool,
        configured: impl Fn(&str) -> Option<String>,
    ) -> SizeDefaults {
        let mut values = BTreeMap::new();
        let memory = (size.memory_bytes >> 20).min(MAX_MEMORY_MB);
        if memory > 0 {
            let connections = configured("max_connections").and_then(|text| text.trim().parse().ok());
            let megabytes = [
                (
                    SHARED_BUFFERS,
                    size.buffers_for.map_or(memory, |bytes| memory.min(bytes >> 20)) / 4,
                ),
                ("effective_cache_size", memory / 4 * 3),
                // Each of the three autovacuum workers may use as much.
                ("maintenance_work_mem", (memory / 16).min(2048)),
                (
                    "work_mem",
                    (memory / 4 / connections.unwrap_or(0).max(100)).min(256),
                ),
            ];
            values.extend(megabytes.map(|(name, amount)| (name, format!("{}MB", amount.max(1)))));
        }
        // More buffers than the host has reserved would fail the start.
        if configured("huge_pages").and_then(|text| boolean(&text)) == Some(true) {
            values.remove(SHARED_BUFFERS);
        }
        if size.cpu_millis > 0 {
            let workers = (size.cpu_millis / 1000).min(MAX_PARALLEL_WORKERS);
            let counts = [
                ("max_parallel_workers", workers),
                ("max_parallel_workers_per_gather", (workers / 2).min(8)),
                ("max_parallel_maintenance_workers", (workers / 2).min(8)),
            ];
            values.extend(counts.map(|(name, count)| (name, count.to_string())));
            if workers > FEW_PARALLEL_WORKERS {
                values.insert(WORKER_PROCESSES, MANY_WORKER_PROCESSES.to_string());
            }
        }
        SizeDefaults {
            values,
            replaces_initdb,
        }
    }

    /// Lets a replica that has a size follow a primary of any size.
    pub(crate) fn allow_any_primary(&mut self) {
        if !self.values.is_empty() {
            self.values
                .insert(WORKER_PROCESSES, MANY_WORKER_PROCESSES.to_string());
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<String> {
        self.values.get(name).cloned()
    }

    /// Puts the defaults around the line that includes the user's files. Postgres reads those of `ALTER SYSTEM` later still.
    pub(super) fn around(&self, include: &str) -> String {
        let (mut before, mut after) = (String::new(), String::new());
        for (name, value) in &self.values {
            match self.replaces_initdb && *name == SHARED_BUFFERS {
                true => after += &assignment(name, value),
                false => before += &assignment(name, value),
            }
        }
        before + include + &after
    }
}

/// Whether this is the line of `shared_buffers` that `initdb` writes into every cluster, which is no choice of the user.
pub(super) fn is_from_initdb(data: &Path, setting: &Setting) -> bool {
    if setting.file != Path::new(MAIN_FILE) {
        return false;
    }
    let text = std::fs::read(data.join(MAIN_FILE)).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let line = text
        .lines()
        .nth(setting.line.saturating_sub(1))
        .unwrap_or_default();
    line.split_whitespace()
        .eq("shared_buffers = 128MB # min 128kB".split(' '))
}

#[cfg(test)]
mod tests {
    use lakebed_pgconf::{AUTO_FILE, Configuration};
    use lakebed_types::PgVersion;
    use serde_json::json;

    use super::*;
    use crate::config::ComputeConfig;
    use crate::configuration::config_files::LocalFiles;
    use crate::configuration::settings::Settings;

    #[test]
    fn a_size_overrides_only_defaults_and_the_line_of_initdb() {
        let table = [
            (1000, "", "", SHARED_BUFFERS, Some("1024MB")),
            (0, "", "", SHARED_BUFFERS, Some("128MB")),
            (
                1000,
                "shared_buffers = '128MB'",
                "",
                SHARED_BUFFERS,
                Some("128MB"),
            ),
            (
                1000,
                "shared_buffers = 2GB\t# min 128kB",
                "",
                SHARED_BUFFERS,
                Some("2GB"),
            ),
            (
                1000,
                "",
                "shared_buffers = '128MB'",
                SHARED_BUFFERS,
                Some("128MB"),
            ),
            (1000, "huge_pages = on", "", SHARED_BUFFERS, Some("128MB")),
            (1000, "", "", "work_mem", Some("10MB")),
            (1000, "work_mem = 4MB", "", "work_mem", Some("4MB")),
            (1000, "", "max_connections = 5000", "work_mem", Some("1MB")),
            (250, "", "", "max_parallel_workers", Some("0")),
            (4000, "", "", WORKER_PROCESSES, None),
            (5000, "", "", WORKER_PROCESSES, Some("72")),
            (256_000, "", "", WORKER_PROCESSES, Some("72")),
            (256_000, "", "", "maintenance_work_mem", Some("2048MB")),
        ];
        for (cpu_millis, main, auto, name, expected) in table {
            let home = tempfile::tempdir().unwrap();
            let config =
                json!({ "dir": home.path(), "shim": "", "pg_port": 1, "admin_listen": "127.0.0.1:0" });
            let config: ComputeConfig = serde_json::from_value(config).unwrap();
            let data = config.data_dir();
            std::fs::create_dir(&data).unwrap();
            let write = |file, text: &str| std::fs::write(data.join(file), text).unwrap();
            write(
                MAIN_FILE,
                &format!("\nshared_buffers = 128MB\t\t\t# min 128kB\n{main}"),
            );
            write(AUTO_FILE, auto);
            let mut settings = Settings::new(&config, PgVersion::V15, Default::default()).unwrap();
            settings.derive_defaults(Size {
                cpu_millis,
                memory_bytes: (cpu_millis << 32) / 1000,
                buffers_for: None,
            });
            write("own.conf", &settings.base_lines());
            let read = Configuration::load(&LocalFiles(&data), Path::new("own.conf"), Path::new(AUTO_FILE));
            assert_eq!(
                read.get(name).map(|own| &*own.value),
                expected,
                "{cpu_millis} {main} {auto}"
            );
        }
    }
}
