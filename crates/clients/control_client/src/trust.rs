//! How a node learns the keys and revocations with which it verifies tokens.

use std::path::PathBuf;
use std::time::Duration;

use lakebed_auth::Authority;
use lakebed_auth::token::Trust;
use lakebed_fs::atomic;
use lakebed_proto::v1;
use lakebed_transport::Security;

use crate::controller::{Client, told};
use crate::controllers::Controllers;

/// A revocation takes at most this long to reach a node.
const INTERVAL: Duration = Duration::from_secs(1);
/// Tokens with unknown keys cause requests no more often than this.
const LEAST_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps an [`Authority`] current.
pub struct Follower {
    authority: &'static Authority,
    controllers: Controllers,
    file: Option<PathBuf>,
}

impl Follower {
    /// Loads `file`, the copy with which computes are admitted after a restart while no controller answers.
    pub fn new(authority: &'static Authority, controllers: Vec<String>, file: Option<PathBuf>) -> Follower {
        if let Some(file) = file.as_ref().filter(|file| file.exists()) {
            match std::fs::read(file)
                .map_err(|error| error.to_string())
                .and_then(|bytes| Trust::decode(&bytes))
            {
                Ok(trust) => drop(authority.set(&trust)),
                Err(error) => {
                    tracing::warn!(file = %file.display(), error, "cannot read the token keys; tokens are refused until a controller answers")
                }
            }
        }
        Follower {
            authority,
            controllers: Controllers::new(controllers),
            file,
        }
    }

    /// Never returns.
    pub async fn run(self) {
        let (mut is_stored, mut trouble) = (true, None);
        loop {
            let failure = match self.fetch().await {
                Ok(trust) => {
                    is_stored &= !self.authority.set(&trust);
                    let stored = if is_stored {
                        Ok(())
                    } else {
                        self.store(trust).await
                    };
                    is_stored = stored.is_ok();
                    stored.err()
                }
                Err(error) => Some(error),
            };
            let failure = failure.map(|error| format!("{error:#}"));
            if let (Some(error), None) = (&failure, &trouble) {
                tracing::warn!(error, "cannot update the token keys; retrying");
            }
            trouble = failure;
            tokio::time::sleep(LEAST_INTERVAL).await;
            let _ = tokio::time::timeout(INTERVAL - LEAST_INTERVAL, self.authority.refresh_wanted()).await;
        }
    }

    async fn fetch(&self) -> anyhow::Result<Trust> {
        let problem = Security::installed().and_then(|security| security.problem());
        let request = &v1::GetTrustRequest {
            problem: problem.unwrap_or_default(),
        };
        let get = |mut client: Client| async move { client.get_trust(request.clone()).await };
        // A failover may be waiting for the key of a new leader.
        let trust = self.controllers.call_hedged(TIMEOUT, get).await.map_err(told)?;
        Ok(Trust {
            keys: trust.keys.into_iter().collect(),
            revoked: trust.revoked.into_iter().collect(),
        })
    }

    async fn store(&self, trust: Trust) -> anyhow::Result<()> {
        let Some(file) = self.file.clone() else {
            return Ok(());
        };
        tokio::task::spawn_blocking(move || atomic::replace(&file, &trust.encode())).await??;
        Ok(())
    }
}
