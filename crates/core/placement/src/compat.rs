//! The codec of the records that formats 5 to 8 store as leases with reserved names. No other module knows these names or encodings.
//!
//! The list is closed: a new kind of record is a [table](crate::replicated). A record is a permanent lease whose holder is its
//! value. Loading a state checks every record, so the accessors cannot fail. Clients of earlier releases could take any name, but
//! never permanently, so a lease that expires is not checked.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use lakebed_types::{TenantId, TimelineId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::index::Leases;
use crate::records::lake::{JobRecord, KeyRecord};
use crate::records::names::FormerNames;
use crate::records::snapshots::{Schedule, Snapshot};
use crate::records::succession::{BackupOf, Source};
use crate::state::Lease;
use crate::versions::Origin;
use crate::{Name, State};

/// The start of the names of format 8.
const RECORD_PREFIX: &str = "lakebed.record.";
const PERMANENT: i64 = i64::MAX;
/// Name and holder of the hold. It is the only record that expires.
pub(crate) const HOLD_NAME: &str = "lakebed.recovery.hold";

macro_rules! kinds {
    ($($kind:ident: $key:ty => $value:ty = $encoding:ident($affix:expr);)*) => {
        $(pub(crate) const $kind: Kind<$key, $value> = Kind::$encoding($affix);)*

        /// The result of decoding a lease, if its name is that of any kind.
        fn decode_any(name: &Name, lease: &Lease) -> Option<Result<(), String>> {
            None$(.or_else(|| $kind.check(name, lease)))*
        }
    };
}

kinds! {
    HOLD: () => Name = text(HOLD_NAME);
    LEFT_OUT: TenantId => Name = text("lakebed.recovery.left-out.");
    ORIGIN: TimelineId => Origin = json("lakebed.origin.");
    SINCE: () => i64 = json("lakebed.record.since");
    SOURCE: TimelineId => Source = json("lakebed.record.source.");
    BACKUP_OF: TimelineId => BackupOf = json("lakebed.record.backup.");
    FORMER_NAMES: TimelineId => FormerNames = json("lakebed.record.names.");
    SNAPSHOT: TimelineId => Snapshot = json("lakebed.record.snapshot.");
    SCHEDULE: TimelineId => Schedule = json("lakebed.record.schedule.");
    LAKE_JOB: u64 => JobRecord = json("lakebed.record.lake-job-");
    MASK_KEY: TenantId => KeyRecord = json("lakebed.record.mask-key-");
    DRAIN: Name => Name = text(".lakebed-drain");
    FORCED_DRAIN: Name => Name = text(".lakebed-drain-force");
}

/// What a record belongs to. It makes the lease's name together with the affix of the kind.
pub(crate) trait Key: Sized {
    fn lease_name(&self, affix: &str) -> Name;
    fn of(name: &Name, lease: &Lease, affix: &str) -> Option<Self>;
}

fn valid(name: &str) -> Name {
    name.parse().expect("reserved names are valid")
}

/// The cluster.
impl Key for () {
    fn lease_name(&self, affix: &str) -> Name {
        valid(affix)
    }

    fn of(name: &Name, _: &Lease, affix: &str) -> Option<()> {
        (name.as_str() == affix).then_some(())
    }
}

/// An agent. The lease's name may abbreviate it, so it is read from the holder.
impl Key for Name {
    fn lease_name(&self, suffix: &str) -> Name {
        self.with_suffix(suffix).expect("the suffixes are valid")
    }

    fn of(name: &Name, lease: &Lease, suffix: &str) -> Option<Name> {
        name.as_str().strip_suffix(suffix)?;
        lease.holder.parse().ok()
    }
}

/// A key that follows a prefix.
pub(crate) trait Id: std::fmt::Display + std::str::FromStr {}
impl Id for TenantId {}
impl Id for TimelineId {}
impl Id for u64 {}

impl<K: Id> Key for K {
    fn lease_name(&self, prefix: &str) -> Name {
        valid(&format!("{prefix}{self}"))
    }

    fn of(name: &Name, _: &Lease, prefix: &str) -> Option<K> {
        name.as_str().strip_prefix(prefix)?.parse().ok()
    }
}

/// One kind of record, as a map from `K` to `V`.
pub(crate) struct Kind<K, V> {
    affix: &'static str,
    encode: fn(&V) -> String,
    decode: fn(&str) -> Result<V, String>,
    key: PhantomData<K>,
}

