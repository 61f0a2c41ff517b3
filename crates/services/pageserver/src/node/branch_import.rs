//! Stores an [imported branch](crate::write::import::branch). It is opened once the controller lists it.

use std::sync::Arc;

use lakebed_layer::SpareMemory;
use lakebed_types::{Generation, TimelineId};

use super::attach::BRANCH_WAIT;
use super::{Node, NodeError, ShardKey, blocking, wait_for};
use crate::storage::manifest::Place;
use crate::timeline::{Identity, Timeline, TimelineError};
use crate::write::import::branch::Inheritance;
use crate::write::import::{Import, ImportError};

pub(super) async fn store(
    node: &Arc<Node>,
    (key, generation): (ShardKey, Generation),
    timeline: TimelineId,
    import: Import,
    from: Inheritance,
) -> Result<(), NodeError> {
    let (tenant, shard) = key;
    let parent = node.find(tenant, shard, from.parent).await?;
    wait_for(&parent, from.lsn, BRANCH_WAIT).await?;
    let owner = node.clone();
    // In the shard's turn, so that a deletion either prevents the import or finds all of its objects.
    node.complete(key, async move {
        owner.table.check_importable(key, generation, timeline)?;
        let place = Place::new(&owner.storage.store(generation), tenant, shard, timeline);
        if owner.table.is_described(key, timeline)
            || place
                .current(generation)
                .await
                .map_err(TimelineError::from)?
                .is_some()
        {
            return Err(
                ImportError::Unsuitable("its timeline already has data; begin another import").into(),
            );
        }
        from.check(&import, &parent)?;
        parent.flush().await?;
        parent.begin_branch(timeline, from.lsn);
        parent.add_branch(timeline, from.lsn).await?;
        let identity = Identity {
            tenant,
            timeline,
            shard,
            generation,
            cluster: import.cluster,
            start: from.lsn,
            consistent: import.start,
        };
        let storage = owner.storage.of_timeline(key, generation, timeline);
        let branch = Timeline::create(identity, Some((parent, from.lsn)), storage);
        let mut memory = owner
            .disk
            .memory()
            .reserve_import(branch.identity.owner(), owner.config.flush_bytes)
            .await;
        let runtime = tokio::runtime::Handle::current();
        blocking(move || {
            from.store(&import, &branch, memory.bytes, || {
                runtime.block_on(branch.flush())?;
                branch.release_memory();
                runtime.block_on(memory.renew(SpareMemory::default()));
                Ok(())
            })
        })
        .await??;
        Ok(())
    })
    .await
}
