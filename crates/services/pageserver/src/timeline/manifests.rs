//! Writes a timeline's manifests in sequence, deletes expired ones, and notices when another owner has taken over.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use lakebed_blobstore::{BlobError, BlobStore, Listed};
use lakebed_layer::{LayerId, LayerMap};
use lakebed_storage_format::manifest::encode;
use lakebed_types::{Generation, Lsn, PageKey, TimelineId};
use tokio::time::Instant;

use super::claim::{Claim, ClaimState, Origin, Unclaimed};
use super::{Identity, TimelineError};
use crate::clock::unix_micros;
use crate::storage::layer_handle::LayerHandle;
use crate::storage::layer_store::LayerStore;
use crate::storage::manifest;
use crate::storage::manifest::log::Log;
use crate::storage::manifest::{Gone, KeptLease, Manifest, ManifestError, Object, Parent, Place, Version};
use crate::storage::manifest_copy::ManifestCopy;

/// Limit on the uploads of failed commits that are remembered for deletion. `lakebed scrub` finds any others.
const MAX_UNCOMMITTED: usize = 1024;

/// The fields of a [`Manifest`] that a commit may change, apart from its layers and leases.
#[derive(Clone, Debug, Default)]
pub(super) struct Header {
    pub disk_consistent: Lsn,
    pub horizon: Lsn,
    pub parent: Option<Parent>,
    pub based: Option<PageKey>,
    pub branches: BTreeMap<TimelineId, Lsn>,
}

/// The owner's view of a timeline's manifests.
#[derive(Debug)]
pub(super) struct ManifestWriter {
    identity: Identity,
    format: u32,
    place: Place,
    /// Sequence number of the last manifest that may have been stored.
    sequence: u64,
    /// `None` before the first manifest.
    log: Option<Log>,
    /// Obsolete layers whose objects still exist.
    gone: Vec<Gone>,
    /// The layers in `gone` that this process has staged. A dead reference means that the layer was abandoned.
    staged: BTreeMap<LayerId, Weak<LayerHandle>>,
    /// The first manifest that this process stored after it opened the timeline.
    first_stored: Option<Version>,
    /// Header of the last manifest that is known to be stored.
    header: Header,
    /// Generation of the owner that took over.
    superseded: Option<Generation>,
    deleted: bool,
    copy: Option<ManifestCopy>,
    claim: Arc<Claim>,
    /// Of the newest manifest in `log`.
    origin: Origin,
    /// Layers that were uploaded since the last manifest.
    uncommitted: Vec<LayerId>,
    stored_at: Instant,
    whole_stored_at: Instant,
}

/// The [`ManifestWriter`] of a closed timeline.
#[derive(Debug)]
pub(super) struct ClosedManifests {
    pub claim: ClaimState,
    /// Encoded, because the maps of a decoded one take kilobytes.
    newest: Box<[u8]>,
    version: Version,
    sequence: u64,
    first_stored: Option<Version>,
    origin: Origin,
    stored_at: Instant,
}

impl ClosedManifests {
    pub fn newest(&self) -> Manifest {
        match manifest::parse("the manifest of a closed timeline", &self.newest) {
            Ok(Object::Whole(manifest)) => *manifest,
            _ => unreachable!("this process has encoded a whole manifest"),
        }
    }
}

impl ManifestWriter {
    /// For a timeline without a manifest.
    pub fn new(identity: &Identity, store: &BlobStore, parent: Option<Parent>) -> Self {
        ManifestWriter {
            identity: identity.clone(),
            format: manifest::FORMAT,
            place: Place::new(store, identity.tenant, identity.shard, identity.timeline),
            sequence: 0,
            log: None,
            gone: Vec::new(),
            staged: BTreeMap::new(),
            first_stored: None,
            header: Header {
                disk_consistent: identity.start,
                horizon: identity.start,
                parent,
                ..Header::default()
            },
            superseded: None,
            deleted: false,
            copy: None,
            claim: Arc::new(Claim::new(ClaimState::Claimed, identity.start)),
            origin: Origin::ObjectStorage,
            uncommitted: Vec::new(),
            stored_at: Instant::now(),
            whole_stored_at: Instant::now(),
        }
    }

