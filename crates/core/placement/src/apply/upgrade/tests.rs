use lakebed_types::PgVersion;

use super::*;
use crate::State;
use crate::entry::LogEntry;
use crate::fixture::*;
use crate::recovery::{aftermath, end_at};
use crate::{Change, Command, Stamped, invariants};

/// Timeline 2, `new`, branches from `main` at 2000 and starts at 5000.
const GOLDEN: &str = include_str!("../../../../../../tests/fixtures/controller-commands-7.jsonl");
const GOLDEN_STATE: &str = include_str!("../../../../../../tests/fixtures/controller-state-7.json");

fn line(step: &str) -> &'static str {
    GOLDEN.lines().find(|line| line.contains(step)).unwrap()
}

fn run(state: &mut State, line: &str) -> Applied {
    let (entry, before) = (LogEntry::decode(line.as_bytes()).unwrap(), state.clone());
    assert_eq!(String::from_utf8(entry.encode().unwrap()).unwrap(), line);
    let outcome = entry.apply(state);
    assert_eq!(invariants::check(state), Ok(()));
    assert_eq!(outcome == Ok(Outcome::Applied), *state != before);
    outcome
}

fn importing() -> State {
    let mut state = initialized(active());
    run(&mut state, line("begin")).unwrap();
    state
}

fn upgraded() -> State {
    let mut state = importing();
    run(&mut state, line("finish")).unwrap();
    make_ready(&mut state, 2);
    state
}

fn version(state: &State, timeline: u8) -> PgVersion {
    state
        .cluster_of(tenant_id(1), timeline_id(timeline))
        .unwrap()
        .postgres_major
}

#[test]
fn descendants_keep_the_version_without_their_parent() {
    let mut state = upgraded();
    assert_eq!(run(&mut state, line("finish")), Ok(Outcome::Unchanged));
    assert_eq!(run(&mut state, line("abort")), Ok(Outcome::Unchanged));
    apply(&mut state, branch("young", 3, 2, 6000)).unwrap();
    apply(&mut state, branch("old", 4, 1, 6000)).unwrap();
    let lineage = state.lineage(tenant_id(1), timeline_id(3));
    let in_gap = |lsn| {
        lineage
            .gap_around(&lineage.tenants[&tenant_id(1)], timeline_id(3), Lsn(lsn))
            .is_some()
    };
    assert_eq!([2000, 2001, 4999, 5000].map(in_gap), [false, true, true, false]);
    make_ready(&mut state, 3);
    apply(&mut state, detach("young")).unwrap();
    apply(&mut state, detached(3)).unwrap();
    assert_eq!(
        [1, 2, 3, 4].map(|id| version(&state, id).major()),
        [15, 18, 18, 15]
    );
}

#[test]
fn an_unfinished_import_is_unusable_and_leaves_nothing() {
    let mut state = importing();
    assert!(apply(&mut state, branch("child", 3, 2, 2000)).is_err());
    assert!(run(&mut state, line("switch")).is_err());
    assert_eq!(apply(&mut state, finish_import()), Ok(Outcome::Unchanged));
    for (right, wrong) in [
        (":18", ":15"),
        ("false", "true"),
        ("1324", "7D0"),
        ("shards\":2", "shards\":1"),
        ("generation\":1", "generation\":4294967297"),
    ] {
        assert!(
            run(&mut state, &line("finish").replace(right, wrong)).is_err(),
            "{wrong}"
        );
    }
    run(&mut state, &line("begin").replace("02", "03")).unwrap();
    assert!(run(&mut state, line("finish")).is_err(), "it was replaced");
    run(&mut state, &line("abort").replace("02", "03")).unwrap();
    for timeline in [2, 3].map(timeline_id) {
        assert_eq!(state.format(), 7);
        let tenant = tenant_id(1);
        apply(&mut state, Command::TimelineDeleted { tenant, timeline }).unwrap();
    }
    assert_eq!(
        (state.format(), state.tenants),
        (4, initialized(active()).tenants)
    );
}

#[test]
fn a_switch_moves_name_and_endpoint_unless_it_would_lose_wal() {
    let mut state = upgraded();
    let primary = |state: &State, id| {
        state.tenants[&tenant_id(1)].timelines[&timeline_id(id)]
            .primary()
            .cloned()
    };
    let endpoint = primary(&state, 1).unwrap();
    assert!(run(&mut state, &line("switch").replace("7D0", "7D8")).is_err());
    run(&mut state, line("switch")).unwrap();
    assert_eq!(primary(&state, 2), Some(endpoint));
    assert_eq!(
        String::from_utf8(state.encode().unwrap()).unwrap(),
        GOLDEN_STATE.trim_end()
    );
    assert_eq!(State::decode(GOLDEN_STATE.as_bytes()).unwrap(), state);
}

#[test]
fn a_recovery_needs_the_parent_only_up_to_the_branch_point_and_keeps_the_version() {
    let mut state = upgraded();
    let mut part = aftermath::leave_out(&mut state, &[tenant_id(1)].into());
    assert!(!state.has_branch_versions());
    let main = (tenant_id(1), timeline_id(1));
    assert_eq!(end_at(&mut part.clone(), main, Lsn(1999)), [timeline_id(2)]);
    assert_eq!(end_at(&mut part, main, Lsn(2000)), []);
    let recover = Stamped {
        at_unix_micros: 0,
        command: Change::recover_tenants(part).unwrap().into(),
    };
    let stored = String::from_utf8(recover.encode().unwrap()).unwrap();
    assert!(stored.starts_with("[7,"));
    run(&mut state, &stored).unwrap();
    assert_eq!(version(&state, 2), PgVersion::V18);
}
