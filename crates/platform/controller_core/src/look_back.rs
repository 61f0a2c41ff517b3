//! The temporary endpoints on which queries read a past state.
//!
//! They are ordinary fixed endpoints with a mark, so any leader finds and removes them. A tenant has a fixed set of names for
//! them, and names are unique, so no race between controllers exceeds the limit. A `lakebed psql` session has its own.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::endpoint::{EndpointName, Located, Mode};
use lakebed_types::TenantId;

use crate::hidden_settings::{LOOK_BACK, LookBackMark};

/// The setting that marks one. Its value identifies the requested branch and point.
pub const MARK: &str = LOOK_BACK;
/// The most that a tenant has.
pub const MAX_PER_TENANT: usize = 4;
/// One is removed after it has not run for this long.
const GRACE: Duration = Duration::from_secs(15);
/// One is removed at this age, whatever keeps it awake.
const MAX_AGE: Duration = Duration::from_secs(3600);

/// The names that a tenant's temporary endpoints can have.
pub fn names(tenant: TenantId) -> impl Iterator<Item = String> {
    (0..MAX_PER_TENANT).map(move |slot| format!("past-{tenant}-{slot}"))
}

/// The name of the endpoint of one `lakebed psql` session. It accepts the passwords of the past, so the name must not be guessable.
pub fn session_name(tenant: TenantId, random: u64) -> String {
    format!("{}{random:016x}", session_prefix(tenant))
}

/// Sorts after [`names`], which are found on one page of a listing.
fn session_prefix(tenant: TenantId) -> String {
    format!("past-{tenant}-s")
}

/// Whether this is one.
pub fn is_temporary(found: &Located<'_>) -> bool {
    matches!(found.endpoint.mode, Mode::Fixed(_))
        && LookBackMark::decode(|name| found.endpoint.options.as_ref()?.settings.get(name)).is_some()
        && (names(found.tenant.0).any(|name| name == found.name.as_str())
            || found.name.as_str().starts_with(&session_prefix(found.tenant.0)))
}

/// When one leader first saw each of them, and last saw it awake, by ID.
#[derive(Default)]
pub struct Ages(BTreeMap<u64, (Duration, Duration)>);

impl Ages {
    /// Those to remove, given the name and ID of each and whether it is awake.
    pub fn expired(&mut self, all: Vec<(EndpointName, u64, bool)>, now: Duration) -> Vec<EndpointName> {
        let (known, mut expired) = (std::mem::take(&mut self.0), Vec::new());
        for (name, id, is_awake) in all {
            let (first, awake) = known.get(&id).copied().unwrap_or((now, now));
            let awake = if is_awake { now } else { awake };
            self.0.insert(id, (first, awake));
            if now >= awake + GRACE || now >= first + MAX_AGE {
                expired.push(name);
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_expires_when_it_is_unused_or_old() {
        let name: EndpointName = names(TenantId([0xab; 16])).last().unwrap().parse().unwrap();
        let mut ages = Ages::default();
        for (second, id, is_awake, expires) in [
            (100, 1, false, false),
            (200, 1, true, false),
            (214, 1, false, false),
            (215, 1, false, true),
            (231, 2, false, false),
            (3830, 2, true, false),
            (3831, 2, true, true),
        ] {
            let expired = ages.expired(vec![(name.clone(), id, is_awake)], Duration::from_secs(second));
            assert_eq!(!expired.is_empty(), expires, "at {second} s");
        }
    }
}
