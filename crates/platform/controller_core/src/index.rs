//! Finds endpoints without scanning all branches.
//!
//! A controller shares its log's index, which is always current. For any other state, every entry is checked when it is used, and a
//! miss falls back to a scan, so results never depend on the index's age.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use lakebed_placement::endpoint::{EndpointName, Located};
use lakebed_placement::{Name, Rejection, State, index};
use tonic::Status;

/// The branch of each endpoint.
#[derive(Default)]
pub struct Index(Arc<RwLock<index::Index>>);

impl Index {
    /// Indexes a state.
    pub fn of(state: &State) -> Index {
        Index::shared(Arc::new(index::Index::of(state).into()))
    }

    /// Uses an index that is written only while its state is locked.
    pub fn shared(index: Arc<RwLock<index::Index>>) -> Index {
        Index(index)
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, index::Index> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether it was built from this state.
    pub fn is_current(&self, state: &State) -> bool {
        self.read().is_current(state)
    }

    /// The endpoint that a request names.
    pub fn find<'a>(&self, state: &'a State, text: &str) -> Result<Located<'a>, Status> {
        // No endpoint has an invalid name, and gateways pass on what clients type.
        let name = text
            .parse::<EndpointName>()
            .map_err(|error| Status::not_found(error.to_string()))?;
        let index = self.read();
        let found = match index.find_endpoint(state, &name) {
            None if !index.is_current(state) => state.find_endpoint(text),
            found => found,
        };
        found.ok_or_else(|| Status::not_found(Rejection::NoEndpoint(name).to_string()))
    }

    /// The name of an endpoint's branch.
    pub fn branch<'a>(&'a self, found: Located<'a>) -> Option<&'a Name> {
        found.tenant.1.name_of(found.timeline.0)
    }

    /// The endpoints that are never suspended.
    pub(crate) fn always_on<'a>(&self, state: &'a State) -> Vec<Located<'a>> {
        let index = self.read();
        let found = index
            .always_on()
            .filter_map(|name| index.find_endpoint(state, name));
        found.filter(|it| it.endpoint.is_always_on()).collect()
    }
}