    /// Continues after the manifest that [`manifest::claim`] returned.
    pub fn claimed(
        identity: &Identity,
        store: &BlobStore,
        manifest: &Manifest,
        sequence: u64,
    ) -> Result<Self, ManifestError> {
        Self::after(identity, store, manifest, (identity.generation, sequence))
    }

    /// Continues after a manifest that [`ManifestWriter::claim`] has yet to confirm.
    pub fn unclaimed(
        identity: &Identity,
        store: &BlobStore,
        found: &Unclaimed,
    ) -> Result<Self, ManifestError> {
        Ok(ManifestWriter {
            sequence: manifest::claim_sequence(found.version, identity.generation),
            claim: Arc::new(Claim::new(
                match found.exclusive {
                    true => ClaimState::Exclusive,
                    false => ClaimState::Unfenced,
                },
                found.manifest.horizon.max(identity.start),
            )),
            origin: found.origin,
            ..Self::after(identity, store, &found.manifest, found.version)?
        })
    }

    /// Returns `None` unless the manifests are its own, and name everything that it has uploaded.
    pub fn close(&self) -> Option<ClosedManifests> {
        self.check_owner().ok()?;
        let log = self.log.as_ref()?;
        if !self.uncommitted.is_empty() || self.staged.values().any(|handle| handle.strong_count() > 0) {
            return None;
        }
        // A sweep may have deleted obsolete layers since it was stored.
        let newest = Manifest {
            gone: self.gone.clone(),
            ..log.newest().clone()
        };
        let version = log.newest_version();
        Some(ClosedManifests {
            claim: self.claim.state(),
            newest: encode(&self.place.path(version), &newest).ok()?[..].into(),
            version,
            sequence: self.sequence,
            first_stored: self.first_stored,
            origin: self.origin,
            stored_at: self.stored_at,
        })
    }

    /// The inverse of [`ManifestWriter::close`]. Also returns the layers.
    pub fn reopen(
        identity: &Identity,
        store: &BlobStore,
        closed: &ClosedManifests,
        copy: ManifestCopy,
    ) -> Result<(Self, Arc<LayerMap>), ManifestError> {
        let manifest = closed.newest();
        let mut writer = ManifestWriter {
            sequence: closed.sequence,
            first_stored: closed.first_stored,
            origin: closed.origin,
            stored_at: closed.stored_at,
            copy: Some(copy),
            claim: Arc::new(Claim::new(closed.claim, manifest.horizon.max(identity.start))),
            ..Self::after(identity, store, &manifest, closed.version)?
        };
        // The stored object may be a difference, on which a new chain cannot begin.
        writer.end_differences();
        Ok((writer, manifest.map))
    }

    fn after(
        identity: &Identity,
        store: &BlobStore,
        manifest: &Manifest,
        version: Version,
    ) -> Result<Self, ManifestError> {
        let new = Self::new(identity, store, None);
        let is_partial =
            manifest.format == manifest::UPGRADE_FORMAT && manifest.disk_consistent < manifest.consistent;
        if is_partial || manifest.cluster.postgres_major != identity.cluster.postgres_major {
            return Err(ManifestError::Damaged {
                path: new.place.path(version),
                reason: format!(
                    "it is not of a complete timeline of Postgres {}",
                    identity.cluster.postgres_major.major()
                ),
            });
        }
        let as_opened = Manifest {
            start: identity.start,
            ..manifest.clone()
        };
        manifest::check_lsns(&new.place.path(version), &as_opened)?;
        Ok(ManifestWriter {
            format: manifest.format.max(new.format),
            sequence: version.1,
            log: Some(Log::claimed(version, manifest)?),
            gone: manifest.gone.clone(),
            header: Header {
                disk_consistent: manifest.disk_consistent,
                horizon: manifest.horizon,
                parent: manifest.parent,
                based: manifest.based,
                branches: manifest.branches.clone(),
            },
            ..new
        })
    }

