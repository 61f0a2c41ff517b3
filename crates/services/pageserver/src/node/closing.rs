//! Closes the idle timelines that a node has too many of. [`super::closed`] opens them again.
//!
//! A timeline is closed only while the shard table has its sole reference, so no request or branch ever holds a closed one.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::running::Running;
use super::table::ShardTable;
use super::{Closed, Node, blocking};
use crate::clock::sleep_until;

/// The least time between two passes over the open timelines, unless a shard is being attached.
const PASS: Duration = Duration::from_secs(1);
/// So many timelines of attached shards open between two passes.
const BATCH: u64 = 256;

/// Keeps a node that starts from opening timelines faster than it closes them.
pub(super) struct Pace {
    /// The value of [`ShardTable::opened_total`] at which attaches wait for a pass.
    allowed: watch::Sender<u64>,
    awaited: Notify,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace {
            allowed: watch::Sender::new(u64::MAX),
            awaited: Notify::new(),
        }
    }
}

impl Pace {
    /// So that a long pass does not delay a failover.
    fn allow_one(&self) {
        self.allowed
            .send_modify(|allowed| *allowed = allowed.saturating_add(1));
    }

    pub async fn wait(&self, table: &ShardTable) {
        let has_room = |allowed: &u64| table.opened_total() < *allowed;
        if !has_room(&self.allowed.borrow()) {
            self.awaited.notify_one();
            // A pass can wait for object storage.
            let _ = tokio::time::timeout(PASS, self.allowed.subscribe().wait_for(has_room)).await;
        }
    }
}

/// Keeps at most `limit` idle timelines open, besides the ancestors of open ones. Below that, it has no timer.
pub(super) async fn run(node: Arc<Node>, limit: usize) {
    loop {
        let mut due = None;
        if node.table.open_count() > limit {
            due = Some(Instant::now() + node.config.idle());
            for running in least_recently_used(&node, limit) {
                // It may have come into use while others were closed.
                if is_idle(&node, &running, Instant::now()) && close(&node, running).await {
                    // Its parent may be next.
                    due = Some(Instant::now());
                    node.pace.allow_one();
                }
            }
        }
        node.pace.allowed.send_replace(node.table.opened_total() + BATCH);
        let next_pass = async {
            tokio::time::sleep(PASS).await;
            tokio::select! {
                () = node.table.has_opened() => {}
                () = sleep_until(due) => {}
            }
        };
        tokio::select! {
            () = next_pass => {}
            () = node.pace.awaited.notified() => {}
        }
    }
}

/// The idle timelines, but for the `limit` that were used last.
fn least_recently_used(node: &Node, limit: usize) -> Vec<Running> {
    let open = node.table.running();
    let parent = |running: &Running| Some(Arc::as_ptr(&running.timeline.parent()?.timeline));
    let parents: HashSet<_> = open.iter().filter_map(parent).collect();
    let now = Instant::now();
    let mut idle = Vec::new();
    for running in open {
        if is_idle(node, &running, now) && !parents.contains(&Arc::as_ptr(&running.timeline)) {
            idle.push((running.usage.last(now), running));
        }
    }
    idle.sort_by_key(|(last_use, _)| *last_use);
    idle.truncate(idle.len().saturating_sub(limit));
    idle.into_iter().map(|(_, running)| running).collect()
}

fn is_idle(node: &Node, running: &Running, now: Instant) -> bool {
    let last_use = running.usage.last(now);
    last_use.is_none_or(|last| now - last >= node.config.idle())
        && running.is_dormant()
        && running.timeline.is_at_rest()
}

/// Returns whether the timeline is closed. If it has come into use meanwhile, its tasks start again.
async fn close(node: &Arc<Node>, running: Running) -> bool {
    running.pause().await;
    let node = node.clone();
    // Summing up and freeing a large catalogue takes a while.
    let closed = blocking(move || {
        let safekeepers = node.table.begin_closing(&running.timeline);
        let is_closed = safekeepers.is_some_and(|safekeepers| finish(&node, &running, &safekeepers));
        if !is_closed {
            running.start(&node, Duration::ZERO);
        }
        is_closed
    });
    closed.await.unwrap_or(false)
}

