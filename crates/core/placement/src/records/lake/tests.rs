use super::*;
use crate::entry::LogEntry;
use crate::fixture::{active, apply, initialized, tenant_id};
use crate::recovery::aftermath::{leave_out, left_out_lease};

/// A released job, the wrapping of its key, a job with options, an erasure of the first job, and the key's deletion.
const COMMANDS: &str = include_str!("../../../../../../tests/fixtures/controller-lake-8.jsonl");
const RECORDS: &str = include_str!("../../../../../../tests/fixtures/controller-lake-8.json");
const RELEASED: usize = 0;
const WRAP: usize = 1;
const CREATE: usize = 2;
const ERASE: usize = 3;
const DELETE_KEY: usize = 4;

fn run(state: &mut State, line: usize) -> Result<Outcome, Rejection> {
    let stored = COMMANDS.lines().nth(line).unwrap();
    let entry = LogEntry::decode(stored.as_bytes()).unwrap();
    assert_eq!(String::from_utf8(entry.encode().unwrap()).unwrap(), stored);
    entry.apply(state)
}

fn after(lines: &[usize]) -> State {
    let mut state = initialized(active());
    apply(&mut state, crate::fixture::branch("dev", 2, 1, 1500)).unwrap();
    crate::fixture::make_ready(&mut state, 2);
    state.cluster.as_mut().unwrap().version = StateVersion {
        cluster: "c".to_owned(),
        epoch: 0,
        revision: 0,
    };
    for line in lines {
        assert_eq!(run(&mut state, *line), Ok(Outcome::Applied));
    }
    state
}

fn stored(state: &State) -> serde_json::Value {
    let jobs = LAKE_JOB.keys(state).map(|id| LAKE_JOB.lease_name(id));
    let all = jobs.chain(MASK_KEY.keys(state).map(|id| MASK_KEY.lease_name(id)));
    all.map(|name| (name.to_string(), state.leases[&name].holder.as_str()))
        .collect()
}

#[test]
fn the_records_keep_their_stored_form() {
    let state = after(&[RELEASED, WRAP, CREATE, ERASE]);
    assert_eq!(stored(&state), RECORDS.parse::<serde_json::Value>().unwrap());
    assert_eq!((state.format(), state.plain_mask_key(tenant_id(1))), (8, None));
}

#[test]
fn a_tenant_keeps_its_first_key_in_one_form() {
    let keys = |state: &State| {
        (
            state.plain_mask_key(tenant_id(1)).cloned(),
            state.wrapped_mask_key(tenant_id(1)),
        )
    };
    let wrapped = WrappedMaskKey::Tenant("c2VhbGVk".to_owned());
    assert_eq!(keys(&after(&[CREATE, RELEASED])), (None, Some(wrapped)));
    let mut state = after(&[RELEASED, CREATE]);
    assert_eq!(run(&mut state, WRAP), Ok(Outcome::Unchanged));
    run(&mut state, DELETE_KEY).unwrap_err();
    assert_eq!(keys(&state), (Some(MaskKey([7; 32])), None));
}

#[test]
fn an_erasure_ends_the_run_and_lasts_until_it_is_served() {
    let mut state = after(&[CREATE]);
    let job = |state: &State| state.jobs().next().unwrap().1.clone();
    let (before, claim) = (state.job_definition(&job(&state)), job(&state).claim());
    run(&mut state, ERASE).unwrap();
    apply(&mut state, LakeChange::Refreshed(claim, 1).into()).unwrap_err();
    assert_eq!(state.job_definition(&job(&state)).erasure, Some(1));
    let claim = job(&state).claim();
    apply(&mut state, LakeChange::Refreshed(claim, 1).into()).unwrap();
    assert_eq!(state.job_definition(&job(&state)), before);
}

#[test]
fn records_wait_for_a_tenant_that_is_left_out_and_end_with_it() {
    let mut state = after(&[CREATE]);
    let before = stored(&state);
    leave_out(&mut state, &[tenant_id(1)].into());
    settle(&mut Draft::new(&mut state, None));
    assert_eq!(stored(&state), before);
    state.leases.remove(&left_out_lease(tenant_id(1)));
    settle(&mut Draft::new(&mut state, None));
    assert_eq!(stored(&state), serde_json::json!({}));
}
