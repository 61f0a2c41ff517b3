//! A change that replaces partitions: expiry, a rewritten layer, a join, or a step past level 0.

use super::{LayerMap, MapError, Partition};
use crate::{Durable, LayerDesc, LayerId, Superseded};

/// See the module header. Only the planner makes one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revision {
    /// Neighbouring partitions as they were planned, and the one that replaces them.
    replaced: Vec<(Vec<Partition>, Partition)>,
    pub(crate) layer: Option<LayerDesc>,
    pub(crate) superseded: Option<Superseded>,
}

impl Revision {
    pub(crate) fn replace<'a>(&mut self, old: impl IntoIterator<Item = &'a Partition>, new: Partition) {
        let old: Vec<Partition> = old.into_iter().cloned().collect();
        assert_eq!(old.first().map(|first| first.from), Some(new.from));
        assert!(old.iter().all(|old| old.through <= new.through));
        self.replaced.push((old, new));
    }

    pub(crate) fn if_any(self) -> Option<Revision> {
        (!self.replaced.is_empty()).then_some(self)
    }

    /// The layers that it adds.
    pub fn new_layers(&self) -> &[LayerDesc] {
        self.layer.as_slice()
    }

    /// As [`LayerMap::apply`].
    ///
    /// # Errors
    /// See [`MapError`].
    pub fn apply(&self, map: &LayerMap) -> Result<(LayerMap, Vec<LayerId>), MapError> {
        let mut next = map.clone();
        if let Some(desc) = &self.layer {
            next.insert(desc, desc.kind)?;
            next.superseded
                .extend(self.superseded.clone().map(|superseded| (desc.id, superseded)));
        }
        for (old, new) in &self.replaced {
            let at = next
                .partitions
                .partition_point(|partition| partition.from < new.from);
            if !next.partitions[at..].starts_with(old) {
                return Err(MapError::Stale(new.from));
            }
            next.partitions.splice(at..at + old.len(), [new.clone()]);
        }
        next.check()?;
        let gone = next.drop_unused();
        Ok((next, gone))
    }

    /// As [`durable_steps`](crate::durable_steps).
    ///
    /// # Errors
    /// See [`MapError`].
    pub fn durable_steps(&self, map: &LayerMap) -> Result<Vec<Durable>, MapError> {
        crate::change::steps(self.apply(map)?, self.new_layers())
    }
}
