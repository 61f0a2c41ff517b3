//! The limits on branches and computes.

use super::*;
use crate::RequestTag;
use crate::endpoint::EndpointChange;
use crate::fixture::{branch, golden, make_ready};
use crate::limits::{Permit, TOO_MANY_BRANCHES, TOO_MANY_COMPUTES};

fn limits(change: LimitChange) -> LogEntry {
    entry(TableChange::Limits(tenant_id(1), change))
}

fn command(command: impl Into<Command>) -> LogEntry {
    Effect::of(command).into_entry(100)
}

fn admit(endpoint: &str) -> LogEntry {
    limits(LimitChange::Admit(endpoint.parse().unwrap()))
}

/// The release of the only permit, as a leader would decide it now.
fn release(whole: &Replicated) -> LogEntry {
    let permits = whole.tables.limits().permits_of(tenant_id(1)).unwrap();
    let (name, permit): (_, &Permit) = permits.first_key_value().unwrap();
    let generation = whole
        .state
        .find_endpoint(name.as_str())
        .unwrap()
        .endpoint
        .generation;
    limits(LimitChange::Release(name.clone(), *permit, generation))
}

fn set() -> LogEntry {
    limits(LimitChange::Set {
        database_bytes: Some(1 << 30),
        branches: Some(2),
        computes: Some(1),
        running: vec!["acme-main".parse().unwrap()],
    })
}

fn create_dev() -> LogEntry {
    let tag = RequestTag {
        id: "once".to_owned(),
        arguments: 0,
        replaced: None,
    };
    command(Change::Tagged {
        tag,
        command: branch("dev", 2, 1, 1500).into(),
    })
}

/// At both limits, with `main` running and `dev` suspended.
fn full() -> Replicated {
    let mut whole = cluster();
    whole.apply(&set()).unwrap();
    whole.apply(&create_dev()).unwrap();
    make_ready(&mut whole.state, 2);
    whole
}

#[test]
fn neither_a_creation_nor_an_undeletion_exceeds_the_limit_on_branches() {
    let (mut whole, third) = (full(), command(branch("third", 3, 1, 1500)));
    let (tenant, timeline) = (tenant_id(1), timeline_id(2));
    assert_eq!(whole.apply(&third), Err(TOO_MANY_BRANCHES));
    assert_eq!(whole.apply(&create_dev()), Ok(Outcome::Unchanged));
    whole
        .apply(&command(Change::SoftDeleteBranch {
            tenant,
            timeline,
            purge_unix_micros: 900,
        }))
        .unwrap();
    whole.apply(&third).unwrap();
    let undelete = command(Change::UndeleteBranch {
        tenant,
        timeline,
        name: name("dev"),
    });
    assert_eq!(whole.apply(&undelete), Err(TOO_MANY_BRANCHES));
}

#[test]
fn a_start_a_move_or_an_operation_voids_a_late_release() {
    let assign = EndpointChange::Assign {
        name: "acme-main".parse().unwrap(),
        generation: 0,
        agent: name("other"),
        take_over: true,
    };
    for meanwhile in [
        admit("acme-main"),
        command(assign),
        store(restore(1, Phase::Stopping), None),
    ] {
        let mut whole = full();
        let late = release(&whole);
        whole.apply(&meanwhile).unwrap();
        assert_eq!(whole.apply(&late), Ok(Outcome::Unchanged));
        assert_eq!(whole.apply(&admit("acme-dev")), Err(TOO_MANY_COMPUTES));
        whole.apply(&admit("acme-main")).unwrap();
    }
}

#[test]
fn a_restore_passes_both_limits() {
    let mut whole = full();
    whole.apply(&release(&whole)).unwrap();
    whole.apply(&admit("acme-dev")).unwrap();
    assert_eq!(whole.apply(&admit("acme-main")), Err(TOO_MANY_COMPUTES));
    whole
        .apply(&store(restore(1, Phase::Inheriting), Some(restore_effect())))
        .unwrap();
    whole.apply(&admit("acme-main")).unwrap();
}

#[test]
fn limits_keep_their_bytes_and_survive_a_recovery_without_their_permits() {
    let whole = full();
    assert_eq!(Replicated::decode(&whole.encode().unwrap()).unwrap(), whole);
    let count = limits(LimitChange::Count("acme-dev".parse().unwrap()));
    let entries = [set(), admit("acme-main"), count, release(&whole)].map(|entry| entry.encode().unwrap());
    let rows = serde_json::to_vec(whole.tables.limits()).unwrap();
    golden("controller-limits-9.jsonl", entries.into_iter().chain([rows]));
    let recovered = whole.tables.recovered_with(&whole.state);
    assert_eq!(
        recovered.limits().permits_of(tenant_id(1)),
        Some(&Default::default())
    );
}
