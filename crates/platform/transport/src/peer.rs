//! Who is at the other end of a connection.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lakebed_auth::{Credential, Principal, Refusal, Role, Target, unix_seconds};
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::security::Security;

/// The origin of a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Caller {
    /// Who it is.
    pub principal: Arc<Principal>,
    /// Where it connected from.
    pub address: SocketAddr,
}

impl Caller {
    /// Checks that it has one of `roles` for `target`.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, with `action` in the message.
    pub fn require(&self, action: &str, roles: &[Role], target: Target<'_>) -> Result<(), Status> {
        match self.principal.may(roles, target) {
            true => Ok(()),
            false => Err(logged(
                self.address,
                Status::permission_denied(self.principal.denial(action, roles)),
            )),
        }
    }
}

/// The other end of a connection, with the credential that it presented.
#[derive(Clone)]
pub struct Peer {
    /// Its address.
    pub address: SocketAddr,
    /// Set if it is a client with TLS.
    security: Option<Arc<Security>>,
    credential: Option<Result<Arc<Credential>, Refusal>>,
}

impl Peer {
    pub(crate) fn server(address: SocketAddr) -> Peer {
        Peer::client(address, None, None)
    }

    pub(crate) fn client(
        address: SocketAddr,
        security: Option<Arc<Security>>,
        credential: Option<Result<Credential, Refusal>>,
    ) -> Peer {
        Peer {
            address,
            security,
            credential: credential.map(|credential| credential.map(Arc::new)),
        }
    }

    /// A client of a process without security.
    pub(crate) fn unrestricted(address: SocketAddr) -> Peer {
        Peer::client(
            address,
            None,
            Some(Ok(Principal::anonymous(Role::Controller).into())),
        )
    }

    /// Whether it is a client that connected with TLS.
    pub fn has_tls(&self) -> bool {
        self.security.is_some()
    }

    /// Whether the connection itself has an identity. Unlike [`caller`](Self::caller), this logs no refusal.
    pub fn is_identified(&self) -> bool {
        matches!(self.credential, Some(Ok(_)))
    }

    /// Whether it presented a credential that is not valid now.
    pub(crate) fn is_refused(&self) -> bool {
        match (&self.credential, &self.security) {
            (Some(Ok(credential)), Some(security)) => security.authority().check(credential).is_err(),
            (credential, _) => matches!(credential, Some(Err(_))),
        }
    }

    /// Who it is.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`: it has no credential that is valid now.
    pub fn caller(&self) -> Result<Caller, Status> {
        let credential = match (&self.credential, &self.security) {
            (Some(Ok(credential)), Some(security)) => {
                security.authority().check(credential).map(|()| credential)
            }
            (Some(Ok(credential)), None) => Ok(credential),
            (Some(Err(refusal)), _) => Err(refusal.clone()),
            (None, _) => Err(Refusal::new(
                "the request has neither a token nor a client certificate",
            )),
        };
        self.identified(credential.map(|credential| credential.principal.clone()))
    }

    /// As [`caller`](Self::caller). Over TLS, a request's `Authorization` header has precedence.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`.
    pub async fn caller_with(&self, authorization: Option<&[u8]>) -> Result<Caller, Status> {
        let (Some(header), Some(security)) = (authorization, &self.security) else {
            return self.caller();
        };
        let header = std::str::from_utf8(header)
            .ok()
            .and_then(|header| header.split_once(' '));
        let credential = match header.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) {
            Some((_, token)) => security.authority().verify(token.trim()).await,
            None => Err(Refusal::new("the Authorization header must be `Bearer TOKEN`")),
        };
        self.identified(credential.map(|credential| credential.principal))
    }

    fn identified(&self, principal: Result<Arc<Principal>, Refusal>) -> Result<Caller, Status> {
        match principal {
            Ok(principal) => Ok(Caller {
                principal,
                address: self.address,
            }),
            Err(refusal) => Err(logged(self.address, Status::unauthenticated(refusal.0))),
        }
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(out)
    }
}

fn logged(peer: SocketAddr, status: Status) -> Status {
    warn_of_refusal(peer, status.message());
    status
}

/// Anybody can cause refusals, so at most one a second is logged.
pub(crate) fn warn_of_refusal(peer: SocketAddr, reason: &str) {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = unix_seconds();
    if LAST.swap(now, Ordering::Relaxed) != now {
        tracing::warn!(%peer, reason, "access refused");
    }
}
