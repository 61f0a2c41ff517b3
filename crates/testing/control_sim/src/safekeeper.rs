//! A safekeeper's timelines, each reduced to its membership and its number of commits.

use std::collections::BTreeMap;

use lakebed_placement::SafekeeperSet;
use lakebed_placement::plan::Action;
use lakebed_types::TimelineId;

use crate::nodes::Answer;

#[derive(Debug)]
pub struct Replica {
    pub members: SafekeeperSet,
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
                let replica = self.0.entry(*timeline).or_insert(Replica {
                    members: safekeepers.clone(),
                    commits: 0,
                });
                if !learner && replica.members.generation < safekeepers.generation {
                    replica.members = safekeepers.clone();
                }
            }
            Action::TellSafekeeper {
                timeline,
                safekeepers,
            } => {
                let replica = self.0.get_mut(timeline);
                replica
                    .filter(|replica| replica.members.generation <= safekeepers.generation)?
                    .members = safekeepers.clone();
            }
            Action::LeaveSafekeeper { timeline } | Action::DeleteOnSafekeeper { timeline } => {
                self.0.remove(timeline);
            }
            _ => panic!("{action:?} was sent to a safekeeper"),
        }
        Some(Answer::Done(Vec::new()))
    }
}
