//! The credentials of computes. A compute gets a token for its own branch, and never the agent's certificate.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use lakebed_fs::atomic;
use lakebed_transport::Security;
use lakebed_transport::security::{CA_FILE, TOKEN_FILE};
use tonic::Status;

use super::Agent;
use crate::computes::Common;

/// A token lasts a week, so that a compute outlives an outage of the controllers of almost that long.
const RENEW_AFTER: Duration = Duration::from_secs(6 * 3600);
const INTERVAL: Duration = Duration::from_millis(500);

fn parent(common: &Common) -> PathBuf {
    common.directory.with_file_name("credentials")
}

/// The credentials of an endpoint's compute; none if computes do not use TLS.
pub(crate) fn directory(common: &Common, endpoint: &str) -> Option<PathBuf> {
    Security::for_connecting().map(|_| path(common, endpoint))
}

/// In place of an endpoint's name, this selects the read-only credentials of its standby.
pub(crate) fn of_standby(endpoint: &str) -> String {
    format!("{endpoint}/standby")
}

fn path(common: &Common, endpoint: &str) -> PathBuf {
    parent(common).join(endpoint.replace('/', "+"))
}

impl Agent {
    /// Gets a new token for an endpoint's compute, which reads it for each connection.
    pub(super) async fn write_credentials(&self, endpoint: &str) -> Result<(), Status> {
        let (Some(security), Some(directory)) = (
            Security::for_connecting(),
            directory(&self.computes.common, endpoint),
        ) else {
            return Ok(());
        };
        let token = self.controllers.compute_token(endpoint).await?;
        let written = tokio::task::block_in_place(|| {
            // The parent keeps everybody else out. The compute opens its directory while it is still root.
            DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
            fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
            copy_ca(security, &directory)?;
            atomic::replace_with_mode(&directory.join(TOKEN_FILE), token.as_bytes(), 0o644)
        });
        written
            .map(drop)
            .with_context(|| format!("cannot write to {}", directory.display()))
            .map_err(|error| crate::exit_report::status(tonic::Code::Aborted, error))
    }

    /// Replaces tokens that are old or revoked, and removes those of stopped computes. Never returns.
    pub(super) async fn renew_credentials(&self) {
        let Some(security) = Security::for_connecting() else {
            return std::future::pending().await;
        };
        loop {
            // A standby writes its first token itself.
            let mut standbys = self.standbys.holders();
            standbys.retain(|name| path(&self.computes.common, name).join(TOKEN_FILE).exists());
            for name in self
                .slots()
                .into_iter()
                .filter(|(_, slot)| slot.run().is_some())
                .map(|(name, _)| name)
                .chain(standbys)
            {
                let directory = path(&self.computes.common, &name);
                if let Err(error) = copy_ca(security, &directory) {
                    tracing::warn!(endpoint = name, %error, "cannot give the compute the current CAs");
                }
                // The heartbeat reports controllers that do not answer.
                if !is_fresh(security, &directory.join(TOKEN_FILE))
                    && self.write_credentials(&name).await.is_ok()
                {
                    tracing::info!(endpoint = name, "renewed the compute's token");
                }
            }
            if let Err(error) = self.remove_unused_credentials() {
                tracing::warn!(%error, "cannot remove the tokens of stopped computes");
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn remove_unused_credentials(&self) -> io::Result<()> {
        let entries = match fs::read_dir(parent(&self.computes.common)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            if self
                .standbys
                .holders()
                .iter()
                .any(|name| path(&self.computes.common, name) == entry.path())
            {
                continue;
            }
            let slot = self.slot(&entry.file_name().to_string_lossy());
            // The lock is held from before a token is written until its compute runs, and while it stops.
            if let Ok(_changing) = slot.changing.try_lock()
                && slot.run().is_none()
            {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }
}

pub(super) fn copy_ca(security: &Security, directory: &Path) -> io::Result<()> {
    let (ca, copy) = (security.ca_bundle(), directory.join(CA_FILE));
    match fs::read(&copy) {
        Ok(known) if known == ca => Ok(()),
        _ => atomic::replace_with_mode(&copy, &ca, 0o644).map(drop),
    }
}

pub(super) fn is_fresh(security: &Security, path: &Path) -> bool {
    let age = fs::metadata(path)
        .and_then(|file| file.modified())
        .ok()
        .and_then(|time| time.elapsed().ok());
    match fs::read_to_string(path) {
        Ok(token) if age.is_some_and(|age| age < RENEW_AFTER) => security.authority().knows_key_of(&token),
        _ => false,
    }
}
