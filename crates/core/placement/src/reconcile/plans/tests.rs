use lakebed_types::Lsn;

use super::*;
use crate::endpoint::EndpointChange;
use crate::entry::LogEntry;
use crate::fixture::*;
use crate::plan::Action;
use crate::reconcile::{Completion, due};
use crate::records::BranchRef;
use crate::records::succession::NewBranch;
use crate::replicated::{TableChange, Tables};
use crate::retention::Horizon;
use crate::{Call, Change, Command, RequestTag, Stamped};

/// A leader whose nodes do all that they are asked. Every plan is compared with the full one.
#[derive(Default)]
struct Leader {
    state: State,
    tables: Tables,
    index: Index,
    observed: Observed,
    scheduler: Scheduler<()>,
    plans: Plans,
    calls: Vec<Call>,
    /// The most timelines that one plan has visited.
    visited: usize,
}

impl Leader {
    /// Timelines 2 to `last` branch from `main`.
    fn with_branches(last: u8) -> Leader {
        let state = initialized(active());
        let mut leader = Leader {
            index: Index::of(&state),
            state,
            ..Leader::default()
        };
        leader.change(TableChange::TrackExposure);
        (2..=last).for_each(|id| leader.apply(branch(&format!("b{id}"), id, 1, 1500)));
        leader.settle();
        leader
    }

    fn enter(&mut self, entry: &LogEntry) {
        let outcome = self.tables.apply_indexed(&mut self.state, &mut self.index, entry);
        assert!(
            outcome.is_ok() && self.index.agrees_with(&Index::of(&self.state)),
            "{outcome:?}"
        );
    }

    fn apply(&mut self, command: Command) {
        let at_unix_micros = 0;
        self.enter(&LogEntry::Command(Box::new(Stamped {
            at_unix_micros,
            command,
        })));
    }

    fn change(&mut self, change: TableChange) {
        let at_unix_micros = 0;
        self.enter(&LogEntry::Tables {
            at_unix_micros,
            change,
        });
    }

    fn update(&mut self) -> Vec<Step> {
        let (replica, conditions) = ((&self.state, &self.index), Conditions::default());
        self.plans.catch_up(replica, (&mut self.observed, &conditions));
        for (id, part) in &self.plans.parts {
            self.visited = self.visited.max(part.of(&self.state.tenants[id]).len());
        }
        let known = (&mut self.observed, &conditions);
        let (started, _) = self
            .plans
            .update(&mut self.scheduler, replica, known, (0, Duration::ZERO));
        let full = due(&self.state, &self.observed, &conditions, 0).0;
        assert_eq!(Vec::from_iter(self.scheduler.planned().cloned()), full);
        started
    }

    /// Returns the calls.
    fn settle(&mut self) -> Vec<Call> {
        while let steps = self.update()
            && !steps.is_empty()
        {
            for step in steps {
                let command = match &step.intent {
                    Intent::Call(call) => {
                        self.calls.push(call.clone());
                        self.observed.done(call)
                    }
                    Intent::Propose(command) => Some(command.clone()),
                };
                command.into_iter().for_each(|command| self.apply(command));
                self.scheduler.finish(step, Completion::Done, Duration::ZERO);
            }
        }
        std::mem::take(&mut self.calls)
    }

    fn raise_horizon(&mut self) {
        self.apply(Command::RaiseHorizon {
            tenant: tenant_id(1),
            timeline: timeline_id(1),
            horizon: Horizon {
                lsn: Lsn(2000),
                ..Horizon::default()
            },
        });
    }
}

/// For each call about `main`, how many branch points the shard is to keep.
fn kept_by_main(calls: &[Call]) -> Vec<usize> {
    let kept = calls.iter().filter_map(|call| match &call.action {
        Action::CreateOnShard { timeline, .. } if timeline.timeline == timeline_id(1) => Some(&timeline.kept),
        _ => None,
    });
    kept.map(|kept| kept.branches.len()).collect()
}

#[test]
fn a_new_branch_its_wake_and_a_horizon_are_planned_without_the_other_branches() {
    let mut leader = Leader::with_branches(20);
    leader.visited = 0;
    let create = Change::Tagged {
        tag: RequestTag {
            id: "request".to_owned(),
            arguments: 0,
            replaced: None,
        },
        command: branch("new", 21, 1, 1500).into(),
    };
    let source = BranchRef {
        tenant: tenant_id(1),
        name: "main".parse().unwrap(),
        timeline: timeline_id(1),
    };
    leader.change(TableChange::Branch(NewBranch::new(create.into(), source).into()));
    assert_eq!(leader.settle().len(), 3 + 2);

    let endpoint = leader
        .state
        .timeline_endpoints(tenant_id(1), timeline_id(21))
        .next();
    let wake = EndpointChange::Assign {
        name: endpoint.unwrap().name.clone(),
        generation: 0,
        agent: "agent".parse().unwrap(),
        take_over: false,
    };
    leader.apply(Change::Endpoint(wake).into());
    leader.raise_horizon();
    assert_eq!(kept_by_main(&leader.settle()), [20, 20]);
    assert_eq!((leader.visited, leader.plans.parts.len()), (2, 0));
}

#[test]
fn a_parent_gives_up_the_branch_point_of_a_detached_child() {
    let mut leader = Leader::with_branches(4);
    leader.raise_horizon();
    leader.apply(detach("b3"));
    assert_eq!(kept_by_main(&leader.settle()), [3, 3, 2, 2]);
}

#[test]
fn a_call_that_ends_late_is_corrected() {
    let mut leader = Leader::with_branches(2);
    leader.raise_horizon();
    let outdated = leader.settle().remove(0);
    leader.apply(detach("b2"));
    leader.settle();
    leader.observed.failed(&outdated);
    assert_eq!(kept_by_main(&leader.settle()), [0]);
    leader.observed.done(&outdated);
    assert_eq!(kept_by_main(&leader.settle()), [0]);
}

#[test]
fn a_change_is_planned_although_the_index_has_forgotten_it() {
    let mut leader = Leader::with_branches(2);
    leader.apply(branch("new", 3, 2, 1500));
    (0..300).for_each(|_| leader.raise_horizon());
    assert_eq!(leader.settle().len(), 3 + 2 + 2);
}
