//! The newest manifest of each of a shard's timelines, from one listing.

use std::collections::HashMap;

use lakebed_blobstore::{BlobError, BlobStore, Listed, PAGE_OBJECTS, paths};
use lakebed_types::{Generation, ShardIdentity, TenantId, TimelineId};

use super::{Version, is_fence};
use crate::clock::unix_micros;

/// What the listing shows of one timeline.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Entry {
    /// Version and size of the newest manifest.
    newest: Option<(Version, u64)>,
    /// The highest generation of a manifest or fence.
    highest: Option<Generation>,
    /// When the newest layer was written, by the store's clock.
    layer_written_unix_s: Option<i64>,
}

impl Entry {
    pub fn has_layers(&self) -> bool {
        self.layer_written_unix_s.is_some()
    }

    /// Whether an owner before `tenure` stored a layer within the last `seconds`, and so is likely to store more.
    pub fn is_active_elsewhere(&self, tenure: Generation, seconds: u64) -> bool {
        let age = |written: i64| {
            (unix_micros() / 1_000_000)
                .saturating_sub(written)
                .max(0)
                .unsigned_abs()
        };
        self.highest < Some(tenure)
            && self
                .layer_written_unix_s
                .is_some_and(|written| age(written) < seconds)
    }

    /// Version and size of the newest manifest, if the owner at `own` may defer its claim. A superseded owner must fail at
    /// once. So must the site that a recovery has replaced, because its controllers may expire or purge anything.
    pub fn deferrable(&self, own: Generation) -> Option<(Version, u64)> {
        let recovery = |generation: Generation| generation.0 >> u32::BITS;
        self.newest
            .filter(|((stored, _), _)| self.highest <= Some(own) && recovery(*stored) == recovery(own))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Inventory(HashMap<TimelineId, Entry>);

impl Inventory {
    /// Takes a request for every 1,000 objects, but at most two for the layers of one timeline.
    pub async fn list(
        store: &BlobStore,
        (tenant, shard): (TenantId, ShardIdentity),
    ) -> Result<Self, BlobError> {
        let (directory, mut inventory) = (paths::shard(tenant, shard), Inventory::default());
        let mut listing = store.listing(&directory, "", PAGE_OBJECTS);
        while let Some(page) = listing.next_page().await? {
            page.iter().for_each(|object| inventory.add(object));
            if let [first, .., last] = &page[..]
                && page.len() >= PAGE_OBJECTS
                && let Some(layers) = parent(first, paths::LAYERS)
                && parent(last, paths::LAYERS) == Some(layers)
            {
                // The skipped layers may be of any age.
                inventory.add(&Listed {
                    written_unix_s: i64::MAX,
                    ..last.clone()
                });
                // `0` follows `/`, so this skips the rest of the directory.
                listing = store.listing(&directory, &format!("{layers}0"), PAGE_OBJECTS);
            }
        }
        Ok(inventory)
    }

    fn add(&mut self, object: &Listed) {
        let Some(timeline) = paths::timeline_in(&object.path) else {
            return;
        };
        let entry = self.0.entry(timeline).or_default();
        let written = parent(object, paths::LAYERS).map(|_| object.written_unix_s);
        entry.layer_written_unix_s = entry.layer_written_unix_s.max(written);
        if let Some(version) = parent(object, paths::MANIFESTS).and(paths::parse_version(&object.path)) {
            entry.highest = entry.highest.max(Some(version.0));
            if !is_fence(version) {
                entry.newest = entry.newest.max(Some((version, object.bytes)));
            }
        }
    }

    pub fn get(&self, timeline: TimelineId) -> Option<Entry> {
        self.0.get(&timeline).copied()
    }
}

/// The object's directory, if that has this name.
fn parent<'a>(object: &'a Listed, name: &str) -> Option<&'a str> {
    let (directory, _) = object.path.rsplit_once('/')?;
    (directory.rsplit('/').next() == Some(name)).then_some(directory)
}