fn finish(node: &Arc<Node>, running: &Running, safekeepers: &[String]) -> bool {
    let timeline = &running.timeline;
    timeline.close(|remains| {
        // The reloaded catalogue does not know which drops were forgotten. This visits the whole cache.
        if running.usage.last(Instant::now()).is_some() {
            node.pages.forget(timeline.identity.timeline);
        }
        if let Some(tally) = timeline.tally.get() {
            tally.forget_catalogue();
        }
        let closed = Closed::new(node, timeline, remains);
        let is_replaced = node.table.finish_closing(timeline, &closed);
        if is_replaced {
            closed.start(node, timeline, safekeepers);
        }
        is_replaced
    })
}

#[cfg(test)]
mod tests {
    use lakebed_blobstore::BlobStore;
    use lakebed_types::{Generation, Lsn, PgVersion, ShardCount, ShardIdentity, TenantId, TimelineId};

    use super::*;
    use crate::metrics::Metrics;
    use crate::node::TimelineSpec;
    use crate::storage::manifest::Cluster;
    use crate::timeline::history::Kept;
    use crate::timeline::{Identity, Timeline};

    /// A node with one stored timeline, whose tasks have ended.
    async fn paused(home: &std::path::Path) -> (Arc<Node>, Running) {
        let config = serde_json::json!({
            "node_id": 1, "data_dir": home, "listen": "127.0.0.1:0", "admin_listen": "127.0.0.1:0", "store": "memory:",
        });
        let node = Node::new(
            serde_json::from_value(config).unwrap(),
            Default::default(),
            BlobStore::open("memory:").unwrap(),
            Metrics::register(&mut Default::default()),
            Default::default(),
        );
        let identity = Identity {
            tenant: TenantId([1; 16]),
            timeline: TimelineId([2; 16]),
            shard: ShardIdentity::new(0, ShardCount::new(1).unwrap()).unwrap(),
            generation: Generation(1),
            cluster: Cluster {
                system_identifier: 7,
                postgres_major: PgVersion::V15,
                wal_segment_bytes: 1 << 24,
                data_checksums: false,
            },
            start: Lsn(0x1000),
            consistent: Lsn(0x1000),
        };
        let spec = TimelineSpec {
            timeline: identity.timeline,
            parent: None,
            cluster: identity.cluster,
            safekeepers: Vec::new(),
            kept: Kept::default(),
            images: Default::default(),
        };
        let key = (identity.tenant, identity.shard);
        let storage = node
            .storage
            .of_timeline(key, identity.generation, identity.timeline);
        node.claim(key, identity.generation).unwrap();
        let running = Running::new(&node, Timeline::create(identity, None, storage), spec);
        running.timeline.flush().await.unwrap();
        running.timeline.chores().is_compacted = true;
        node.table.insert(key, running.clone());
        (node, running)
    }

    #[tokio::test]
    async fn whatever_happens_while_a_timeline_closes_keeps_it_open() {
        let home = tempfile::tempdir().unwrap();
        let (node, running) = paused(home.path()).await;
        let begin = || node.table.begin_closing(&running.timeline).is_some();

        let held = node.timelines();
        assert!(!begin());
        drop(held);

        assert!(begin());
        drop(node.timelines());
        assert!(!finish(&node, &running, &[]), "the borrower may have changed it");

        let key = (running.timeline.identity.tenant, running.timeline.identity.shard);
        let mut spec = running.spec.clone();
        spec.kept.horizon = Lsn(0x1000);
        node.table.update(key, &spec, Default::default());
        assert!(begin());
        assert!(
            !finish(&node, &running, &[]),
            "compaction has not seen the horizon"
        );

        assert!(begin() && finish(&node, &running, &[]));
        assert!(node.timelines().is_empty());
    }
}
