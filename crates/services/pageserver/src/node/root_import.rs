//! Stores an imported timeline that has no parent. It is opened once the controller lists it.

use std::sync::Arc;

use lakebed_types::{Generation, TimelineId};

use super::streamed_import::StreamedImport;
use super::{Node, NodeError, ShardKey, blocking};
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
    let owner = node.clone();
    // In the shard's turn, so that a deletion either prevents the import or finds all of its objects.
    node.complete(key, async move {
        owner.table.check_importable(key, generation, timeline)?;
        let place = Place::new(&owner.storage.store(generation), tenant, shard, timeline);
        match place.latest(generation).await.map_err(TimelineError::from)? {
            // A repeated request.
            Some(it)
                if (it.cluster, it.start, it.consistent) == (import.cluster, start, import.consistent) =>
            {
                return Ok(());
            }
            Some(_) => {
                return Err(ImportError::Unsuitable(
                    "its timeline already has other data; begin another import",
                )
                .into());
            }
            None => {}
        }
        let mut memory = owner
            .disk
            .memory()
            .reserve_import(new.identity.owner(), owner.config.flush_bytes)
            .await;
        let (portions, runtime) = (new.clone(), tokio::runtime::Handle::current());
        let ((images, rest), _memory) = blocking(move || {
            let last = import.read(memory.bytes, &mut |portion| {
                let spare = runtime.block_on(portions.store_portion(portion))?;
                Ok(runtime.block_on(memory.renew(spare)))
            });
            last.map(|last| (last, memory))
        })
        .await??;
        new.publish_first(images, rest, start);
        new.flush().await?;
        Ok(())
    })
    .await
}
