//! What this machine's Postgres offers, found without starting it.

use std::path::Path;

use tokio::process::Command;

pub(crate) const LOCALE_ADVICE: &str = "install it on the agents; on Debian: apt install locales-all";

/// Whether the installation has an extension's control file.
pub(crate) async fn has_extension(bin: &Path, major: u32, name: &str) -> bool {
    let server = bin.join("postgres").canonicalize().unwrap_or_default();
    let prefix = server.ancestors().nth(2).unwrap_or(bin);
    let has = |share: &str| {
        prefix
            .join(share)
            .join(format!("extension/{name}.control"))
            .exists()
    };
    if [
        "share",
        "share/postgresql",
        &format!("../../../share/postgresql/{major}"),
    ]
    .into_iter()
    .any(has)
    {
        return true;
    }
    let output = Command::new(bin.join("pg_config"))
        .arg("--sharedir")
        .output()
        .await;
    output.is_ok_and(|output| has(String::from_utf8_lossy(&output.stdout).trim()))
}

/// The minor release of the installation's `pg_dump`.
pub(crate) async fn minor_release(bin: &Path) -> Option<u64> {
    let output = Command::new(bin.join("pg_dump"))
        .arg("--version")
        .output()
        .await
        .ok()?;
    lakebed_pghost::programs::minor_of(str::from_utf8(&output.stdout).ok()?).map(u64::from)
}

/// Without the program `locale`, the copy finds out.
pub(crate) async fn has_locale(name: &str) -> bool {
    let output = Command::new("locale").env("LC_ALL", name).output().await;
    !output.is_ok_and(|output| !output.stderr.is_empty())
}
