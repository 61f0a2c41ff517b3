//! `--check`. Each role validates as it does for a start, and returns before it creates, binds or contacts anything.

use std::path::Path;

use anyhow::{Context, bail};
use lakebed_blobstore::address;
use lakebed_compute::ComputeConfig;
pub use lakebed_daemon::check::{addresses, directory};
use lakebed_fs::owner::owner_of;
use lakebed_pghost::programs::version_of;
use lakebed_pghost::{installed, requirements};
use lakebed_types::PgVersion;

pub fn passed() {
    match crate::output::is_api() {
        true => println!("{}", serde_json::json!({ "valid": true })),
        false => lakebed_daemon::check::passed(),
    }
}

pub fn store(store: &str) -> anyhow::Result<()> {
    address::check(store)?.map_or(Ok(()), |local| directory("store", &local))
}

/// The branch decides the version, so without `pg_bin` it is enough that an installed one accepts the settings.
pub fn postgres(pg_bin: Option<&Path>, run_as: &str, settings: &[String]) -> anyhow::Result<()> {
    let (owner, settings) = (owner_of(run_as)?, ComputeConfig::parse_settings(settings)?);
    let names: Vec<_> = settings.keys().cloned().collect();
    let candidates = match pg_bin {
        Some(pg_bin) => version_of(pg_bin)
            .map(|_| vec![pg_bin.to_owned()])
            .context("`pg_bin`")?,
        None => PgVersion::ALL
            .into_iter()
            .filter_map(installed::of_version)
            .collect(),
    };
    let refusals = candidates
        .iter()
        .map(|pg_bin| requirements::refusal(owner, pg_bin, &settings, &names));
    match refusals.collect::<Option<Vec<_>>>().as_deref() {
        None => Ok(()),
        Some([]) => bail!(
            "Postgres is not installed in a supported version; install one of 15 to 19, or set `pg_bin`"
        ),
        Some([.., refusal]) => bail!("`settings`: {refusal}"),
    }
}
