use super::*;
use crate::entry::LogEntry;
use crate::fixture::{active, apply, initialized, tenant_id, timeline_id};
use crate::recovery::aftermath;
use crate::replicated::Replicated;
use crate::{Change, Command, Outcome, Stamped, drains};

/// The records of the golden fixtures, and those of a recovery.
fn every_kind() -> State {
    let load = |stored: &[u8]| State::decode(stored).unwrap();
    let mut state = load(include_bytes!(
        "../../../../../tests/fixtures/controller-state-8.json"
    ));
    let upgraded = load(include_bytes!(
        "../../../../../tests/fixtures/controller-state-7.json"
    ));
    state.leases.extend(upgraded.leases);
    let lake = include_bytes!("../../../../../tests/fixtures/controller-lake-8.json");
    for (name, holder) in serde_json::from_slice::<BTreeMap<Name, String>>(lake).unwrap() {
        state.leases.insert(
            name,
            Lease {
                holder,
                expires_unix_micros: PERMANENT,
            },
        );
    }
    aftermath::hold(&mut state, PERMANENT);
    LEFT_OUT.set(&mut state, tenant_id(9), &valid("other"));
    state
}

fn reload(state: &State) -> Result<State, String> {
    State::decode(&state.encode().unwrap()).map_err(|error| error.to_string())
}

#[test]
fn a_corrupt_record_of_any_kind_is_refused_by_name() {
    let intact = every_kind();
    assert_eq!(reload(&intact).as_ref(), Ok(&intact));
    let kind = |name: &Name| name.as_str().replace(char::is_numeric, "");
    let kinds: std::collections::BTreeSet<_> = intact.leases.keys().map(kind).collect();
    assert_eq!(kinds.len(), 13, "{kinds:?}");
    for name in intact.leases.keys() {
        for holder in ["", "{", r#"{"unknown":1}"#] {
            let mut state = intact.clone();
            state.leases.get_mut(name).unwrap().holder = holder.to_owned();
            let error = reload(&state).unwrap_err();
            assert!(error.contains(&format!("record {name} is corrupt")), "{error}");
        }
    }
}

#[test]
fn a_record_that_no_lookup_would_find_is_refused() {
    let intact = every_kind();
    for (from, to) in [
        (ORIGIN.lease_name(timeline_id(2)), "lakebed.origin.0202"),
        (LAKE_JOB.lease_name(1), "lakebed.record.lake-job-01"),
        (SINCE.lease_name(()), "lakebed.record.unknown"),
        (DRAIN.lease_name(valid("a1")), "a2.lakebed-drain"),
    ] {
        let mut state = intact.clone();
        state.leases.insert(valid(to), intact.leases[&from].clone());
        assert!(reload(&state).unwrap_err().contains(to));
    }
}

#[test]
fn clients_leases_with_reserved_names_and_drains_of_any_agent_load() {
    let mut state = initialized(active());
    for name in every_kind().leases.into_keys() {
        let holder = "a client".to_owned();
        apply(
            &mut state,
            Command::AcquireLease {
                name,
                holder,
                micros: u32::MAX,
            },
        )
        .unwrap();
    }
    for agent in [
        &"x".repeat(63),
        "lakebed.record.since",
        "lakebed.origin.a",
        "a.lakebed-drain",
    ] {
        drains::set(
            &mut crate::index::Draft::new(&mut state, None),
            &valid(agent),
            true,
            true,
        );
    }
    assert_eq!(reload(&state).as_ref(), Ok(&state));
    assert_eq!(state.records_since(), None);
}

#[test]
fn a_logged_recovery_with_a_corrupt_record_replays_as_in_earlier_releases() {
    let mut backup = every_kind();
    backup.cluster.as_mut().unwrap().version.epoch += 1;
    backup
        .leases
        .get_mut(&ORIGIN.lease_name(timeline_id(2)))
        .unwrap()
        .holder
        .clear();
    let state = String::from_utf8(backup.encode().unwrap()).unwrap();
    let stamped = Stamped {
        at_unix_micros: 0,
        command: Change::Recover { state }.into(),
    };
    let entry = LogEntry::decode(&stamped.encode().unwrap()).unwrap();
    assert_eq!(
        Replicated::from(initialized(active())).apply(&entry),
        Ok(Outcome::Applied)
    );
}
