//! Signs tokens, and publishes which ones this process accepts.

use std::sync::Arc;

use lakebed_auth::token::{Claims, Signer, Trust};
use lakebed_auth::{Authority, Grant, Role, unix_seconds};
use lakebed_placement::access::{Key, TokenChange, Tokens};
use lakebed_placement::{Change, Cluster, Rejection, State};
use lakebed_transport::Security;
use lakebed_types::{TenantId, TimelineId};

use super::Log;
use crate::base::controller::Controller;
use crate::base::controller::work::Signing;
use crate::base::{Result, wire};
use crate::random;

/// What verifies the tokens of a state.
pub(crate) fn trust(tokens: &Tokens) -> Trust {
    let revoked = tokens.issued.iter().filter(|(_, token)| token.revoked);
    Trust {
        keys: tokens
            .keys
            .iter()
            .map(|(id, key)| (id.clone(), key.public.clone()))
            .collect(),
        revoked: revoked.map(|(id, _)| id.clone()).collect(),
    }
}

impl Controller {
    /// Gives this process's verifier the keys and revocations of the applied state.
    pub(crate) fn publish_trust(&self, authority: &Authority) {
        // Under the lock, so that an older state cannot overwrite a newer one.
        if let Some(cluster) = &self.raft.state().cluster {
            authority.set(&trust(&cluster.tokens));
        }
    }
}

/// Runs until the controller stops.
pub(crate) async fn follow_trust(controller: Arc<Controller>) {
    let Some(security) = lakebed_transport::Security::installed() else {
        return;
    };
    let mut applied = controller.raft.status();
    loop {
        controller.publish_trust(security.authority());
        if !matches!(
            controller.ending.run_until_cancelled(applied.changed()).await,
            Some(Ok(()))
        ) {
            return;
        }
    }
}

pub(crate) const DAY: u64 = 86_400;

pub(crate) const COMPUTE_TTL_SECONDS: u64 = 7 * DAY;

/// How long a key signs.
const SIGNING_SECONDS: u64 = DAY;

pub fn cluster(state: &State) -> Result<&Cluster> {
    state
        .cluster
        .as_ref()
        .ok_or_else(|| wire::rejected(&Rejection::UpgradeIncomplete))
}

pub(crate) fn micros(seconds: u64) -> i64 {
    seconds.saturating_mul(1_000_000).try_into().unwrap_or(i64::MAX)
}

pub(crate) fn new_id() -> Result<String> {
    Ok(format!("{:016x}", random::number()?))
}

/// The key to sign with. `rotation` forces a new one, and says whether all others are dropped.
pub(crate) async fn signer(log: Log<'_>, signing: &Signing, rotation: Option<bool>) -> Result<Arc<Signer>> {
    let (mut held, now) = (signing.lock().await, unix_seconds());
    let current = cluster(&log.state())?.tokens.current.clone();
    let is_usable = |(signer, until): &&(Arc<Signer>, u64)| {
        rotation.is_none() && now < *until && current.as_ref() == Some(&signer.id)
    };
    if let Some((signer, _)) = held.as_ref().filter(is_usable) {
        return Ok(signer.clone());
    }
    let (signer, until) = (Arc::new(Signer::generate()), now + SIGNING_SECONDS);
    let key = Key {
        public: signer.public.clone(),
        until_unix_micros: micros(until + COMPUTE_TTL_SECONDS),
    };
    change_tokens(
        log,
        TokenChange::AddKey {
            id: signer.id.clone(),
            key,
            revoke: rotation == Some(true),
        },
    )
    .await?;
    *held = Some((signer.clone(), until));
    Ok(signer)
}

pub(crate) async fn change_tokens(log: Log<'_>, change: TokenChange) -> Result<()> {
    log.commit(Change::Token(change)).await?;
    // The caller's next request must meet the change.
    Security::installed().inspect(|security| log.publish_trust(security.authority()));
    Ok(())
}

pub(crate) fn claims(jti: String, holder: &str, ttl_seconds: u64, grants: Vec<Grant>) -> Claims {
    Claims {
        jti,
        sub: holder.to_owned(),
        exp: unix_seconds() + ttl_seconds,
        grants,
    }
}

/// A token that only reads one branch; empty if this controller has no credentials.
pub async fn reader_token(
    log: Log<'_>,
    signing: &Signing,
    tenant: TenantId,
    branch: (TimelineId, String),
    ttl_seconds: u64,
) -> Result<String> {
    if Security::installed().is_none() {
        return Ok(String::new());
    }
    let claims = Claims {
        jti: new_id()?,
        sub: "upgrade".to_owned(),
        exp: unix_seconds() + ttl_seconds,
        grants: vec![Grant {
            role: Role::Replica,
            tenant: Some(tenant),
            branch: Some(branch),
        }],
    };
    Ok(signer(log, signing, None).await?.sign(&claims))
}
