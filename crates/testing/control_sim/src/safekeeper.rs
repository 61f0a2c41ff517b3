//! A safekeeper's timelines, each reduced to its membership generation and its number of commits.

use std::collections::BTreeMap;

use lakebed_placement::plan::Action;
use lakebed_types::{Generation, TimelineId};

use crate::nodes::Answer;

#[derive(Debug)]
pub struct Replica {
    pub generation: Generation,
    pub commits: u64,
}

#[derive(Debug, Default)]
pub struct Safekeeper(pub BTreeMap<TimelineId, Replica>);

impl Safekeeper {
    /// `None` if the call fails.
    pub fn execute(&mut self, action: &Action) -> Option<Answer> {
        match action {
            Action::CreateOnSafekeeper {
                timeline,
                safekeepers,
                learner,
                ..
            } => {
                let generation = safekeepers.generation;
                let replica = self.0.entry(*timeline).or_insert(Replica {
                    generation,
                    commits: 0,
                });
                if !learner {
                    replica.generation = replica.generation.max(generation);
                }
            }
            Action::TellSafekeeper {
                timeline,
                safekeepers,
            } => {
                let replica = self.0.get_mut(timeline);
                replica
                    .filter(|replica| replica.generation <= safekeepers.generation)?
                    .generation = safekeepers.generation;
            }
            Action::LeaveSafekeeper { timeline } | Action::DeleteOnSafekeeper { timeline } => {
                self.0.remove(timeline);
            }
            _ => panic!("{action:?} was sent to a safekeeper"),
        }
        Some(Answer::Done(Vec::new()))
    }
}
