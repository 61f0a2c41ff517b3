//! Pages on request: those that memory has at once, the others side by side.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use bytes::Bytes;
use lakebed_fair::Request;
use lakebed_proto::convert;
use lakebed_proto::stream::pages::MAX_KEYS;
use lakebed_proto::v1::{self, PageStatus};
use lakebed_types::{Lsn, PageKey};
use tonic::Status;

use super::{invalid, read_point, timeline_id};
use crate::node::{Node, NodeError, provisional};
use crate::read::hot::PageName;
use crate::read::page_cache::PageCache;
use crate::read::readers::PAGES_A_TURN;
use crate::storage::local_file::{scanning, without_waiting};
use crate::time_slices::TimeSlices;
use crate::timeline::read::Cost;
use crate::timeline::{Timeline, TimelineError};

/// A request for so many pages belongs to a scan. The compute keeps those, so caching them here would only cost copies.
const SCAN_PAGES: usize = 32;

/// Answers one request.
pub(super) async fn get(
    node: &Arc<Node>,
    slices: &TimeSlices,
    request: v1::GetPagesRequest,
) -> Result<v1::GetPagesResponse, Status> {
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
        v1::GetPagesResponse {
            request_id,
            served_lsn: 0,
            pages: vec![page; count],
        }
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
    let keys = request.keys.iter().map(|key| convert::page_key(key));
    let keys: Vec<PageKey> = keys.collect::<Result<_, _>>().map_err(invalid)?;
    // Those that are to be had at once; what the others miss is then fetched side by side.
    let mut pages = Vec::with_capacity(count);
    let mut missing = Vec::new();
    let (owner, is_scan) = (timeline.identity.owner(), count >= SCAN_PAGES);
    for keys in keys.chunks(PAGES_A_TURN) {
        let build = || match is_scan {
            true => scanning(|| timeline.pages_with(&PageCache::new(0), keys, lsn)),
            false => without_waiting(|| timeline.pages_with(&node.pages, keys, lsn)),
        };
        let reads = slices.run(owner, keys.len(), build).await;
        if is_scan
            && reads
                .iter()
                .any(|read| matches!(read, Err(TimelineError::Missing(_))))
        {
            node.disk.note_scan(owner);
        }
        let costs = keys.iter().zip(&reads);
        let costs = costs.filter_map(|(key, read)| Some((*key, read.as_ref().ok()?.1)));
        served(node, &timeline, lsn, &costs.collect::<Vec<_>>());
        for (key, read) in keys.iter().zip(reads) {
            match read {
                Err(error @ (TimelineError::Missing(_) | TimelineError::Cold)) => {
                    missing.push((pages.len(), key, error));
                    pages.push(v1::PageResult::default());
                }
                read => pages.push(answer(node, &timeline, (key, lsn), read)),
            }
        }
    }
    let timeline = &timeline;
    let obtained = missing.into_iter().map(|(at, key, error)| async move {
        let begin = Instant::now();
        let mut read = later(node, slices, timeline, (*key, lsn), is_scan, error).await;
        if let Ok((_, cost)) = &mut read {
            cost.took = begin.elapsed();
            served(node, timeline, lsn, &[(*key, *cost)]);
        }
        (at, answer(node, timeline, (key, lsn), read))
    });
    for (at, page) in futures::future::join_all(obtained).await {
        if let Some(place) = pages.get_mut(at) {
            *place = page;
        }
    }
    Ok(v1::GetPagesResponse {
        request_id,
        served_lsn: lsn.0,
        pages,
    })
}

/// Makes a read again that could not be made at once.
async fn later(
    node: &Arc<Node>,
    slices: &TimeSlices,
    timeline: &Arc<Timeline>,
    (key, lsn): (PageKey, Lsn),
    is_scan: bool,
    error: TimelineError,
) -> Result<(Bytes, Cost), TimelineError> {
    let error = match error {
        TimelineError::Cold => match from_disk(node, timeline, (key, lsn), is_scan).await {
            Err(error @ TimelineError::Missing(_)) => error,
            done => return done,
        },
        missing => missing,
    };
    let read = || page(node, timeline, (key, lsn), is_scan);
    timeline.obtaining_in_turns(error, slices, read).await
}

fn page(
    node: &Node,
    timeline: &Timeline,
    (key, lsn): (PageKey, Lsn),
    is_scan: bool,
) -> Result<(Bytes, Cost), TimelineError> {
    let cache = if is_scan { &PageCache::new(0) } else { &node.pages };
    timeline.page_with(cache, &key, lsn)
}

/// A read that waits for the disk, on a thread of its own.
async fn from_disk(
    node: &Arc<Node>,
    timeline: &Arc<Timeline>,
    (key, lsn): (PageKey, Lsn),
    is_scan: bool,
) -> Result<(Bytes, Cost), TimelineError> {
    let internal =
        |error: &dyn std::fmt::Display| TimelineError::Internal(format!("a read from disk: {error}"));
    let owner = timeline.identity.owner();
    let _share = node.disk_queue.acquire(Request::new(owner)).await;
    let _turn = node
        .disk_reads
        .acquire()
        .await
        .map_err(|error| internal(&error))?;
    node.metrics.pages_from_disk.inc();
    let (node, timeline) = (node.clone(), timeline.clone());
    let read = tokio::task::spawn_blocking(move || owner.run(|| page(&node, &timeline, (key, lsn), is_scan)));
    read.await.map_err(|error| internal(&error))?
}

/// Counts pages that were built, and has images made of those with long chains.
fn served(node: &Node, timeline: &Timeline, lsn: Lsn, pages: &[(PageKey, Cost)]) {
    let identity = &timeline.identity;
    let name = |key| PageName {
        tenant: identity.tenant,
        timeline: identity.timeline,
        shard: identity.shard,
        key,
    };
    timeline.pages_served.fetch_add(pages.len() as u64, Relaxed);
    node.metrics.served(pages.iter().map(|(_, cost)| cost));
    node.hot
        .read(lsn, pages.iter().map(|(key, cost)| (name(*key), cost)));
    for (key, cost) in pages {
        if timeline.wants_image(cost) && !node.images.offer(name(*key)) {
            node.metrics.read_images_refused.inc();
        }
    }
}

/// What a read came to, as it is answered.
fn answer(
    node: &Node,
    timeline: &Timeline,
    (key, lsn): (&PageKey, Lsn),
    read: Result<(Bytes, Cost), TimelineError>,
) -> v1::PageResult {
    match read {
        Ok((page, _)) => v1::PageResult {
            status: PageStatus::Ok.into(),
            page,
            message: String::new(),
        },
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
            v1::PageResult {
                status: status.into(),
                page: Bytes::new(),
                message: format!("page {key} of timeline {id} at {lsn}: {error}"),
            }
        }
    }
}
