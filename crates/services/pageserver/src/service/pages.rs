//! Pages on request: those that memory has at once, the others side by side.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use bytes::Bytes;
use futures::future::{join, join_all};
use lakebed_fair::Request;
use lakebed_layer::format::ImageBlock;
use lakebed_proto::convert;
use lakebed_proto::stream::packed::{BLOCK_PREFIX_BYTES, Form, PackedPage, PackedResponse};
use lakebed_proto::stream::pages::MAX_KEYS;
use lakebed_proto::v1::{self, PageStatus};
use lakebed_types::{Lsn, PageKey};
use tonic::Status;

use super::{invalid, read_point, timeline_id};
use crate::node::{Node, NodeError, provisional};
use crate::read::hot::{PageName, is_unusual};
use crate::read::page_cache::PageCache;
use crate::read::readers::PAGES_A_TURN;
use crate::storage::local_file::{scanning, without_waiting};
use crate::time_slices::TimeSlices;
use crate::timeline::read::{Cost, Mode, Page};
use crate::timeline::{Timeline, TimelineError};

/// A request for so many pages belongs to a scan. The compute keeps those, so caching them here would only cost copies.
const SCAN_PAGES: usize = 32;
/// So does a request for this many neighbouring pages.
const RUN_PAGES: usize = 8;
/// The greatest distance of neighbouring pages.
const NEAR_BLOCKS: u32 = 8;

const _: () = assert!(SCAN_PAGES <= PAGES_A_TURN);
const _: () = assert!(ImageBlock::PREFIX_BYTES == BLOCK_PREFIX_BYTES);

/// Answers one request.
pub(super) async fn get(
    node: &Arc<Node>,
    slices: &TimeSlices,
    request: v1::GetPagesRequest,
    allows_blocks: bool,
) -> Result<PackedResponse, Status> {
    let request_id = request.request_id;
    let count = request.keys.len();
    if count > MAX_KEYS {
        return Err(Status::invalid_argument(format!(
            "{count} keys in one request; at most {MAX_KEYS}"
        )));
    }
    // Failures that concern the whole request are told per page, so that the stream goes on.
    let whole = |status: PageStatus, message: String| {
        node.metrics.page_failures.inc_by(count as u64);
        let page = v1::PageResult {
            status: status.into(),
            page: Bytes::new(),
            message,
        };
        PackedResponse::new(request_id, 0, vec![page.into(); count])
    };
    let (tenant, shard) = convert::shard(request.shard.as_ref()).map_err(invalid)?;
    let timeline = match provisional::find(node, (tenant, shard), timeline_id(&request.timeline)?).await {
        Ok(timeline) => timeline,
        Err(error @ NodeError::NotAttached { .. }) => {
            return Ok(whole(PageStatus::WrongShard, error.to_string()));
        }
        Err(error) => return Ok(whole(PageStatus::Retry, error.to_string())),
    };
    let lsn = match read_point(&timeline, request.at).await {
        Ok(lsn) => lsn,
        Err(error) if error.code() == tonic::Code::OutOfRange => {
            node.metrics.pages_not_kept.inc_by(count as u64);
            return Ok(whole(PageStatus::Gone, error.message().to_owned()));
        }
        Err(error) if error.code() == tonic::Code::InvalidArgument => return Err(error),
        Err(error) => return Ok(whole(PageStatus::Retry, error.message().to_owned())),
    };
    let mut keys = Vec::with_capacity(count);
    for key in &request.keys {
        keys.push(convert::page_key(key).map_err(invalid)?);
    }
    let is_run = count >= RUN_PAGES && keys.is_sorted_by(are_near);
    let mode = Mode {
        is_scan: is_run || count >= SCAN_PAGES,
        allows_blocks,
    };
    let reads = Reads {
        node,
        slices,
        timeline: &timeline,
        lsn,
        mode,
    };
    Ok(PackedResponse::new(request_id, lsn.0, reads.all(&keys).await))
}

type Read = Result<(Page, Cost), TimelineError>;
/// A key and its index in the request.
type Wanted = (usize, PageKey);

/// The reads of one request.
struct Reads<'a> {
    node: &'a Arc<Node>,
    slices: &'a TimeSlices,
    timeline: &'a Arc<Timeline>,
    lsn: Lsn,
    mode: Mode,
}

