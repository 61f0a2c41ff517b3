//! Endpoints: the names under which clients reach a branch.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use lakebed_types::{Lsn, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::lake::Lake;
use crate::name::Name;
use crate::state::{State, Tenant, Timeline, TimelineState};

/// Appended to an endpoint's name, it selects the endpoint's pooler.
pub const POOLER_SUFFIX: &str = "-pooler";
/// The longest name: with [`POOLER_SUFFIX`] it is still a DNS label.
pub const MAX_NAME_BYTES: usize = 63 - POOLER_SUFFIX.len();
/// The most endpoints of a branch.
pub const MAX_PER_BRANCH: usize = 32;
/// The default endpoints of this tenant are named after their branches alone.
const UNPREFIXED_TENANT: &str = "default";

/// A lowercase DNS label, unique among the endpoints of live branches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct EndpointName(String);

/// Text that is not an [`EndpointName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid endpoint name: use up to {MAX_NAME_BYTES} lowercase letters, digits and inner hyphens, \
     without the ending {POOLER_SUFFIX}"
)]
pub struct InvalidEndpointName(String);

impl EndpointName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The first free name that resembles `text`. `salt` makes the alternatives differ from those of other endpoints.
    pub(crate) fn free(text: &str, salt: u64, is_taken: impl Fn(&EndpointName) -> bool) -> EndpointName {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric());
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        let plain = words.join("-").to_ascii_lowercase();
        let stem = plain[..plain.len().min(MAX_NAME_BYTES - 9)].trim_end_matches('-');
        let salted = (0..).map(|attempt| format!("{stem}-{:08x}", salt.wrapping_add(attempt) as u32));
        let mut candidates = [plain.clone()].into_iter().chain(salted);
        candidates
            .find_map(|name| {
                name.trim_start_matches('-')
                    .parse()
                    .ok()
                    .filter(|name| !is_taken(name))
            })
            .expect("the candidates never end")
    }

    /// The first free name for the default endpoint of a branch.
    pub(crate) fn for_branch(
        tenant: &Name,
        branch: &Name,
        salt: u64,
        is_taken: impl Fn(&EndpointName) -> bool,
    ) -> EndpointName {
        match tenant.as_str() {
            UNPREFIXED_TENANT => EndpointName::free(branch.as_str(), salt, is_taken),
            _ => EndpointName::free(&format!("{tenant}-{branch}"), salt, is_taken),
        }
    }
}

impl FromStr for EndpointName {
    type Err = InvalidEndpointName;

    fn from_str(text: &str) -> Result<Self, InvalidEndpointName> {
        let is_valid = (1..=MAX_NAME_BYTES).contains(&text.len())
            && text
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            && !text.starts_with('-')
            && !text.ends_with('-')
            && !text.ends_with(POOLER_SUFFIX);
        match is_valid {
            true => Ok(EndpointName(text.to_owned())),
            false => Err(InvalidEndpointName(text.chars().take(64).collect())),
        }
    }
}

impl TryFrom<String> for EndpointName {
    type Error = InvalidEndpointName;

    fn try_from(text: String) -> Result<Self, InvalidEndpointName> {
        text.parse()
    }
}

impl From<EndpointName> for String {
    fn from(name: EndpointName) -> String {
        name.0
    }
}

impl fmt::Display for EndpointName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

/// What an endpoint's compute does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Reads and writes; a branch has at most one.
    #[default]
    Primary,
    /// Follows the branch.
    Replica,
    /// Reads at this LSN.
    Fixed(Lsn),
}

/// What happens to idle connections without session state when an endpoint is due to be suspended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IdlePolicy {
    /// They are closed.
    #[default]
    Close,
    /// They keep it awake.
    Keep,
    /// They stay open at the gateway.
    Park,
}

/// What users set for an endpoint. The controller validates it before it proposes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// It is suspended after this long without activity; 0 keeps it running.
    pub idle_timeout_ms: u64,
    /// See [`IdlePolicy`].
    pub idle_policy: IdlePolicy,
    /// Postgres settings.
    pub settings: BTreeMap<String, String>,
    /// Memory limit; 0 for none.
    pub memory_bytes: u64,
    /// Processor limit in thousandths; 0 for none.
    pub cpu_millis: u32,
    /// PgBouncer's server connections for each role and database; 0 for no pooler.
    pub pool_size: u32,
    /// CIDR blocks that clients may come from; empty for all.
    pub allowed_networks: Vec<String>,
    /// Custom settings that parking restores.
    pub custom_settings: Vec<String>,
    /// The superuser as which the agent logs in.
    pub admin_role: String,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            idle_timeout_ms: 300_000,
            idle_policy: IdlePolicy::Close,
            settings: BTreeMap::new(),
            memory_bytes: 0,
            cpu_millis: 0,
            pool_size: 0,
            allowed_networks: Vec::new(),
            custom_settings: Vec::new(),
            admin_role: "postgres".to_owned(),
        }
    }
}