    pub fn shared_claim(&self) -> Arc<Claim> {
        self.claim.clone()
    }

    /// Fences former owners, unless that is done. It must succeed before any object is written or deleted. Fails for good if
    /// the newest manifest is not the one that was opened.
    pub async fn claim(&mut self) -> Result<(), TimelineError> {
        self.check_owner()?;
        let Some(log) = self.log.as_ref().filter(|_| self.claim.is_pending()) else {
            return Ok(());
        };
        let own = self.identity.generation;
        let known = (self.origin == Origin::ObjectStorage).then(|| (log.newest_version(), log.newest()));
        match Box::pin(manifest::claim_if(&self.place, own, manifest::check_lsns, known)).await {
            // With a lower sequence number, a later claim could get this writer's layer numbers.
            Ok(Some((manifest, sequence))) if manifest == *log.newest() && sequence >= self.sequence => {
                self.log = Some(Log::claimed((own, sequence), &manifest)?);
                (self.sequence, self.origin) = (sequence, Origin::ObjectStorage);
                (self.stored_at, self.whole_stored_at) = (Instant::now(), Instant::now());
                self.claim.set(ClaimState::Claimed);
                if let Some(copy) = &mut self.copy {
                    copy.save((own, sequence), manifest).await;
                }
            }
            Ok(_) => self.claim.set(ClaimState::Outdated),
            Err(ManifestError::Superseded { found, .. }) => self.mark_superseded(found),
            Err(error) => return Err(error.into()),
        }
        self.check_owner()
    }

    pub fn mark_superseded(&mut self, by: Generation) {
        self.superseded = Some(by);
    }

    /// Keeps `copy` current from now on.
    pub async fn copy_to(&mut self, mut copy: ManifestCopy) {
        if let (Some(log), Origin::ObjectStorage) = (&self.log, self.origin) {
            copy.save(log.newest_version(), log.newest().clone()).await;
        }
        self.copy = Some(copy);
    }

    /// Notes an upload. The layer becomes obsolete unless the next manifest names it.
    pub fn uploaded(&mut self, layer: LayerId) {
        if self.uncommitted.len() < MAX_UNCOMMITTED && !self.uncommitted.contains(&layer) {
            self.uncommitted.push(layer);
        }
    }

    /// Whether anything was committed since the timeline was opened.
    pub fn has_committed(&self) -> bool {
        self.first_stored.is_some()
    }

    /// Time since the last manifest was stored or opened.
    pub fn age(&self) -> Duration {
        self.stored_at.elapsed()
    }

    /// Ends a chain of differences that is older than `limit` and has obsolete layers, or is about to get some. They can
    /// only be deleted with the whole chain.
    pub fn limit_differences(&mut self, limit: Duration, removes_layers: bool) {
        if let Some(log) = &mut self.log
            && self.whole_stored_at.elapsed() >= limit
            && (removes_layers || self.gone.last().is_some_and(|gone| gone.since > log.whole()))
        {
            log.end();
        }
    }

