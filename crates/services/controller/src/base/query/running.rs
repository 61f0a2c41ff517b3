//! The queries in progress on this controller.

use std::sync::{Arc, Mutex, Weak};

use lakebed_types::{TenantId, TimelineId};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::lock;

/// Well below the limit on requests, so that queries never crowd out administration.
const MAX_QUERIES: usize = 16;

const MAX_PER_TENANT: usize = 8;

/// Only the caller that started a query can name it.
#[derive(PartialEq, Eq)]
pub(crate) struct Name {
    pub branch: (TenantId, TimelineId),
    pub caller: String,
    pub id: Option<String>,
}

/// A query counts until this is dropped.
pub(crate) struct Ticket {
    pub name: Name,
    pub cancel: CancellationToken,
    /// The ID of the temporary endpoint that it uses.
    pub temporary: Mutex<Option<u64>>,
    /// Held while it chooses one. A tenant's queries share it.
    pub choosing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
pub(crate) struct Running(Mutex<Vec<Weak<Ticket>>>);

impl Running {
    pub fn admit(&self, name: Name) -> Result<Arc<Ticket>, Status> {
        let mut all = lock(&self.0);
        all.retain(|ticket| ticket.strong_count() > 0);
        let own = all.iter().filter_map(Weak::upgrade);
        let own: Vec<_> = own.filter(|other| other.name.branch.0 == name.branch.0).collect();
        if name.id.is_some() && own.iter().any(|other| other.name == name) {
            return Err(Status::already_exists("a query with this `id` is running"));
        }
        if all.len() >= MAX_QUERIES || own.len() >= MAX_PER_TENANT {
            return Err(Status::resource_exhausted(format!(
                "a controller runs {MAX_QUERIES} queries at a time, and {MAX_PER_TENANT} for one tenant; retry"
            )));
        }
        let ticket = Arc::new(Ticket {
            name,
            cancel: CancellationToken::new(),
            temporary: Mutex::default(),
            choosing: own
                .first()
                .map(|other| other.choosing.clone())
                .unwrap_or_default(),
        });
        all.push(Arc::downgrade(&ticket));
        Ok(ticket)
    }

    pub fn find(&self, wanted: impl Fn(&Ticket) -> bool) -> Option<Arc<Ticket>> {
        lock(&self.0)
            .iter()
            .filter_map(Weak::upgrade)
            .find(|ticket| wanted(ticket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tenant_cannot_take_every_place() {
        let running = Running::default();
        let fill = |tenant| {
            let name = || Name {
                branch: (TenantId([tenant; 16]), TimelineId([0; 16])),
                caller: String::new(),
                id: None,
            };
            (0..100)
                .filter_map(|_| running.admit(name()).ok())
                .collect::<Vec<_>>()
        };
        let held = [1, 2, 3].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [8, 8, 0]);
        drop(held);
        assert_eq!(fill(3).len(), 8);
    }
}