impl Reads<'_> {
    /// First the pages that memory has, then the others concurrently.
    async fn all(&self, keys: &[PageKey]) -> Vec<PackedPage> {
        let mut pages = Vec::with_capacity(keys.len());
        let (mut on_disk, mut missing) = (Vec::new(), Vec::new());
        for keys in keys.chunks(PAGES_A_TURN) {
            for (key, read) in keys.iter().zip(self.in_memory(keys).await) {
                let (wanted, mut page) = ((pages.len(), *key), PackedPage::default());
                match read {
                    Err(TimelineError::Cold) => on_disk.push(wanted),
                    Err(TimelineError::Missing(_)) => missing.push((wanted, read)),
                    read => page = answer(self.node, self.timeline, (key, self.lsn), read),
                }
                pages.push(page);
            }
        }
        if !on_disk.is_empty() || !missing.is_empty() {
            // Boxed, because this future is large and most requests do not need it.
            Box::pin(self.delayed(on_disk, missing, &mut pages)).await;
        }
        pages
    }

    async fn delayed(&self, on_disk: Vec<Wanted>, missing: Vec<(Wanted, Read)>, pages: &mut [PackedPage]) {
        // Neighbouring pages wait for the same disk read, so a thread for each would only add wake-ups.
        let runs = on_disk
            .chunk_by(|(_, a), (_, b)| are_near(a, b))
            .flat_map(|run| run.chunks(PAGES_A_TURN));
        let on_disk = join_all(runs.map(|run| self.on_disk(run)));
        let (on_disk, missing) = join(on_disk, self.complete(missing, Instant::now())).await;
        for (index, page) in on_disk.into_iter().flatten().chain(missing) {
            pages[index] = page;
        }
    }

    async fn in_memory(&self, keys: &[PageKey]) -> Vec<Read> {
        let Reads {
            node,
            slices,
            timeline,
            lsn,
            mode,
        } = *self;
        let owner = timeline.identity.owner();
        let read = || timeline.read_pages(cache(node, mode), keys, lsn, mode);
        let build = || {
            if mode.is_scan {
                scanning(read)
            } else {
                without_waiting(read)
            }
        };
        let reads = slices.run(owner, keys.len(), build).await;
        if keys.len() >= SCAN_PAGES
            && reads
                .iter()
                .any(|read| matches!(read, Err(TimelineError::Missing(_))))
        {
            node.disk.note_scan(owner);
        }
        let costs = keys.iter().zip(&reads);
        let costs = costs.filter_map(|(key, read)| Some((*key, &read.as_ref().ok()?.1)));
        served(node, timeline, (lsn, mode), costs);
        reads
    }

    async fn on_disk(&self, run: &[Wanted]) -> Vec<(usize, PackedPage)> {
        let began = Instant::now();
        let reads = self.on_thread(run.iter().map(|(_, key)| *key).collect()).await;
        let reads = reads.unwrap_or_else(|error| {
            let failed = |_| Err(TimelineError::Internal(format!("a read from disk: {error}")));
            run.iter().map(failed).collect()
        });
        self.complete(run.iter().copied().zip(reads).collect(), began)
            .await
    }

    /// Reads on a thread that may wait for the disk.
    async fn on_thread(&self, keys: Vec<PageKey>) -> anyhow::Result<Vec<Read>> {
        let Reads {
            node,
            timeline,
            lsn,
            mode,
            ..
        } = *self;
        let (owner, count) = (timeline.identity.owner(), keys.len() as u64);
        let _share = node.disk_queue.acquire(Request::new(owner).cost(count)).await;
        let _turn = node.disk_reads.acquire().await?;
        node.metrics.pages_from_disk.inc_by(count);
        let (node, timeline) = (node.clone(), timeline.clone());
        let read = move || timeline.read_pages(cache(&node, mode), &keys, lsn, mode);
        Ok(tokio::task::spawn_blocking(move || owner.run(read)).await?)
    }

    /// Downloads what delayed reads still miss, and counts their time since `began`.
    async fn complete(&self, reads: Vec<(Wanted, Read)>, began: Instant) -> Vec<(usize, PackedPage)> {
        let Reads {
            node,
            slices,
            timeline,
            lsn,
            mode,
        } = *self;
        let complete = |((index, key), read): (Wanted, Read)| async move {
            let mut read = match read {
                Err(error @ TimelineError::Missing(_)) => {
                    let read = || timeline.page_with(cache(node, mode), &key, lsn);
                    // Boxed, because this future is large and most reads do not need it.
                    let read = Box::pin(timeline.obtaining_in_turns(error, slices, read)).await;
                    read.map(|(page, cost)| (Page::Built(page), cost))
                }
                read => read,
            };
            if let Ok((_, cost)) = &mut read {
                cost.took = began.elapsed();
                served(node, timeline, (lsn, mode), std::iter::once((key, &*cost)));
            }
            (index, answer(node, timeline, (&key, lsn), read))
        };
        join_all(reads.into_iter().map(complete)).await
    }
}

