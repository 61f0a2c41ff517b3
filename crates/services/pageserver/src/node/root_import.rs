//! Stores an imported timeline that has no parent. It is opened once the controller lists it.

use std::sync::Arc;

use lakebed_types::{Generation, TimelineId};
use tokio::sync::OwnedMutexGuard;

use super::streamed_import::StreamedImport;
use super::{Node, NodeError, ShardKey, blocking};
use crate::memory::ImportPortion;
use crate::storage::manifest::Place;
use crate::timeline::{Identity, Timeline, TimelineError};
use crate::write::import::{Import, ImportError};

pub(super) async fn store(
    node: &Arc<Node>,
    (key, generation): (ShardKey, Generation),
    timeline: TimelineId,
    mut import: Import,
    streamed: Option<StreamedImport>,
) -> Result<(), NodeError> {
    let ((tenant, shard), start) = (key, import.start);
    let identity = Identity {
        tenant,
        timeline,
        shard,
        generation,
        cluster: import.cluster,
        start,
        consistent: import.consistent,
    };
    let new = Timeline::create(
        identity,
        None,
        node.storage.of_timeline(key, generation, timeline),
    );
    if let Some(streamed) = streamed {
        streamed.finish(&mut import, &new).await?;
    }
    let only = node.table.import_turn(key).await;
    let first = begin_portion(node, &new.identity).await?;
    let place = Place::new(&node.storage.store(generation), tenant, shard, timeline);
    match place.latest(generation).await.map_err(TimelineError::from)? {
        None if !node.table.is_described(key, timeline) => {}
        // A repeated request.
        Some(it) if (it.cluster, it.start, it.consistent) == (import.cluster, start, import.consistent) => {
            return Ok(());
        }
        _ => {
            return Err(
                ImportError::Unsuitable("its timeline already has other data; begin another import").into(),
            );
        }
    }
    let (node, runtime) = (node.clone(), tokio::runtime::Handle::current());
    blocking(move || {
        let (_only, bytes, mut held) = (only, first.1.bytes, Ok(Some(first)));
        let last = import.read(bytes, &mut |portion| {
            runtime.block_on(new.store_portion(portion))?;
            held = Ok(None);
            held = runtime.block_on(begin_portion(&node, &new.identity)).map(Some);
            held.as_ref()
                .map_err(|error| TimelineError::Internal(error.to_string()))?;
            Ok(Default::default())
        });
        let (_held, (images, rest)) = (held?, last?);
        new.publish_first(images, rest, start);
        runtime.block_on(new.flush())?;
        Ok(())
    })
    .await?
}

/// Each portion is stored in the shard's turn, so that a deletion either prevents it or finds its object. The memory comes
/// second, because the holder of the turn may wait for it.
async fn begin_portion(
    node: &Node,
    new: &Identity,
) -> Result<(OwnedMutexGuard<()>, ImportPortion), NodeError> {
    let turn = node.table.turn((new.tenant, new.shard)).await;
    node.table
        .check_importable((new.tenant, new.shard), new.generation, new.timeline)?;
    Ok((
        turn,
        node.disk
            .memory()
            .reserve_import(new.owner(), node.config.flush_bytes)
            .await,
    ))
}
