//! A private tier with TLS and encryption at rest.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use lakebed_agent::tenant::{BRANCH, TENANT};
use lakebed_transport::Security;
use lakebed_transport::security::{CA_FILE, TOKEN_FILE};
use tokio::task::block_in_place;

use super::tier::PrivateTier;

const COMPUTE_CREDENTIALS: &str = "pki/compute";

/// Starts the tier, with credentials for computes and readers of its first branch.
pub async fn start(tier: &mut PrivateTier) -> anyhow::Result<()> {
    let home = tier.home().to_owned();
    lakebed(
        &home,
        "certs --out pki admin controller=127.0.0.1 safekeeper=127.0.0.1 pageserver=127.0.0.1",
    )?;
    lakebed(&home, "key generate key")?;
    tier.told.credentials = Some(home.join("pki"));
    tier.key = Some(format!("file://{}", home.join("key").display()));
    tier.start().await?;
    let directory = home.join(COMPUTE_CREDENTIALS);
    fs::create_dir(&directory)?;
    fs::copy(home.join("pki/ca").join(CA_FILE), directory.join(CA_FILE))?;
    authorize(tier, BRANCH)?;
    tier.security = Some(Security::client(&directory, None)?);
    Ok(())
}

/// Replaces the computes' token with one for this branch.
pub fn authorize(tier: &PrivateTier, branch: &str) -> anyhow::Result<()> {
    let create = format!(
        "token create bench-{:x} --role compute --for {TENANT}/{branch} --credentials pki/admin --connect {}",
        rand::random::<u64>(),
        tier.connect(branch)
    );
    let token = lakebed(tier.home(), &create)?;
    Ok(fs::write(
        tier.home().join(COMPUTE_CREDENTIALS).join(TOKEN_FILE),
        token,
    )?)
}

/// The standard output of a command of this program.
fn lakebed(home: &Path, arguments: &str) -> anyhow::Result<Vec<u8>> {
    let mut command = Command::new(std::env::current_exe()?);
    let output = block_in_place(|| {
        command
            .current_dir(home)
            .env_remove("LAKEBED_TOKEN")
            .args(arguments.split(' '))
            .output()
    })?;
    ensure!(
        output.status.success(),
        "lakebed {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(output.stdout)
}