fn cache(node: &Node, mode: Mode) -> &PageCache {
    static NONE: LazyLock<PageCache> = LazyLock::new(|| PageCache::new(0));
    if mode.is_scan { &NONE } else { &node.pages }
}

/// Whether `b` follows `a` in a prefetch, which leaves out the blocks that the compute has.
fn are_near(a: &PageKey, b: &PageKey) -> bool {
    match (a, b) {
        (
            PageKey::Rel { rel, block },
            PageKey::Rel {
                rel: other,
                block: next,
            },
        ) => rel == other && (1..=NEAR_BLOCKS).contains(&next.saturating_sub(*block)),
        _ => false,
    }
}

/// Counts pages that were built, and has images made of those with long chains.
fn served<'a>(
    node: &Node,
    timeline: &Timeline,
    (lsn, mode): (Lsn, Mode),
    pages: impl Iterator<Item = (PageKey, &'a Cost)> + Clone,
) {
    let identity = &timeline.identity;
    let name = |key| PageName {
        tenant: identity.tenant,
        timeline: identity.timeline,
        shard: identity.shard,
        key,
    };
    if let Some(tally) = timeline.tally.get() {
        let count = pages.clone().count() as u64;
        tally.shard.pages_served.fetch_add(count, Relaxed);
    }
    node.metrics.served(pages.clone().map(|(_, cost)| cost));
    // The first page of a scan stands for its ordinary ones, which would only displace the hot pages.
    let is_notable = |cost| !mode.is_scan || timeline.wants_image(cost) || is_unusual(cost);
    let notable = pages
        .clone()
        .enumerate()
        .filter(|(index, (_, cost))| *index == 0 || is_notable(cost));
    node.hot
        .read(lsn, notable.map(|(_, (key, cost))| (name(key), cost)));
    for (key, cost) in pages {
        if timeline.wants_image(cost) && !node.images.offer(name(key)) {
            node.metrics.read_images_refused.inc();
        }
    }
}

/// What a read came to, as it is answered.
fn answer(node: &Node, timeline: &Timeline, (key, lsn): (&PageKey, Lsn), read: Read) -> PackedPage {
    let ok = |page| {
        PackedPage::from(v1::PageResult {
            status: PageStatus::Ok.into(),
            page,
            message: String::new(),
        })
    };
    match read {
        Ok((Page::Built(page), _)) => ok(page),
        Ok((Page::Stored(block), _)) => {
            let mut page = ok(block.bytes);
            page.form = if block.is_lz4 { Form::Lz4Block } else { Form::Block };
            page.xxh3 = Some(block.xxh3);
            page.needs_data_checksum = timeline.identity.cluster.data_checksums;
            page
        }
        Err(error) => {
            node.metrics.page_failures.inc();
            let status = match error {
                TimelineError::WrongShard(_) => PageStatus::WrongShard,
                TimelineError::BeforeHistory { .. } | TimelineError::NotKept { .. } => PageStatus::Gone,
                TimelineError::Deleted(_) => PageStatus::Retry,
                _ if error.may_pass() => PageStatus::Retry,
                _ => PageStatus::Damaged,
            };
            let id = timeline.identity.timeline;
            match status {
                PageStatus::Retry => {
                    tracing::warn!(timeline = %id, %key, %lsn, %error, "page not served; the request can be retried");
                }
                _ => tracing::error!(timeline = %id, %key, %lsn, %error, "page not served"),
            }
            PackedPage::from(v1::PageResult {
                status: status.into(),
                page: Bytes::new(),
                message: format!("page {key} of timeline {id} at {lsn}: {error}"),
            })
        }
    }
}
