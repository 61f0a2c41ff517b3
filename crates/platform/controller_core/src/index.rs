//! Finds endpoints without scanning all branches.
//!
//! The index is rebuilt in the background and may be older than the state. Every entry is checked when it is used, and a miss in an
//! outdated index falls back to a scan, so results never depend on its age.

use std::collections::HashMap;

use lakebed_placement::endpoint::{EndpointName, Located};
use lakebed_placement::{Name, Rejection, State, StateVersion};
use lakebed_types::TenantId;
use tonic::Status;

/// The branch of each endpoint.
#[derive(Default)]
pub struct Index {
    version: Option<StateVersion>,
    branches: HashMap<EndpointName, (TenantId, Name)>,
    pub(crate) always_on: Vec<String>,
}

impl Index {
    /// Indexes a state.
    pub fn of(state: &State) -> Index {
        let mut index = Index {
            version: state.version().cloned(),
            ..Index::default()
        };
        for (id, tenant) in state.live_tenants() {
            for (branch, timeline) in &tenant.branches {
                for (name, endpoint) in tenant
                    .timelines
                    .get(timeline)
                    .iter()
                    .flat_map(|found| &found.endpoints)
                {
                    // An earlier release could repeat a name. Commands take the first by ID.
                    if index
                        .get(state, name)
                        .is_none_or(|other| (other.tenant.0, other.timeline.0) > (*id, *timeline))
                    {
                        index.branches.insert(name.clone(), (*id, branch.clone()));
                    }
                    index
                        .always_on
                        .extend(endpoint.is_always_on().then(|| name.to_string()));
                }
            }
        }
        index
    }

    /// Whether it was built from this state.
    pub fn is_current(&self, state: &State) -> bool {
        self.version.as_ref() == state.version()
    }

    /// The endpoint that a request names.
    pub fn find<'a>(&self, state: &'a State, text: &str) -> Result<Located<'a>, Status> {
        // No endpoint has an invalid name, and gateways pass on what clients type.
        let name = text
            .parse::<EndpointName>()
            .map_err(|error| Status::not_found(error.to_string()))?;
        let found = match self.get(state, &name) {
            None if !self.is_current(state) => state.find_endpoint(text),
            found => found,
        };
        found.ok_or_else(|| Status::not_found(Rejection::NoEndpoint(name).to_string()))
    }

    fn get<'a>(&self, state: &'a State, name: &EndpointName) -> Option<Located<'a>> {
        let (id, branch) = self.branches.get(name)?;
        let tenant = state.live_tenant(*id)?;
        let (timeline_id, timeline) = tenant.timelines.get_key_value(tenant.branches.get(branch)?)?;
        let (name, endpoint) = timeline.endpoints.get_key_value(name)?;
        Some(Located {
            name,
            endpoint,
            tenant: (*id, tenant),
            timeline: (*timeline_id, timeline),
            lake: state.lake(),
        })
    }

    /// The name of an endpoint's branch.
    pub fn branch<'a>(&'a self, found: Located<'a>) -> Option<&'a Name> {
        let ((_, tenant), (timeline, _)) = (found.tenant, found.timeline);
        let indexed = self.branches.get(found.name).map(|(_, branch)| branch);
        indexed
            .filter(|branch| tenant.branches.get(*branch) == Some(&timeline))
            .or_else(|| tenant.name_of(timeline))
    }
}
