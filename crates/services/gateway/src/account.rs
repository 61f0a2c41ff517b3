//! The identity of a session.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lakebed_pgwire::route::Route;
use lakebed_pgwire::scram::{ClientKey, Verifier};
use lakebed_pgwire::startup::Startup;
use lakebed_proto::v1;
use lakebed_proto::v1::verifier::Source;
use tokio::time::Instant;

use crate::endpoint::Endpoint;
use crate::limit::source;
use crate::networks::is_allowed;
use crate::readers::{Reader, group};
use crate::refusal::{Failure, Reason, Refusal};
use crate::server::Shared;

/// Longer than the agent's own limit on reading a verifier.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Postgres truncates longer names.
const MAX_NAME_BYTES: usize = 63;

/// Who a session is; enough to log in again after parking.
#[derive(Clone)]
pub struct Account {
    pub endpoint: Arc<Endpoint>,
    /// Set if the client gave a read-only name, for which `endpoint` was chosen.
    pub reader: Option<Reader>,
    pub pooler: bool,
    pub startup: Startup,
    pub address: IpAddr,
    pub key: Option<ClientKey>,
    /// Only the client can answer the backend's challenge.
    pub was_relayed: bool,
    /// The client's user name is `ROLE@ENDPOINT`.
    pub is_routed_by_user: bool,
}

impl Account {
    /// Finds the endpoint's entry, within the client's limits.
    pub async fn new(
        shared: &Shared,
        route: Route,
        startup: Startup,
        address: IpAddr,
    ) -> Result<Account, Failure> {
        let limited =
            |what: &str| Reason::Limit.because(format!("too many {what} from {address}; try again later"));
        if shared
            .failures
            .is_exhausted(address, &route.endpoint, startup.user())
        {
            return Err(limited("failed logins").into());
        }
        let endpoint = match shared.endpoints.get(&route.endpoint) {
            Some(endpoint) => endpoint,
            None if shared.unknown_names.is_exhausted(&source(address)) => {
                return Err(limited("unknown endpoint names").into());
            }
            None => {
                let endpoint = shared.endpoints.add(&route.endpoint)?;
                let readers = group::find(&shared.environment, &endpoint).await;
                if !matches!(readers, Ok(Some(_))) && endpoint.route().await.is_err() {
                    shared.unknown_names.take(source(address));
                }
                endpoint
            }
        };
        Ok(Account {
            endpoint,
            reader: None,
            pooler: route.pooler,
            startup,
            address,
            key: None,
            was_relayed: false,
            is_routed_by_user: false,
        })
    }

    /// As Postgres understands it.
    pub fn database(&self) -> &[u8] {
        let name = self
            .startup
            .get("database")
            .filter(|name| !name.is_empty())
            .unwrap_or(self.startup.user());
        &name[..name.len().min(MAX_NAME_BYTES)]
    }

    pub fn group(&self) -> Option<&v1::ReaderGroup> {
        self.reader.as_ref().map(|reader| &*reader.group)
    }

    /// The name that the client gave.
    pub fn name(&self) -> &str {
        self.group().map_or(&self.endpoint.name, |group| &group.name)
    }

    /// Whether the endpoint admits this session.
    pub fn check(&self, route: &v1::EndpointInfo) -> Result<(), Refusal> {
        let (name, address) = (self.name(), self.address);
        if let Some(reader) = &self.reader {
            reader.check(route)?;
        }
        let options = route.options.as_ref();
        if !is_allowed(options.map_or(&[], |options| &options.allowed_networks), address) {
            return Err(Reason::Forbidden.because(format!(
                "endpoint \"{name}\" does not allow connections from {address}"
            )));
        }
        if self.pooler && options.is_none_or(|options| options.pool_size == 0) {
            let refusal = Reason::Route.because(format!("endpoint \"{name}\" has no pooler"));
            return Err(refusal.hint(format!(
                "Connect to \"{name}\", or give the endpoint a pool size."
            )));
        }
        Ok(())
    }

    pub fn password_hint(&self) -> String {
        let name = self.group().map_or(&self.endpoint.name, |group| &group.primary);
        format!(
            "A role needs a password to log in through the gateway, and for the pool a SCRAM one. `lakebed endpoint password {name}` sets one."
        )
    }

    /// Whether the role accepts the session's password no longer. `None`: it has none, or the agent cannot tell.
    pub async fn has_stale_password(&self, route: &v1::EndpointInfo) -> Option<bool> {
        let (key, role) = (self.key.as_ref()?, str::from_utf8(self.startup.user()).ok()?);
        let deadline = Instant::now() + RECHECK_TIMEOUT;
        let current = self.endpoint.verifier(route, role, deadline).await.ok()?;
        let is_valid = Verifier::parse(&current.scram).is_some_and(|verifier| verifier.accepts(key));
        (current.source() == Source::Live).then_some(!is_valid)
    }
}
