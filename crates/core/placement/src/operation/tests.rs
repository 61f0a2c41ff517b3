use super::table::MAX_RECENT;
use super::*;
use crate::Outcome;
use crate::fixture::{active, branch, initialized, tenant_id, timeline_id};

fn rename(id: u64, tenant: u8) -> Operation {
    let branch = BranchRef {
        tenant: tenant_id(tenant),
        name: "main".parse().unwrap(),
        timeline: timeline_id(tenant),
    };
    Operation::new(OperationId(id), branch, Kind::Rename(Default::default()), 1)
}

#[test]
fn a_record_and_its_effect_are_stored_together_and_once() {
    let (mut state, mut table) = (initialized(active()), Operations::default());
    let lsn = state.tenants[&tenant_id(1)].timelines[&timeline_id(1)]
        .start_lsn
        .0
        + 4096;
    let mut store = |id, revision, name, timeline| {
        let operation = Operation {
            revision,
            ..rename(id, 1)
        };
        table.apply(
            &mut crate::index::Draft::new(&mut state, None),
            OperationChange::new(operation, Some(Effect::of(branch(name, timeline, 1, lsn)))),
        )
    };
    assert_eq!(store(1, 0, "first", 2), Ok(Outcome::Applied));
    assert_eq!(store(1, 0, "repeated", 3), Ok(Outcome::Unchanged));
    assert_eq!(store(2, 0, "concurrent", 3), Ok(Outcome::Unchanged));
    assert!(store(1, 1, "first", 3).is_err());
    assert_eq!(store(1, 1, "second", 3), Ok(Outcome::Applied));
    assert_eq!(state.tenants[&tenant_id(1)].branches.len(), 3);
}

#[test]
fn a_busy_tenant_displaces_only_its_own_records() {
    let mut table = Operations::default();
    for id in 0..3 * MAX_RECENT as u64 {
        table.put(
            Operation {
                phase: Phase::Ended,
                ..rename(id, if id < 2 { 2 } else { 1 })
            },
            0,
        );
    }
    assert_eq!(table.all().count(), MAX_RECENT);
    assert_eq!(
        [0, 1, 2].map(|id| table.get(OperationId(id)).is_some()),
        [true, true, false]
    );
}

#[test]
fn a_record_with_the_most_text_fits_a_log_entry() {
    let (mut operation, mut upgrade) = (rename(1, 1), Upgrade::default());
    for number in 0..100 {
        let text = format!("{number}{}", "\"".repeat(5000));
        operation.notice(&text);
        upgrade.step(&text);
    }
    operation.kind = Kind::Upgrade(upgrade);
    operation.failure = Some(Failure::new(2, &"\u{1}".repeat(99_999)));
    operation.obstacle = operation.failure.clone();
    assert_eq!(operation.notices.last().unwrap(), OMITTED);
    assert!(serde_json::to_vec(&operation).unwrap().len() < 250 << 10);
}

#[test]
fn a_stuck_operation_releases_the_previous_state() {
    let mut stuck = Operation {
        target: Some(timeline_id(2)),
        is_changed: true,
        phase: Phase::Inheriting,
        ..rename(1, 1)
    };
    assert!(stuck.excludes(&rename(2, 1)) && stuck.holds(timeline_id(1), true));
    stuck.obstacle = Some(Failure::new(5, "deleted"));
    assert!(!stuck.excludes(&rename(2, 1)) && !stuck.holds(timeline_id(1), true));
    assert!(stuck.excludes(&rename(2, 2)) && stuck.holds(timeline_id(2), true));
}

#[test]
fn a_recovery_leaves_nothing_to_undo() {
    let mut table = Operations::default();
    table.put(
        Operation {
            phase: Phase::Changing,
            ..rename(1, 1)
        },
        0,
    );
    table.put(
        Operation {
            phase: Phase::Activating,
            ..rename(2, 2)
        },
        0,
    );
    table.recovered();
    assert!(table.running().map(|operation| operation.id.0).eq([2]));
    assert!(table.get(OperationId(1)).unwrap().failure.is_some());
}
