//! Tags and branches that users have created, and the snapshots and files that they keep from expiring.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use iceberg::spec::{
    MAIN_BRANCH, Manifest, ManifestList, Snapshot, SnapshotReference, SnapshotRetention, TableMetadata,
};
use iceberg::{TableRequirement, TableUpdate};
use lakebed_lake_store::read_metadata;
use serde::Deserialize;

use crate::Result;
use crate::lake::Place;
use crate::names::{Id, Kind};

pub struct Expiry {
    pub updates: Vec<TableUpdate>,
    /// The tags and branches that keep a snapshot that would otherwise expire.
    pub holders: Vec<String>,
}

/// Applies Iceberg's retention policy to the snapshots before the sequence number `first`.
pub fn plan(metadata: &TableMetadata, first: i64, now_unix_ms: i64) -> Result<Expiry> {
    let (mut updates, mut holders, mut kept) = (Vec::new(), Vec::new(), HashSet::new());
    let age = |snapshot: &Snapshot| now_unix_ms.saturating_sub(snapshot.timestamp_ms());
    for (name, reference) in user_refs(metadata)? {
        let (max_ref_age, min_count, max_age) = match reference.retention {
            SnapshotRetention::Tag { max_ref_age_ms } => (max_ref_age_ms, None, None),
            SnapshotRetention::Branch {
                min_snapshots_to_keep,
                max_snapshot_age_ms,
                max_ref_age_ms,
            } => (max_ref_age_ms, min_snapshots_to_keep, max_snapshot_age_ms),
        };
        let head = metadata.snapshot_by_id(reference.snapshot_id);
        if head.zip(max_ref_age).is_some_and(|(head, max)| age(head) > max) {
            updates.push(TableUpdate::RemoveSnapshotRef { ref_name: name });
            continue;
        }
        let ancestors =
            std::iter::successors(head, |child| metadata.snapshot_by_id(child.parent_snapshot_id()?));
        let held: Vec<i64> = (0..)
            .zip(ancestors.take(metadata.snapshots().len()))
            .take_while(|(count, snapshot)| {
                *count < min_count.unwrap_or(1).max(1) || max_age.is_some_and(|max| age(snapshot) <= max)
            })
            .filter(|(_, snapshot)| snapshot.sequence_number() < first)
            .map(|(_, snapshot)| snapshot.snapshot_id())
            .collect();
        if !held.is_empty() {
            holders.push(name);
            kept.extend(held);
        }
    }
    let snapshot_ids: Vec<i64> = metadata
        .snapshots()
        .filter(|old| old.sequence_number() < first && !kept.contains(&old.snapshot_id()))
        .map(|old| old.snapshot_id())
        .collect();
    if !snapshot_ids.is_empty() {
        updates.push(TableUpdate::RemoveSnapshots { snapshot_ids });
    }
    Ok(Expiry { updates, holders })
}

/// Makes an expiry fail if a tag or branch has moved. The protocol has no requirement that excludes new names.
pub fn requirements(metadata: &TableMetadata, updates: &[TableUpdate]) -> Result<Vec<TableRequirement>> {
    let removes = |update: &TableUpdate| {
        matches!(
            update,
            TableUpdate::RemoveSnapshots { .. } | TableUpdate::RemoveSnapshotRef { .. }
        )
    };
    if !updates.iter().any(removes) {
        return Ok(Vec::new());
    }
    let unmoved = |(name, reference): (String, SnapshotReference)| TableRequirement::RefSnapshotIdMatch {
        r#ref: name,
        snapshot_id: Some(reference.snapshot_id),
    };
    Ok(user_refs(metadata)?.into_iter().map(unmoved).collect())
}

/// Tells the user if an expiry, from `before` to `after`, made the catalog drop a tag or branch that it did not know.
pub async fn warning(place: &Place, before: &TableMetadata, after: &TableMetadata) -> Option<String> {
    match lost(place, before, after).await {
        Ok(names) if names.is_empty() => None,
        Ok(names) => Some(format!(
            "the tags or branches {:?} are lost, because they were created while their snapshots expired",
            Vec::from_iter(names)
        )),
        Err(error) => Some(format!(
            "another program changed the table during an expiry, and a tag that it created may be lost: {error}"
        )),
    }
}

/// The tags and branches that were created between two versions of the metadata, on snapshots that the second lacks.
async fn lost(place: &Place, before: &TableMetadata, after: &TableMetadata) -> Result<BTreeSet<String>> {
    let (store, mut lost) = (&place.store, BTreeSet::new());
    let logged: HashSet<&String> = before
        .metadata_log()
        .iter()
        .map(|entry| &entry.metadata_file)
        .collect();
    let files = after.metadata_log().iter().map(|entry| &entry.metadata_file);
    // The first is `before` itself.
    for file in files.filter(|file| !logged.contains(file)).skip(1) {
        let between = read_metadata(store, &store.path_of(file)?).await?;
        for (name, reference) in user_refs(&between)? {
            let is_known = before
                .snapshot_for_ref(&name)
                .or(after.snapshot_for_ref(&name))
                .is_some();
            if !is_known && after.snapshot_by_id(reference.snapshot_id).is_none() {
                lost.insert(name);
            }
        }
    }
    Ok(lost)
}

/// The library lists references only in JSON.
fn user_refs(metadata: &TableMetadata) -> Result<BTreeMap<String, SnapshotReference>> {
    #[derive(Deserialize)]
    struct Listed {
        #[serde(default)]
        refs: BTreeMap<String, SnapshotReference>,
    }
    let Listed { mut refs } = serde_json::from_slice(&serde_json::to_vec(metadata)?)?;
    refs.remove(MAIN_BRANCH);
    Ok(refs)
}

/// The export's files that a snapshot needs. Another program may have written the snapshot.
pub async fn files_of(place: &Place, metadata: &TableMetadata, snapshot: &Snapshot) -> Result<Vec<Id>> {
    let store = &place.store;
    let id_in = |uri: &str| Kind::ALL.into_iter().find_map(|kind| kind.id_in(uri));
    let mut ids = Vec::from_iter(id_in(snapshot.manifest_list()));
    let list = store.get(&store.path_of(snapshot.manifest_list())?).await?;
    for listed in ManifestList::parse_with_version(&list, metadata.format_version())?.entries() {
        ids.extend(id_in(&listed.manifest_path));
        let manifest = Manifest::parse_avro(&store.get(&store.path_of(&listed.manifest_path)?).await?)?;
        let live = manifest.entries().iter().filter(|entry| entry.is_alive());
        ids.extend(live.filter_map(|entry| id_in(entry.file_path())));
    }
    Ok(ids)
}
