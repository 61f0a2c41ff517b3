//! The order in which a shard's timelines are opened: parents before children, or on demand together with their ancestors.

use std::collections::{HashMap, HashSet, VecDeque};

use lakebed_types::TimelineId;

use super::TimelineSpec;

#[derive(Debug, Default)]
pub(super) struct OpenQueue {
    waiting: HashMap<TimelineId, TimelineSpec>,
    opening: HashSet<TimelineId>,
    /// Timelines whose parent is neither waiting nor opening. Some may have been taken on demand.
    ready: VecDeque<TimelineId>,
    /// The others, by parent.
    children: HashMap<TimelineId, Vec<TimelineId>>,
}

impl OpenQueue {
    pub(super) fn new(specs: impl IntoIterator<Item = TimelineSpec>) -> OpenQueue {
        let specs: Vec<_> = specs.into_iter().collect();
        let all: HashSet<_> = specs.iter().map(|spec| spec.timeline).collect();
        let mut queue = OpenQueue::default();
        for spec in specs {
            match spec.parent.filter(|parent| all.contains(&parent.timeline)) {
                Some(parent) => queue
                    .children
                    .entry(parent.timeline)
                    .or_default()
                    .push(spec.timeline),
                None => queue.ready.push_back(spec.timeline),
            }
            queue.waiting.insert(spec.timeline, spec);
        }
        queue
    }

    pub(super) fn is_finished(&self) -> bool {
        self.waiting.is_empty() && self.opening.is_empty()
    }

    /// False if [`OpenQueue::take`] has nothing before another timeline finishes.
    pub(super) fn may_take(&self) -> bool {
        !self.ready.is_empty() || self.opening.is_empty()
    }

    /// The next timeline that can be opened now.
    pub(super) fn take(&mut self) -> Option<TimelineSpec> {
        while let Some(timeline) = self.ready.pop_front() {
            if let Some(spec) = self.begin(timeline) {
                return Some(spec);
            }
        }
        // Only a cycle is left. Opening a member reports its missing parent.
        let member = self.opening.is_empty().then(|| self.waiting.keys().next());
        self.begin(*member??)
    }

    /// What has to be opened next for `timeline`: its oldest waiting ancestor, or else itself.
    pub(super) fn take_for(&mut self, mut timeline: TimelineId) -> Option<TimelineSpec> {
        // The limit ends a cycle.
        for _ in 0..self.waiting.len() {
            match self.waiting.get(&timeline)?.parent.map(|parent| parent.timeline) {
                Some(parent) if self.waiting.contains_key(&parent) => timeline = parent,
                _ => return self.begin(timeline),
            }
        }
        None
    }

    /// A timeline that was taken is open, or has failed.
    pub(super) fn finish(&mut self, timeline: TimelineId) {
        self.opening.remove(&timeline);
        self.ready
            .extend(self.children.remove(&timeline).into_iter().flatten());
    }

    fn begin(&mut self, timeline: TimelineId) -> Option<TimelineSpec> {
        let spec = self.waiting.remove(&timeline)?;
        self.opening.insert(timeline);
        Some(spec)
    }
}