impl<K, V: Serialize + DeserializeOwned> Kind<K, V> {
    const fn json(affix: &'static str) -> Self {
        Kind {
            affix,
            encode: |value| serde_json::to_string(value).expect("a record is plain data"),
            decode: |text| serde_json::from_str(text).map_err(|error| error.to_string()),
            key: PhantomData,
        }
    }
}

impl<K> Kind<K, Name> {
    const fn text(affix: &'static str) -> Self {
        Kind {
            affix,
            encode: Name::to_string,
            decode: |text| text.parse().map_err(|_| "its value is not a name".to_owned()),
            key: PhantomData,
        }
    }
}

impl<K: Key, V> Kind<K, V> {
    pub fn lease_name(&self, key: K) -> Name {
        key.lease_name(self.affix)
    }

    pub fn get(&self, state: &State, key: K) -> Option<V> {
        // The planner asks for every timeline.
        if state.leases.is_empty() {
            return None;
        }
        let lease = state.leases.get(&self.lease_name(key))?;
        // Only format 8 tells its records from clients' leases, and all releases must reach the same state.
        if lease.expires_unix_micros != PERMANENT && self.affix.starts_with(RECORD_PREFIX) {
            return None;
        }
        (self.decode)(&lease.holder).ok()
    }

    pub fn contains(&self, state: &State, key: K) -> bool {
        state.leases.contains_key(&self.lease_name(key))
    }

    pub fn set(&self, state: &mut impl Leases, key: K, value: &V) {
        let lease = Lease {
            holder: (self.encode)(value),
            expires_unix_micros: PERMANENT,
        };
        state.leases_mut().insert(self.lease_name(key), lease);
    }

    /// Returns whether it existed.
    pub fn remove(&self, state: &mut impl Leases, key: K) -> bool {
        state.leases_mut().remove(&self.lease_name(key)).is_some()
    }

    pub fn take(&self, state: &mut impl Leases, key: K) -> Option<V> {
        (self.decode)(&state.leases_mut().remove(&self.lease_name(key))?.holder).ok()
    }

    /// The stored size of a value.
    pub fn bytes_of(&self, value: &V) -> usize {
        (self.encode)(value).len()
    }

    fn check(&self, name: &Name, lease: &Lease) -> Option<Result<(), String>> {
        let key = K::of(name, lease, self.affix)?;
        (self.lease_name(key) == *name).then(|| (self.decode)(&lease.holder).map(drop))
    }
}

impl<K: Id, V> Kind<K, V> {
    fn stored<'a>(&self, state: &'a State) -> impl Iterator<Item = (K, &'a str)> + use<'a, K, V> {
        let prefix = self.affix;
        let leases = state.leases.range(valid(prefix)..);
        leases
            .take_while(move |(name, _)| name.as_str().starts_with(prefix))
            .filter_map(move |(name, lease)| Some((K::of(name, lease, prefix)?, lease.holder.as_str())))
    }

    pub fn keys<'a>(&self, state: &'a State) -> impl Iterator<Item = K> + use<'a, K, V> {
        self.stored(state).map(|(key, _)| key)
    }

    /// The stored size of all values.
    pub fn total_bytes(&self, state: &State) -> usize {
        self.stored(state).map(|(_, text)| text.len()).sum()
    }
}

/// Refuses a state with a corrupt record, and names that record.
pub(crate) fn check(state: &State) -> Result<(), String> {
    for (name, lease) in &state.leases {
        if lease.expires_unix_micros == PERMANENT && is_reserved(name) {
            decode_any(name, lease)
                .unwrap_or_else(|| Err("it matches no kind of record".to_owned()))
                .map_err(|reason| format!("the record {name} is corrupt: {reason}"))?;
        }
    }
    Ok(())
}

/// Whether a lease of this name is a record: no client may take it, and a recovery keeps it.
pub fn is_reserved(name: &Name) -> bool {
    is_aftermath(name) || !is_releasable(name)
}

/// Whether a client may release this lease. `lakebed recover` ends its hold and abandons tenants in this way.
pub fn is_releasable(name: &Name) -> bool {
    !(is_origin(name) || is_record(name) || is_drain(name))
}

pub(crate) fn is_aftermath(name: &Name) -> bool {
    name.as_str() == HOLD.affix || name.as_str().starts_with(LEFT_OUT.affix)
}

pub(crate) fn is_origin(name: &Name) -> bool {
    name.as_str().starts_with(ORIGIN.affix)
}

