//! The safekeeper's timelines. Those that nobody holds are [parked](Timeline::park), and a lookup undoes that.
//!
//! Both steps need the only reference, so no other code sees a timeline change, or holds a parked one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lakebed_types::{TenantId, TimelineId};

use crate::metrics::Metrics;
use crate::storage::data_dir::Name;
use crate::timeline::Timeline;

/// So many unused timelines may wait for the periodic parking, or as many as are in use.
const MAX_UNUSED: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Table {
    pub all: BTreeMap<Name, Arc<Timeline>>,
    /// Has every timeline with a task or a fault.
    awake: BTreeSet<Name>,
    /// How many are not parked, and how many of those the last parking has left.
    unparked: usize,
    in_use: usize,
}

impl Table {
    pub fn insert(&mut self, timeline: Arc<Timeline>) {
        self.unparked += 1;
        self.awake.insert(timeline.name);
        self.all.insert(timeline.name, timeline);
    }

    pub fn get(&mut self, name: Name, metrics: &Arc<Metrics>) -> Option<Arc<Timeline>> {
        // After a start, background tasks visit thousands of timelines a second.
        if self.unparked > 2 * self.in_use + MAX_UNUSED {
            self.park_unused();
        }
        let timeline = self.all.get_mut(&name)?;
        if let Some(timeline) = Arc::get_mut(timeline).filter(|timeline| timeline.is_parked()) {
            timeline.unpark(metrics);
            self.unparked += 1;
            self.awake.insert(name);
        }
        Some(timeline.clone())
    }

    pub fn of_tenant(&self, tenant: TenantId) -> impl Iterator<Item = &Timeline> {
        let names = (tenant, TimelineId([0; 16]))..=(tenant, TimelineId([u8::MAX; 16]));
        self.all.range(names).map(|(_, timeline)| &**timeline)
    }

    pub fn awake(&self) -> impl Iterator<Item = &Timeline> {
        self.awake.iter().filter_map(|name| Some(&**self.all.get(name)?))
    }

    pub fn park_unused(&mut self) {
        self.awake.retain(|name| {
            let Some(timeline) = self.all.get_mut(name) else {
                return false;
            };
            let Some(timeline) = Arc::get_mut(timeline) else {
                return true;
            };
            // First, because the task may yet fail.
            let has_task = timeline.has_task();
            let view = timeline.view().borrow().clone();
            if view.stopped.is_some() || view.full.is_some() {
                return true;
            }
            timeline.park();
            has_task
        });
        self.in_use = self.awake().filter(|timeline| !timeline.is_parked()).count();
        self.unparked = self.in_use;
    }
}

#[cfg(test)]
mod tests {
    use lakebed_proto::fence::Admission;
    use lakebed_quorum::membership::Membership;
    use lakebed_types::{Generation, NodeId};

    use super::super::Safekeeper;
    use super::super::tests::{request, soon};
    use super::*;
    use crate::owner::Maintenance;

    async fn open(home: &tempfile::TempDir) -> Arc<Safekeeper> {
        let config = serde_json::json!({"data_dir": home.path(), "listen": "127.0.0.1:0", "node_id": 1});
        let opened = Safekeeper::open(serde_json::from_value(config).unwrap());
        opened.await.unwrap()
    }

    #[tokio::test]
    async fn a_visit_to_all_timelines_leaves_few_awake() {
        let home = tempfile::tempdir().unwrap();
        let safekeeper = open(&home).await;
        for number in 0..150 {
            let name = (TenantId([7; 16]), TimelineId([number; 16]));
            safekeeper
                .create(name, request(), Admission::default())
                .await
                .unwrap();
            safekeeper.timeline(name).unwrap();
        }
        let is_unparked = |timeline: &&Timeline| !timeline.is_parked();
        assert!(safekeeper.write().awake().filter(is_unparked).count() < 2 * MAX_UNUSED);
    }

    #[tokio::test]
    async fn an_unused_timeline_has_no_task_and_loses_no_message() {
        let home = tempfile::tempdir().unwrap();
        let safekeeper = open(&home).await;
        let name = (TenantId([7; 16]), TimelineId([8; 16]));
        let awake = || {
            let mut table = safekeeper.write();
            table.park_unused();
            table.awake().count()
        };
        let held = safekeeper
            .create(name, request(), Admission::default())
            .await
            .unwrap();
        assert!(awake() == 1 && held.working.is_some());
        drop(held);
        for generation in 2..6 {
            let timeline = safekeeper.timeline(name).unwrap();
            let membership = Membership {
                generation: Generation(generation),
                old: [NodeId(1)].into(),
                new: None,
            };
            safekeeper.change_membership(&timeline, membership).await.unwrap();
            let (answer, rewritten) = tokio::sync::oneshot::channel();
            let repairs = &timeline.working.as_ref().unwrap().repairs;
            repairs.send(Maintenance::Control(answer)).await.unwrap();
            drop(timeline);
            assert_eq!(awake(), 1, "its task has not ended");
            if generation % 2 == 0 {
                soon(|| awake() == 0).await;
            } else {
                safekeeper.timeline(name).unwrap();
            }
            assert_eq!(rewritten.await, Ok(Ok(())));
        }
        soon(|| awake() == 0).await;
        let status = safekeeper.status_json();
        assert_eq!(status["timelines"][0]["membership_generation"], 5);
        assert_eq!(safekeeper.stopped(), None);

        safekeeper.timeline(name).unwrap().end("a test").await;
        assert!(awake() == 1 && safekeeper.stopped().is_some());
    }
}
