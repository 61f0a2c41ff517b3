//! A resource manager of an extension, made up for tests, and timelines that know it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lakebed_blobstore::BlobStore;
use lakebed_layer::Memtable;
use lakebed_pageserver::import::{Circumstances, Import};
use lakebed_pageserver::layer_disk::Urgency;
use lakebed_pageserver::layer_handle::Miss;
use lakebed_pageserver::manifest::{self, Place};
use lakebed_pageserver::timeline::{Identity, Storage, Timeline};
use lakebed_redo::{Managers, PageBytes, PageRecord, ResourceManager, mask, page};
use lakebed_types::{
    ForkNumber, Generation, Lsn, PageKey, PgVersion, RelTag, ShardCount, ShardIdentity, TenantId, TimelineId,
};
use lakebed_wal::record::{BlockRef, DecodedRecord};

/// Its resource manager.
pub const RMID: u8 = 142;
/// The same, for pages that must have something on them already.
pub const RMID_OF_CHANGES: u8 = 143;
/// Whose pages it changes.
pub const REL: RelTag = RelTag {
    spcnode: 1663,
    dbnode: 5,
    relnode: 99_999,
    fork: ForkNumber::Main,
};

/// Writes the block's data where the main data says.
struct Plugin {
    takes_zeros: bool,
}

impl ResourceManager for Plugin {
    fn name(&self) -> &str {
        "toy"
    }

    fn redo(&self, record: &PageRecord<'_>, page: &mut PageBytes) -> Result<(), &'static str> {
        let &[low, high] = record.main else {
            return Err("its main data is not a position");
        };
        if !self.takes_zeros && page.iter().all(|&byte| byte == 0) {
            return Err("there is nothing to change");
        }
        let at = usize::from(u16::from_le_bytes([low, high]));
        let data = record.own.data.ok_or("no data")?;
        let target = page.get_mut(at..at + data.len()).ok_or("outside the page")?;
        target.copy_from_slice(data);
        page::set_lsn(page, record.end);
        Ok(())
    }

    fn mask(&self, page: &mut PageBytes, _block: u32) {
        mask::lsn_and_checksum(page);
    }
}

/// The plug-ins of a node that knows it.
pub fn managers() -> Managers {
    managers_with(false)
}

/// As [`managers`], but records of [`RMID_OF_CHANGES`] fit pages of zeros too.
pub fn lenient_managers() -> Managers {
    managers_with(true)
}

fn managers_with(changes_take_zeros: bool) -> Managers {
    let mut managers = Managers::default();
    for (rmid, takes_zeros) in [(RMID, true), (RMID_OF_CHANGES, changes_take_zeros)] {
        managers.register(rmid, Arc::new(Plugin { takes_zeros })).unwrap();
    }
    managers
}

/// A record of 64 bytes behind `start`, which writes data at `at` of blocks.
pub fn record(start: Lsn, at: u16, blocks: &[(u32, &[u8])], will_init: bool) -> DecodedRecord<'static> {
    let named = (0u8..).zip(blocks).map(|(id, &(block, data))| BlockRef {
        id,
        rel: REL,
        block,
        will_init,
        image: None,
        data: Some(data.to_vec().into()),
    });
    DecodedRecord {
        version: PgVersion::V15,
        start,
        end: Lsn(start.0 + 64),
        prev: Lsn(0),
        xid: 0,
        rmid: RMID,
        info: 0x20,
        origin: None,
        toplevel_xid: None,
        blocks: named.collect(),
        main_data: at.to_le_bytes().to_vec().into(),
    }
}

/// A new timeline of one shard, stored.
pub async fn imported(cluster: &Path, storage: Storage) -> Arc<Timeline> {
    imported_pages(cluster, storage, |_| true).await
}

/// As [`imported`], with some of the pages only.
pub async fn imported_pages(
    cluster: &Path,
    storage: Storage,
    which: impl Fn(&PageKey) -> bool,
) -> Arc<Timeline> {
    let shard = ShardIdentity::new(0, ShardCount::new(1).unwrap()).unwrap();
    let imported = Import::open(cluster, shard, Circumstances::default()).unwrap();
    let identity = Identity {
        tenant: TenantId([1; 16]),
        timeline: TimelineId([2; 16]),
        shard,
        generation: Generation(1),
        cluster: imported.cluster,
        start: imported.start,
        consistent: imported.consistent,
    };
    let timeline = Timeline::create(identity, None, storage);
    let (all, rest) = imported
        .read(usize::MAX, &mut |_| unreachable!("all of them fit"))
        .unwrap();
    let mut images = Memtable::new(usize::MAX);
    let kept = all.for_each_page(|page| {
        let mut values = page.values().filter(|_| which(&page.key));
        values.try_for_each(|value| images.push(page.key, value.lsn, value.kind, value.body).map(drop))
    });
    kept.unwrap();
    timeline.publish_first(images, rest, imported.start);
    timeline.flush().await.unwrap();
    timeline
}

/// The same timeline from object storage, owned by the next generation, with all its layers fetched.
pub async fn taken_over(old: &Timeline, store: &BlobStore, storage: Storage) -> Arc<Timeline> {
    let opened = reopened(old, store, storage).await;
    everything_local(&opened).await;
    opened
}

/// The same timeline from object storage, owned by the next generation.
pub async fn reopened(old: &Timeline, store: &BlobStore, storage: Storage) -> Arc<Timeline> {
    let identity = Identity {
        generation: Generation(old.identity.generation.0 + 1),
        ..old.identity.clone()
    };
    let place = Place::new(store, identity.tenant, identity.shard, identity.timeline);
    let claimed = manifest::claim(&place, identity.generation).await.unwrap();
    let opened = Timeline::open(
        identity,
        old.parent().map(|link| (link.timeline.clone(), link.lsn)),
        storage,
        claimed.expect("a manifest"),
    );
    opened.await.unwrap()
}

/// Fetches all layers, for tests that read without waiting.
pub async fn everything_local(timeline: &Timeline) {
    for handle in timeline.handles() {
        let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
        let miss = Miss::before_it_is_missed(&handle);
        miss.cure(Urgency::Read, deadline).await.unwrap();
    }
}