/// An endpoint. Defaults are not stored, because every branch has one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// Tells it from an earlier endpoint of the same name.
    pub id: u64,
    /// See [`Mode`].
    #[serde(skip_serializing_if = "crate::state::is_default")]
    pub mode: Mode,
    /// None while they are the defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<Box<Options>>,
    /// Rises when it gets another agent or timeline.
    #[serde(skip_serializing_if = "crate::state::is_default")]
    pub generation: u64,
    /// The only agent that may run it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<Name>,
    /// When it was taken from an agent that may still run its compute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub taken_over_unix_micros: Option<i64>,
    /// The masked copy that it belongs to. Gateways do not reach it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lake_job: Option<u64>,
}

impl Endpoint {
    /// Its options.
    pub fn options(&self) -> Options {
        self.options.as_deref().cloned().unwrap_or_default()
    }

    /// Whether it is never suspended.
    pub fn is_always_on(&self) -> bool {
        self.options
            .as_ref()
            .is_some_and(|options| options.idle_timeout_ms == 0)
    }
}

/// An endpoint with what it belongs to.
#[derive(Clone, Copy, Debug)]
pub struct Located<'a> {
    /// Its name.
    pub name: &'a EndpointName,
    /// The endpoint.
    pub endpoint: &'a Endpoint,
    /// Its tenant.
    pub tenant: (TenantId, &'a Tenant),
    /// Its timeline.
    pub timeline: (TimelineId, &'a Timeline),
    /// The cluster's lake jobs.
    pub lake: Option<&'a Lake>,
}

impl Timeline {
    /// The name of its primary endpoint.
    pub fn primary(&self) -> Option<&EndpointName> {
        let mut endpoints = self.endpoints.iter();
        endpoints.find_map(|(name, endpoint)| (endpoint.mode == Mode::Primary).then_some(name))
    }

    /// The options with which another endpoint for its data starts: the defaults, but no wider access than its primary gives.
    pub fn inherited_options(&self) -> Options {
        let primary = self
            .primary()
            .map(|name| self.endpoints[name].options())
            .unwrap_or_default();
        Options {
            allowed_networks: primary.allowed_networks,
            admin_role: primary.admin_role,
            ..Options::default()
        }
    }
}

impl State {
    /// The endpoints of all branches that are not deleted. Those of deleted ones give up their names.
    pub fn endpoints(&self) -> impl Iterator<Item = Located<'_>> {
        self.endpoints_in(self.live_tenants())
    }

    /// Those of one tenant.
    pub fn endpoints_of(&self, id: TenantId) -> impl Iterator<Item = Located<'_>> {
        let tenant = self.tenants.get_key_value(&id).into_iter();
        self.endpoints_in(tenant.filter(|(_, it)| it.purge_unix_micros.is_none()))
    }

    fn endpoints_in<'a>(
        &'a self,
        tenants: impl Iterator<Item = (&'a TenantId, &'a Tenant)>,
    ) -> impl Iterator<Item = Located<'a>> {
        let lake = self.lake();
        tenants.flat_map(move |(tenant_id, tenant)| {
            let is_live =
                |timeline: &Timeline| timeline.deleted.is_none() && timeline.state != TimelineState::Deleting;
            let timelines = tenant
                .timelines
                .iter()
                .filter(move |(_, timeline)| is_live(timeline));
            timelines.flat_map(move |(timeline_id, timeline)| {
                timeline.endpoints.iter().map(move |(name, endpoint)| Located {
                    name,
                    endpoint,
                    tenant: (*tenant_id, tenant),
                    timeline: (*timeline_id, timeline),
                    lake,
                })
            })
        })
    }

    /// An endpoint by name.
    pub fn find_endpoint(&self, name: &str) -> Option<Located<'_>> {
        self.endpoints().find(|found| found.name.as_str() == name)
    }
}

/// A change of endpoints.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndpointChange {
    /// Adds an endpoint.
    Create {
        /// The tenant.
        tenant: TenantId,
        /// The timeline of its branch.
        timeline: TimelineId,
        /// None derives one from the branch.
        name: Option<EndpointName>,
        /// Random.
        id: u64,
        /// Its mode.
        mode: Mode,
        /// Its options.
        options: Options,
    },
    /// Replaces the options, unless they have changed since they were read.
    Configure {
        /// The endpoint.
        name: EndpointName,
        /// What the proposer read.
        before: Box<Options>,
        /// The new options.
        options: Box<Options>,
    },
    /// Removes an endpoint.
    Delete {
        /// The endpoint.
        name: EndpointName,
    },
    /// Gives an endpoint to an agent. Without effect if its generation has changed.
    Assign {
        /// The endpoint.
        name: EndpointName,
        /// The generation that the proposer saw.
        generation: u64,
        /// The agent.
        agent: Name,
        /// The previous agent may still run its compute.
        take_over: bool,
    },
    /// Takes all endpoints from an agent that has stopped its computes.
    Unassign {
        /// The agent.
        agent: Name,
    },
}

impl From<EndpointChange> for crate::Command {
    fn from(change: EndpointChange) -> crate::Command {
        crate::Change::Endpoint(change).into()
    }
}
