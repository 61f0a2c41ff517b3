//! What keeps a tenant's data in the store, and about how much removing each of them alone would free.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use lakebed_proto::v1;
use lakebed_types::TimelineId;

use super::layout::Kind;
use super::readers::{Readers, Share, written_by};
use super::tally::{Stored, Tally};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Holder<'a> {
    Timeline(TimelineId),
    Slot(TimelineId, &'a str),
    /// Of this kind, on a timeline.
    Reader(&'static str, TimelineId),
    /// Of this kind, for the whole tenant.
    Tenant(&'static str),
}

const RETENTION: Holder<'static> = Holder::Tenant("retention");

struct Estimate<'a> {
    tally: &'a Tally,
    /// By branch point, ascending.
    children: BTreeMap<TimelineId, Vec<(u64, TimelineId)>>,
    shares: BTreeMap<Holder<'a>, Share>,
}

/// Those that free the most come first.
pub(crate) fn estimate(tally: &Tally) -> Vec<v1::Retainer> {
    let branches = &tally.layout.branches;
    let mut estimate = Estimate {
        tally,
        children: BTreeMap::new(),
        shares: BTreeMap::new(),
    };
    for (id, branch) in branches {
        if let Some((parent, lsn)) = branch.parent {
            estimate.children.entry(parent).or_default().push((lsn.0, *id));
        }
    }
    estimate
        .children
        .values_mut()
        .for_each(|children| children.sort_unstable());
    for (id, stored) in &tally.timelines {
        if !tally.layout.awaits_deletion(&branches[id]) {
            estimate.divide_history(*id, stored);
            estimate.divide_wal(*id, stored);
        }
    }
    // So far, a timeline's share is only that of its parent's history.
    let purges: Vec<_> = branches
        .iter()
        // A live root has the tenant's data, not old data.
        .filter(|(_, branch)| branch.kind != Kind::Branch || branch.parent.is_some())
        .map(|(id, _)| (Holder::Timeline(*id), estimate.purge(*id)))
        .collect();
    estimate.shares.extend(purges);
    // Never suggest purging a root that has been restored.
    for id in &tally.layout.root_successors {
        if branches.get(id).is_some_and(|branch| branch.kind == Kind::Branch) {
            estimate.shares.remove(&Holder::Timeline(*id));
        }
    }
    for (kind, bytes) in [
        ("rewind", tally.replaced),
        ("recovery", tally.other_epochs),
        ("leftovers", tally.leftovers),
    ] {
        estimate.add(Holder::Tenant(kind), Share::sole(bytes));
    }
    let mut all: Vec<_> = estimate
        .shares
        .iter()
        .map(|(holder, share)| estimate.describe(*holder, *share))
        .collect();
    all.retain(|retainer| retainer.retained_bytes > 0);
    all.sort_by_key(|retainer| Reverse((retainer.freed_bytes, retainer.retained_bytes)));
    all
}

impl<'a> Estimate<'a> {
    fn add(&mut self, holder: Holder<'a>, share: Share) {
        self.shares.entry(holder).or_default().add(share);
    }

    fn children(&self, id: TimelineId) -> &[(u64, TimelineId)] {
        self.children.get(&id).map_or(&[], Vec::as_slice)
    }

    fn divide_history(&mut self, id: TimelineId, stored: &Stored) {
        for part in stored.parts.values() {
            let inventory = &part.inventory;
            let children = self
                .children(id)
                .iter()
                .filter(|(_, child)| self.tally.layout.branches[child].reads_parent);
            let points = children
                .map(|(lsn, child)| (*lsn, Holder::Timeline(*child)))
                .chain(
                    inventory
                        .leases
                        .iter()
                        .map(|lsn| (*lsn, Holder::Reader("compute", id))),
                )
                .chain(
                    inventory
                        .templates
                        .iter()
                        .map(|lsn| (*lsn, Holder::Reader("template", id))),
                );
            let mut readers = Readers::new(inventory.horizon, points);
            for (layer, bytes) in part.layers.values().filter(|(layer, _)| layer.history) {
                readers.add(layer, *bytes);
            }
            self.add(RETENTION, readers.period);
            self.add(Holder::Tenant("compaction"), Share::sole(readers.unread as u64));
            // The points of one holder overlap.
            let mut holders = BTreeMap::<Holder<'a>, Share>::new();
            for (_, holder, share) in readers.points {
                let sum = holders.entry(holder).or_default();
                sum.exclusive += share.exclusive;
                sum.retained = sum.retained.max(share.retained).max(sum.exclusive);
            }
            holders
                .into_iter()
                .for_each(|(holder, share)| self.add(holder, share));
        }
    }

    /// Each holder needs all WAL after its LSN, so only the oldest frees any.
    fn divide_wal(&mut self, id: TimelineId, stored: &'a Stored) {
        let Some(part) = stored.parts.get(&0) else { return };
        let slots = part
            .inventory
            .slots
            .iter()
            .map(|(name, lsn)| (*lsn, Holder::Slot(id, name)));
        let mut holders: Vec<_> = slots.chain([(part.inventory.horizon, RETENTION)]).collect();
        holders.sort_unstable();
        let second = holders.get(1).map_or(u64::MAX, |(lsn, _)| *lsn);
        let after = |lsn: u64| {
            stored
                .wal
                .range(lsn..)
                .map(|(_, bytes)| *bytes as f64)
                .sum::<f64>()
        };
        let freed = |bytes: f64, lsn| (bytes - after(lsn).max(stored.last_wal as f64)).max(0.0);
        for (lsn, holder) in holders {
            let (retained, exclusive) = (after(lsn), freed(after(lsn), second));
            self.add(holder, Share { retained, exclusive });
        }
        let (retained, exclusive) = (stored.expired_wal as f64, freed(stored.bytes.wal as f64, 0));
        self.add(Holder::Tenant("wal_archive"), Share { retained, exclusive });
    }

    /// The page versions of a timeline that a trim at `lsn` removes.
    fn written_after(&self, id: TimelineId, lsn: u64) -> f64 {
        let layers = self.tally.timelines[&id]
            .parts
            .values()
            .flat_map(|part| part.layers.values());
        layers
            .filter(|(layer, _)| layer.pages > 0)
            .map(|(layer, bytes)| *bytes as f64 * (1.0 - written_by(lsn, layer.first_lsn, layer.last_lsn)))
            .sum()
    }

    fn purge(&self, id: TimelineId) -> Share {
        let (branches, timelines) = (&self.tally.layout.branches, &self.tally.timelines);
        let own = |id| Share::sole(timelines[&id].bytes.total());
        let of_parent = |id| {
            self.shares
                .get(&Holder::Timeline(id))
                .copied()
                .unwrap_or_default()
        };
        if let Some((last_point, _)) = self.children(id).last().filter(|_| branches[&id].is_needed) {
            return Share {
                retained: own(id).retained + of_parent(id).retained,
                exclusive: match branches[&id].kind {
                    Kind::Ancestor => 0.0,
                    _ => self.written_after(id, *last_point),
                },
            };
        }
        // Its descendants are all deleted, and are purged with it.
        let (mut share, mut pending) = (Share::default(), vec![id]);
        while let Some(next) = pending.pop() {
            share.add(own(next));
            pending.extend(self.children(next).iter().map(|(_, child)| child));
        }
        // So is each purged ancestor that has no other child. One that has is trimmed to the others' last branch point.
        let (mut top, mut trimmed) = (id, 0.0);
        while let Some((parent, _)) = branches[&top].parent
            && branches.get(&parent).is_some_and(|it| it.kind == Kind::Ancestor)
        {
            if let [.., (previous, _), (point, last)] = self.children(parent) {
                if *last == top {
                    trimmed = self.written_after(parent, *previous) - self.written_after(parent, *point);
                }
                break;
            }
            share.add(own(parent));
            top = parent;
        }
        let Share { retained, exclusive } = of_parent(top);
        share.add(Share {
            retained: retained.max(trimmed),
            exclusive: exclusive.max(trimmed),
        });
        share
    }

    fn describe(&self, holder: Holder<'_>, share: Share) -> v1::Retainer {
        let branches = &self.tally.layout.branches;
        let (kind, name, on) = match holder {
            Holder::Timeline(id) => {
                let branch = &branches[&id];
                (
                    branch.kind.as_str(),
                    branch.name.as_str(),
                    branch.parent.map(|(parent, _)| parent),
                )
            }
            Holder::Slot(id, name) => ("slot", name, Some(id)),
            Holder::Reader(kind, id) => (kind, "", Some(id)),
            Holder::Tenant(kind) => (kind, "", None),
        };
        let mut retainer = v1::Retainer::default();
        (retainer.kind, retainer.name) = (kind.to_owned(), name.to_owned());
        retainer.branch = on
            .and_then(|id| branches.get(&id))
            .map(|it| it.name.clone())
            .unwrap_or_default();
        retainer.retained_bytes = share.retained.round() as u64;
        retainer.freed_bytes = share.exclusive.round() as u64;
        retainer
    }
}
