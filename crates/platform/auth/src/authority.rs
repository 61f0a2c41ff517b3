//! The verifier of one process.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use crate::token::{Claims, Trust, key_of};
use crate::{Principal, Refusal, unix_seconds};

/// How long a token waits for its key, which may have been made a moment ago.
const KEY_WAIT: Duration = Duration::from_secs(1);

/// A caller, and its token's expiry in seconds since 1970.
pub type Verification<'a> = Pin<Box<dyn Future<Output = Result<(Principal, u64), Refusal>> + Send + 'a>>;

/// Verifies tokens that Lakebed did not sign.
pub trait Provider: Send + Sync + 'static {
    /// Verifies one.
    fn verify<'a>(&'a self, token: &'a str) -> Verification<'a>;
}

/// A verified token or certificate.
#[derive(Debug)]
pub struct Credential {
    /// Its holder.
    pub principal: Arc<Principal>,
    validity: Validity,
}

#[derive(Debug)]
enum Validity {
    Connection,
    Until(u64),
    Token(String, Claims),
}

impl From<Principal> for Credential {
    /// One that holds as long as its connection.
    fn from(principal: Principal) -> Credential {
        Credential {
            principal: Arc::new(principal),
            validity: Validity::Connection,
        }
    }
}

/// Verifies tokens with the newest [`Trust`] that it was given. It starts with none, and refuses all.
#[derive(Default)]
pub struct Authority {
    trust: watch::Sender<Trust>,
    wanted: Notify,
    provider: OnceLock<Box<dyn Provider>>,
}

impl Authority {
    /// Replaces the trust. Returns whether it has changed.
    pub fn set(&self, trust: &Trust) -> bool {
        self.trust.send_if_modified(|known| {
            let differs = known != trust;
            if differs {
                known.clone_from(trust);
            }
            differs
        })
    }

    /// Waits until a token is presented whose key is unknown.
    pub async fn refresh_wanted(&self) {
        self.wanted.notified().await;
    }

    /// Whether the key that a token names is trusted. The token itself is not verified.
    pub fn knows_key_of(&self, token: &str) -> bool {
        matches!(key_of(token), Ok(Some(key)) if self.trust.borrow().keys.contains_key(&key))
    }

    /// Sets the verifier of other tokens.
    ///
    /// # Panics
    /// It is set already.
    pub fn set_provider(&self, provider: impl Provider) {
        assert!(
            self.provider.set(Box::new(provider)).is_ok(),
            "one provider for a process"
        );
    }

    /// Verifies a token.
    ///
    /// # Errors
    /// It is not valid now.
    pub async fn verify(&self, token: &str) -> Result<Credential, Refusal> {
        let Some(key) = key_of(token)? else {
            let provider = self.provider.get().ok_or_else(|| {
                Refusal::new("the token is not from this cluster; only controllers with [controller.oidc] accept others")
            })?;
            let (principal, expires) = provider.verify(token).await?;
            return Ok(Credential {
                principal: Arc::new(principal),
                validity: Validity::Until(expires),
            });
        };
        let mut trust = self.trust.subscribe();
        if !trust.borrow().keys.contains_key(&key) {
            self.wanted.notify_one();
            let known = async {
                trust
                    .wait_for(|trust| trust.keys.contains_key(&key))
                    .await
                    .is_ok()
            };
            let _ = tokio::time::timeout(KEY_WAIT, known).await;
        }
        let claims = trust.borrow().open(&key, token)?;
        let principal = Principal {
            name: format!("token:{}/{}", claims.sub, claims.jti),
            grants: claims.grants.clone(),
            authenticated: true,
        };
        let credential = Credential {
            principal: Arc::new(principal),
            validity: Validity::Token(key, claims),
        };
        self.check(&credential).map(|()| credential)
    }

    /// Checks that a credential still holds. This is cheap enough for every read from a socket.
    ///
    /// # Errors
    /// It has expired or was revoked.
    pub fn check(&self, credential: &Credential) -> Result<(), Refusal> {
        match &credential.validity {
            Validity::Until(end) if unix_seconds() >= *end => Err(Refusal(format!(
                "the token of {} has expired",
                credential.principal.name
            ))),
            Validity::Connection | Validity::Until(_) => Ok(()),
            Validity::Token(key, claims) => self.trust.borrow().check(key, claims, unix_seconds()),
        }
    }
}
