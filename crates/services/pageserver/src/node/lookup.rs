//! Finds a node's timelines, and waits for those that are closed or about to open.

use std::sync::Arc;

use lakebed_types::{Generation, ShardIdentity, TenantId, TimelineId};

use super::{Attached, Closed, Node, NodeError, ShardKey, claims, closed};
use crate::timeline::Timeline;

impl Node {
    /// A timeline of a shard, if it is open: see [`Node::find`].
    ///
    /// # Errors
    /// [`NodeError::NotAttached`], [`NodeError::NoTimeline`]. After [`Node::close_idle_timelines`], also [`NodeError::Opening`].
    pub fn timeline(
        &self,
        tenant: TenantId,
        shard: ShardIdentity,
        id: TimelineId,
    ) -> Result<Arc<Timeline>, NodeError> {
        self.table.timeline(tenant, shard, id)
    }

    /// A timeline of a shard. Waits until it is open and its former owners are fenced.
    ///
    /// # Errors
    /// As [`Node::timeline`], [`NodeError::Opening`], or the claim fails.
    pub async fn find(
        &self,
        tenant: TenantId,
        shard: ShardIdentity,
        id: TimelineId,
    ) -> Result<Arc<Timeline>, NodeError> {
        claims::admit(|| self.peek(tenant, shard, id)).await
    }

    /// As [`Node::find`], but it claims nothing, so a former owner may have stored more.
    pub(crate) async fn peek(
        &self,
        tenant: TenantId,
        shard: ShardIdentity,
        id: TimelineId,
    ) -> Result<Arc<Timeline>, NodeError> {
        closed::opened(|| async {
            if let Ok(open @ Attached::Open(_)) = self.table.find((tenant, shard), id) {
                return Ok(open);
            }
            self.keyring().check(tenant)?;
            let pending = self.table.pending();
            pending.wait(tenant, id, |found| found == shard).await?;
            self.table.find((tenant, shard), id)
        })
        .await
    }

    /// The timeline's shard 0. While shards are being replaced there may be two: who asks was sent to the one of the lower
    /// count, until that one is dropped. Waits as [`Node::find`] does.
    ///
    /// # Errors
    /// [`NodeError::NoTimeline`], [`NodeError::Opening`].
    pub async fn catalogue_of(&self, tenant: TenantId, id: TimelineId) -> Result<Arc<Timeline>, NodeError> {
        claims::admit(|| self.peek_catalogue(tenant, id)).await
    }

    /// As [`Node::peek`], for [`Node::catalogue_of`].
    pub(crate) async fn peek_catalogue(
        &self,
        tenant: TenantId,
        id: TimelineId,
    ) -> Result<Arc<Timeline>, NodeError> {
        closed::opened(|| async {
            self.keyring().check(tenant)?;
            let pending = self.table.pending();
            pending.wait(tenant, id, ShardIdentity::keeps_catalogue).await?;
            self.table.catalogue_of(tenant, id)
        })
        .await
    }

    /// All open timelines.
    pub fn timelines(&self) -> Vec<Arc<Timeline>> {
        self.table.timelines()
    }

    /// All timelines, open or closed.
    pub(crate) fn attached(&self) -> Vec<Attached> {
        self.table.attached()
    }

    pub(crate) fn attached_to(&self, (tenant, shard): ShardKey) -> Vec<Attached> {
        self.table.attached_to(tenant, Some(shard))
    }

    /// A timeline's shard 0, if it is closed and may be asked about.
    pub(crate) fn closed_catalogue(&self, tenant: TenantId, id: TimelineId) -> Option<Arc<Closed>> {
        self.keyring().check(tenant).ok()?;
        match self.table.catalogue_of(tenant, id) {
            Ok(Attached::Closed(closed)) => Some(closed),
            _ => None,
        }
    }

    /// Opens a timeline if it is closed. It waits for no attach, so the caller may have the shard's turn.
    pub(super) async fn open_timeline(
        &self,
        key: ShardKey,
        id: TimelineId,
    ) -> Result<Arc<Timeline>, NodeError> {
        self.table.opened(key, id, self.keyring()).await
    }

    /// As [`Node::open_timeline`], at the generation at which it was listed.
    pub(super) async fn open_attached(&self, timeline: &Attached) -> Result<Arc<Timeline>, NodeError> {
        match timeline {
            Attached::Open(open) => Ok(open.clone()),
            Attached::Closed(closed) => {
                let own = &closed.timeline.identity;
                self.open_owned((own.tenant, own.shard), own.generation, own.timeline)
                    .await
            }
        }
    }

    /// As [`Node::open_timeline`], of a shard that this node owns at `generation`.
    pub(crate) async fn open_owned(
        &self,
        key: ShardKey,
        generation: Generation,
        id: TimelineId,
    ) -> Result<Arc<Timeline>, NodeError> {
        self.table.check_owned(key, generation)?;
        let found = self.open_timeline(key, id).await?;
        // Generations only rise, so the lookup has found this one's timeline.
        self.table.check_owned(key, generation)?;
        Ok(found)
    }
}