pub(crate) fn is_record(name: &Name) -> bool {
    name.as_str().starts_with(RECORD_PREFIX)
}

pub(crate) fn is_drain(name: &Name) -> bool {
    name.as_str().ends_with(DRAIN.affix) || name.as_str().ends_with(FORCED_DRAIN.affix)
}

pub(crate) fn has_origins(state: &State) -> bool {
    let first = state.leases.range(valid(ORIGIN.affix)..).next();
    first.is_some_and(|(name, _)| is_origin(name))
}

/// Whether a name is among those of the records of timelines, whose IDs are hexadecimal. Returns a name after them.
pub(crate) fn past_timeline_records(name: &Name) -> Option<Name> {
    let mut prefixes = OF_TIMELINE.iter().chain([&ORIGIN.affix]);
    let prefix = prefixes.find(|prefix| name.as_str().starts_with(*prefix))?;
    Some(valid(&format!("{prefix}g"))).filter(|end| end > name)
}

pub(crate) fn draining_agents(state: &State) -> impl Iterator<Item = Name> {
    // The records of timelines grow with the branches.
    let next = |(name, _): &(&Name, &Lease)| {
        let end = past_timeline_records(name);
        let after = std::ops::Bound::Excluded(end.as_ref().unwrap_or(name));
        state
            .leases
            .range::<Name, _>((after, std::ops::Bound::Unbounded))
            .next()
    };
    let leases = std::iter::successors(state.leases.iter().next(), next);
    leases.filter_map(|(name, lease)| Name::of(name, lease, DRAIN.affix))
}

pub(crate) fn left_out(state: &State) -> impl Iterator<Item = (TenantId, &str)> {
    LEFT_OUT.stored(state)
}

pub(crate) fn hold_end(state: &State) -> Option<i64> {
    Some(state.leases.get(&HOLD.lease_name(()))?.expires_unix_micros)
}

pub(crate) fn set_hold_end(state: &mut State, expires_unix_micros: i64) {
    let holder = HOLD_NAME.to_owned();
    state.leases.insert(
        HOLD.lease_name(()),
        Lease {
            holder,
            expires_unix_micros,
        },
    );
}

/// The prefixes of the records of format 8 that belong to a timeline.
const OF_TIMELINE: [&str; 5] = [
    SOURCE.affix,
    BACKUP_OF.affix,
    FORMER_NAMES.affix,
    SNAPSHOT.affix,
    SCHEDULE.affix,
];

/// Removes all records of a timeline.
pub(crate) fn forget_timeline(state: &mut impl Leases, timeline: TimelineId) {
    ORIGIN.remove(state, timeline);
    for prefix in OF_TIMELINE {
        state.leases_mut().remove(&timeline.lease_name(prefix));
    }
}

/// Replaces the records of timelines by those that `source` has for the timelines of `state`.
pub(crate) fn copy_timeline_records(state: &mut State, source: &State) {
    replace_timeline_records(state, &source.leases);
}

/// Removes the records of timelines that `state` does not have, and adds those that only `other` has for the rest.
pub(crate) fn merge_timeline_records(state: &mut State, other: &State) {
    let mut leases = other.leases.clone();
    leases.extend(state.leases.clone());
    replace_timeline_records(state, &leases);
}

/// Removes the records of timelines that `state` does not have.
pub(crate) fn prune_timeline_records(state: &mut State) {
    merge_timeline_records(state, &State::default());
}

fn replace_timeline_records(state: &mut State, source: &BTreeMap<Name, Lease>) {
    let (since, mut prefixes) = (SINCE.lease_name(()), vec![ORIGIN.affix]);
    state.leases.retain(|name, _| !is_origin(name));
    if source.contains_key(&since) {
        let ends_with_id = |name: &str| {
            name.rsplit('.')
                .next()
                .is_some_and(|id| id.parse::<TimelineId>().is_ok())
        };
        state
            .leases
            .retain(|name, _| !(is_record(name) && ends_with_id(name.as_str())));
        prefixes.extend(OF_TIMELINE);
    }
    let timelines = state.tenants.values().flat_map(|tenant| tenant.timelines.keys());
    let names = timelines.flat_map(|id| prefixes.iter().map(|prefix| id.lease_name(prefix)));
    let found = names
        .chain([since])
        .filter_map(|name| source.get(&name).map(|lease| (name, lease.clone())));
    state.leases.extend(found);
}

#[cfg(test)]
mod tests;