    pub fn place(&self) -> &Place {
        &self.place
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The stored `disk_consistent`, or `None` before the first manifest.
    pub fn flushed(&self) -> Option<Lsn> {
        self.log.as_ref().map(|_| self.header.disk_consistent)
    }

    /// Whether a write was attempted, so that the next manifest may supersede one.
    pub fn has_written(&self) -> bool {
        self.sequence > 0
    }

    pub fn obsolete_layers(&self) -> impl Iterator<Item = LayerId> {
        self.gone.iter().map(|gone| gone.layer)
    }

    /// Any manifest of this generation may yet name a staged layer.
    fn end_of_generation(&self) -> Version {
        (self.identity.generation, u64::MAX)
    }

    /// Lists an uploaded layer as one to delete, until its commit. `lakebed scrub` then spares it however long that
    /// takes, and a sweep deletes it if the commit never comes.
    pub fn stage(&mut self, handle: &Arc<LayerHandle>) {
        let (layer, since) = (handle.desc.id, self.end_of_generation());
        self.gone.push(Gone { layer, since });
        self.staged.insert(layer, Arc::downgrade(handle));
    }

    /// Takes a staged layer for the next manifest. That may take effect even if it fails, so no sweep deletes the layer.
    pub fn unstage(&mut self, layer: LayerId) -> Option<Arc<LayerHandle>> {
        let handle = self.staged.remove(&layer)?.upgrade()?;
        self.gone.retain(|gone| gone.layer != layer);
        Some(handle)
    }

    pub fn has_obsolete_layers(&self) -> bool {
        !self.gone.is_empty()
    }

    /// The start of a range of layer numbers that no other owner uses.
    pub fn first_layer_number(&self) -> u64 {
        match self.log {
            Some(_) => self.sequence << 24,
            // Without a manifest there is no unique sequence number, so the clock stands in.
            None => 1 << 63 | unix_micros().cast_unsigned() << 11,
        }
    }

    /// Makes releases that know only one Postgres version per tenant refuse the timeline.
    pub fn mark_upgraded(&mut self) {
        self.format = manifest::UPGRADE_FORMAT;
    }

    pub fn mark_deleted(&mut self) {
        self.deleted = true;
    }

    /// Has the next manifest stored in full, not as a difference.
    pub fn end_differences(&mut self) {
        self.log.iter_mut().for_each(Log::end);
    }

    /// Refuses to store anything for a timeline that is deleted, or that another node owns.
    pub fn check_owner(&self) -> Result<(), TimelineError> {
        match self.superseded {
            _ if self.deleted => Err(TimelineError::Deleted(self.identity.timeline)),
            Some(found) => Err(self.superseded(found).into()),
            None if self.claim.state() == ClaimState::Outdated => {
                let claim = self.place.path((self.identity.generation, self.sequence));
                Err(ManifestError::Blob(BlobError::Exists(claim)).into())
            }
            None => Ok(()),
        }
    }

    fn superseded(&self, found: Generation) -> ManifestError {
        ManifestError::Superseded {
            directory: self.place.directory().to_owned(),
            found,
            own: self.identity.generation,
        }
    }

    /// Stores the next manifest. A sequence number is used once: of an attempt that failed it is unknown whether it will
    /// yet take effect.
    pub async fn store(
        &mut self,
        header: Header,
        map: &Arc<LayerMap>,
        removed: &[LayerId],
        leases: Vec<KeptLease>,
    ) -> Result<(), TimelineError> {
        let (identity, before) = (&self.identity, &self.header);
        assert!(
            [before.horizon, header.horizon, header.disk_consistent].is_sorted()
                && [identity.start, before.disk_consistent, header.disk_consistent].is_sorted(),
            "a manifest's LSNs are out of order: {header:?} after {before:?}"
        );
        assert_eq!(
            self.claim.state(),
            ClaimState::Claimed,
            "a manifest is stored without a claim"
        );
        self.sequence += 1;
        let version: Version = (identity.generation, self.sequence);
        let is_abandoned =
            |id: &&LayerId| map.get(**id).is_none() && self.obsolete_layers().all(|other| other != **id);
        let abandoned = self.uncommitted.iter().filter(is_abandoned);
        let newly = removed.iter().chain(abandoned).map(|layer| Gone {
            layer: *layer,
            since: version,
        });
        // A commit that is retried may name an abandoned layer again.
        let earlier = self.gone.iter().filter(|gone| map.get(gone.layer).is_none());
        let gone: Vec<Gone> = earlier.copied().chain(newly).collect();
        // After a failed commit a staged layer has a new `since`, which a difference cannot express.
        let is_relisted =
            |gone: &Gone| self.uncommitted.contains(&gone.layer) && map.get(gone.layer).is_none();
        if let Some(log) = &mut self.log
            && log.newest().gone.iter().any(is_relisted)
        {
            log.end();
        }
        let manifest = Manifest {
            format: map.trimmed().map_or(self.format, |_| manifest::TRIM_FORMAT),
            cluster: identity.cluster,
            parent: header.parent,
            start: identity.start,
            consistent: identity.consistent,
            disk_consistent: header.disk_consistent,
            map: map.clone(),
            gone: gone.clone(),
            branches: header.branches.clone(),
            horizon: header.horizon,
            leases,
            based: header.based,
        };
        let following = self.log.as_ref().and_then(|log| log.follow(&manifest));
        // Should this fail, it may be stored all the same and be the oldest that is kept: nothing may follow the whole one before it.
        if let (Some(log), None) = (&mut self.log, &following) {
            log.end();
        }
        let bytes = match &following {
            Some(following) => self.place.write_following(version, following).await?,
            None => self.place.write(version, &manifest).await?,
        };
        tracing::debug!(timeline = %identity.timeline, sequence = version.1, bytes, whole = following.is_none(), "a manifest is stored");
        if let Some((found, _)) = self.place.newer_than(version).await? {
            self.superseded = Some(found);
            return Err(self.superseded(found).into());
        }
        // Before the commit deletes local layers that the previous copy names.
        if let Some(copy) = &mut self.copy {
            copy.save(version, manifest.clone()).await;
        }
        // Only now: after a failure the next manifest may name these layers again, and what it stored is not followed.
        self.gone = gone;
        self.first_stored.get_or_insert(version);
        self.header = header;
        self.uncommitted.clear();
        self.stored_at = Instant::now();
        if following.is_none() {
            self.whole_stored_at = self.stored_at;
        }
        match &mut self.log {
            Some(log) => log.stored(version, manifest, following, bytes),
            None => self.log = Some(Log::new(version, manifest, bytes)),
        }
        Ok(())
    }

    /// Lists the manifests and fences, oldest first. Fails if a newer owner has written one.
    pub async fn list(&mut self) -> Result<Vec<(Version, Listed)>, TimelineError> {
        self.claim().await?;
        let listed = self.place.list_with_fences().await?;
        let newest = listed.last().map(|((generation, _), _)| *generation);
        self.superseded = newest.filter(|newest| *newest > self.identity.generation);
        self.check_owner().map(|()| listed)
    }

    /// Deletes the manifests that were superseded `keep` seconds ago, then the layers that only they named.
    /// Returns the number of those layers.
    pub async fn delete_expired(
        &mut self,
        listed: &[(Version, Listed)],
        keep: i64,
        may_delete: impl Fn(LayerId) -> bool,
        files: &LayerStore,
    ) -> Result<usize, TimelineError> {
        let now = listed.last().map_or(0, |(_, newest)| newest.written_unix_s);
        // By the store's clock. The newest one of those is what there was so long ago, so it stays.
        let old = listed
            .iter()
            .filter(|(version, _)| !manifest::is_fence(*version))
            .rev()
            .find(|(_, listed)| listed.written_unix_s <= now.saturating_sub(keep));
        let Some((oldest_kept, _)) = old else {
            return Ok(0);
        };
        let mut oldest_kept = *oldest_kept;
        // Newest first: what is left after a crash still has what it builds on.
        let versions = listed.iter().rev().map(|(version, _)| *version);
        if versions.clone().any(|version| version < oldest_kept) {
            // It is read with what it follows.
            oldest_kept = self.place.whole_of(oldest_kept).await?;
        }
        let deleted: Vec<Version> = versions.filter(|version| *version < oldest_kept).collect();
        self.place.delete(&deleted).await?;
        self.staged.retain(|_, handle| handle.strong_count() > 0);
        // An earlier process of this generation may have sent a manifest that names it.
        let is_abandoned = |gone: &Gone| {
            gone.since == self.end_of_generation()
                && !self.staged.contains_key(&gone.layer)
                && self.first_stored.is_some_and(|first| first <= oldest_kept)
        };
        let old = |gone: &&Gone| (gone.since <= oldest_kept || is_abandoned(gone)) && may_delete(gone.layer);
        let (gone, kept): (Vec<Gone>, Vec<Gone>) = self.gone.iter().partition(old);
        let layers: Vec<LayerId> = gone.iter().map(|gone| gone.layer).collect();
        files.remove_objects(&layers).await?;
        self.gone = kept;
        Ok(layers.len())
    }
}
