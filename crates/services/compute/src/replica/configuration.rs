//! A replica's Postgres settings: those that it pins, and the branch's files, which it follows.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_types::PgVersion;
use lakebed_types::data_directory::is_inside;
use lakebed_wal::control::{ControlFile, standby_defaults};

use crate::config::ComputeConfig;
use crate::configuration::settings::Settings;
use crate::lifecycle::data_dir::{self, Owner};
use crate::lifecycle::postgres::Postgres;

/// Interval between two polls of the branch's configuration files.
const POLL: Duration = Duration::from_secs(2);
/// Transaction IDs that a standby can track for each process or prepared transaction (`PGPROC_MAX_CACHED_SUBXIDS + 1`).
const XIDS_PER_SLOT: usize = 65;

const RECOVERY: &str = "Lakebed manages the recovery of a replica";
const LIMIT: &str = "a replica needs at least the primary's value";

/// Setting, value, and the first and last major version that has it.
#[rustfmt::skip]
const PINNED: [(&str, &str, u32, u32); 14] = [
    ("hot_standby", "on", 15, u32::MAX),
    ("primary_slot_name", "", 15, u32::MAX),
    ("wal_receiver_create_temp_slot", "off", 15, u32::MAX),
    ("wal_receiver_timeout", "0", 15, u32::MAX),
    ("restore_command", "", 15, u32::MAX),
    ("archive_cleanup_command", "", 15, u32::MAX),
    ("recovery_target", "", 15, u32::MAX),
    ("recovery_target_lsn", "", 15, u32::MAX),
    ("recovery_target_name", "", 15, u32::MAX),
    ("recovery_target_time", "", 15, u32::MAX),
    ("recovery_target_xid", "", 15, u32::MAX),
    // Recovery otherwise refuses tablespaces inside the data directory.
    ("allow_in_place_tablespaces", "on", 15, u32::MAX),
    ("promote_trigger_file", "", 15, 15),
    ("sync_replication_slots", "off", 17, u32::MAX),
];

/// The port in the name of the socket on which the sidecar sends WAL: short, and not that of Postgres.
fn wal_port(config: &ComputeConfig) -> u16 {
    if config.pg_port == 1 { 2 } else { 1 }
}

pub(super) fn wal_socket(config: &ComputeConfig) -> PathBuf {
    config.dir.join(format!(".s.PGSQL.{}", wal_port(config)))
}

/// Pins the settings of recovery.
pub(super) fn pin_recovery(
    settings: &mut Settings,
    config: &ComputeConfig,
    version: PgVersion,
    follows: bool,
) {
    for (name, value, first, last) in PINNED {
        if (first..=last).contains(&version.major()) {
            settings.pin(name, value, RECOVERY);
        }
    }
    let host = config
        .dir
        .to_string_lossy()
        .replace('\\', "\\\\")
        .replace('\'', "\\'");
    let source = format!(
        "host='{host}' port={} user=lakebed sslmode=disable gssencmode=disable channel_binding=disable \
         target_session_attrs=any",
        wal_port(config)
    );
    // A fixed replica would log each attempt to find more WAL.
    let (source, retry) = if follows { (&*source, "100ms") } else { ("", "24d") };
    settings.pin("primary_conninfo", source, RECOVERY);
    settings.pin("wal_retrieve_retry_interval", retry, RECOVERY);
}

/// Raises the settings of [`standby_defaults`] to the primary's, and returns the values up to which the primary may raise its own.
///
/// Postgres normally tracks at most 64 subtransactions of a transaction, and finds the parents of the others in
/// `pg_subtrans`. Those of `open_xids` are unknown here, so unused slots of prepared transactions make room for all.
pub(super) fn pin_limits(settings: &mut Settings, control: &ControlFile, open_xids: usize) -> [u32; 5] {
    let (primary, defaults) = (control.standby_limits(), standby_defaults(control.version()));
    settings.defaults.allow_any_primary();
    std::array::from_fn(|index| {
        let (name, default) = defaults[index];
        let configured = settings
            .configured(name)
            .or_else(|| settings.defaults.get(name))
            .map_or(Some(default), |value| value.trim().parse().ok());
        let limit = configured.unwrap_or(0).max(primary[index]);
        let room = if name == "max_prepared_transactions" {
            open_xids / XIDS_PER_SLOT
        } else {
            0
        };
        let value = limit.saturating_add(room as u32);
        if configured != Some(value) {
            settings.pin(name, &value.to_string(), LIMIT);
        }
        limit
    })
}

/// Copies changes of the branch's configuration files into the data directory, and reloads Postgres. Runs for ever.
pub(super) async fn follow(catalogue: CatalogueClient, data: PathBuf, owner: Owner, postgres: Postgres) {
    let (mut known, mut failing) = (BTreeMap::new(), false);
    loop {
        let updated = update(&catalogue, &data, owner, &mut known).await;
        match &updated {
            Ok(true) => {
                tracing::info!("the branch's configuration changed; reloading it");
                postgres.reload();
            }
            Err(error) if !failing => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot update the configuration files; retrying"
                );
            }
            Ok(false) | Err(_) => {}
        }
        failing = updated.is_err();
        tokio::time::sleep(POLL).await;
    }
}

/// Returns whether the files changed since they were `known`.
async fn update(
    catalogue: &CatalogueClient,
    data: &Path,
    owner: Owner,
    known: &mut BTreeMap<String, Vec<u8>>,
) -> anyhow::Result<bool> {
    let stored = catalogue.configuration(true).await;
    let stored = stored.map_err(|status| anyhow!("{}", status.message()))?.files;
    let stored: BTreeMap<_, _> = stored
        .into_iter()
        .map(|file| (file.path, file.content.to_vec()))
        .collect();
    for path in stored.keys() {
        ensure!(is_inside(path), "`{path}` is outside the data directory");
        // At first, the files are those of the base backup.
        if !known.contains_key(path)
            && let Ok(local) = std::fs::read(data.join(path))
        {
            known.insert(path.clone(), local);
        }
    }
    if stored == *known {
        return Ok(false);
    }
    for (path, content) in stored
        .iter()
        .filter(|(path, content)| known.get(*path) != Some(content))
    {
        data_dir::write_file(&data.join(path), content, 0o600, owner)
            .with_context(|| format!("writing {path}"))?;
    }
    for path in known.keys().filter(|path| !stored.contains_key(*path)) {
        let local = data.join(path);
        if local.exists() {
            std::fs::remove_file(local).with_context(|| format!("removing {path}"))?;
        }
    }
    data_dir::configure(data, owner)?;
    *known = stored;
    Ok(true)
}
