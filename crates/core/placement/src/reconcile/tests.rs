use super::*;
use crate::fixture::{active, tenant_id, timeline_id};
use crate::{Call, plan};

const NOW: Duration = Duration::from_secs(1);

fn call(tenant: u8, timeline: u8, deletes: bool) -> Intent {
    let Intent::Call(attach) = plan(&active(), &Observed::default()).remove(0) else {
        panic!("a plan begins with a call");
    };
    let Action::AttachShard { shard, timelines } = attach.action.clone() else {
        panic!("a plan begins with the shards");
    };
    let (mut spec, timeline) = (timelines[0].clone(), timeline_id(timeline));
    spec.timeline = timeline;
    let action = match deletes {
        true => Action::DeleteOnShard { shard, timeline },
        false => Action::CreateOnShard {
            shard,
            timeline: spec,
        },
    };
    Intent::Call(Call {
        tenant: tenant_id(tenant),
        action,
        ..attach
    })
}

fn create(timeline: u8) -> Intent {
    call(1, timeline, false)
}

/// The steps that follow the first one without a further plan.
fn continuation(plans: &[Vec<Intent>], completion: fn() -> Completion<()>) -> Vec<Intent> {
    let mut scheduler = Scheduler::default();
    let mut step = scheduler.start(plans[0].clone(), Duration::ZERO).remove(0);
    for later in &plans[1..] {
        assert!(scheduler.start(later.clone(), NOW).is_empty());
    }
    let mut all = Vec::new();
    while let Some(next) = scheduler.finish_and_continue(step, completion(), NOW) {
        assert!(!scheduler.lanes.is_free(&next.intent));
        all.push(next.intent.clone());
        step = next;
    }
    all
}

#[test]
fn one_plan_tells_a_shard_of_all_new_timelines() {
    let all: Vec<_> = (0..200).map(create).collect();
    assert_eq!(
        continuation(&[all.clone(), all.clone()], || Completion::Done),
        all[1..]
    );
}

#[test]
fn only_the_last_plan_continues() {
    let plans = [vec![create(1), create(2)], vec![create(3)]];
    assert_eq!(continuation(&plans, || Completion::Done), [create(3)]);
}

#[test]
fn a_failure_or_a_deletion_needs_a_new_plan() {
    assert_eq!(
        continuation(&[vec![create(1), create(2)]], || Completion::Unanswered(())),
        []
    );
    for planned in [
        vec![create(1), call(1, 2, true)],
        vec![call(1, 2, true), create(1)],
    ] {
        assert_eq!(continuation(&[planned], || Completion::Done), []);
    }
}

#[test]
fn a_busy_shard_does_not_starve_others_on_a_full_node() {
    let first: Vec<_> = (1..=40).map(|tenant| call(tenant, 1, false)).collect();
    let second = [first.clone(), vec![create(2)]].concat();
    assert_eq!(continuation(&[first, second], || Completion::Done), []);
}
