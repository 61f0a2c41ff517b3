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

#[test]
fn owners_standbys_and_exemptions_have_format_10() {
    use crate::access::Token;
    use crate::owners::{self, Terms};
    use crate::policies::{Policy, PolicyChange};
    use crate::records::succession::NewBranch;
    use crate::replicated::Recall;

    let (mut whole, tenant, mut lines) = (cluster(), tenant_id(1), Vec::new());
    let mut apply = |whole: &mut Replicated, change: TableChange| {
        assert_eq!(change.format(), 10);
        let entry = entry(change);
        lines.push(entry.encode().unwrap());
        assert_eq!(LogEntry::decode(lines.last().unwrap()).unwrap(), entry);
        whole.apply(&entry)
    };
    let [holder, role, scope, key] = Default::default();
    let token = Token {
        name: holder,
        role,
        scope,
        key,
        expires_unix_micros: 900,
        revoked: false,
    };
    whole
        .state
        .cluster
        .as_mut()
        .unwrap()
        .tokens
        .issued
        .insert("id".into(), token);
    let owner = |login: &str| {
        let terms = Terms {
            branches: 2,
            computes: 1,
            ..Terms::new(timeline_id(1), login.into())
        };
        TableChange::Owner(tenant, name("ci"), "id".into(), terms)
    };
    let new = |id, owner: Option<&str>| {
        let mut new = NewBranch::new(branch(&format!("b{id}"), id, 1, 1500), main_of(1));
        new.owner = owner.map(name);
        Box::new(new)
    };
    apply(&mut whole, owner("app")).unwrap();
    apply(&mut whole, owner("postgres")).unwrap_err();
    for id in [2, 3] {
        apply(&mut whole, TableChange::Branch(new(id, Some("ci")))).unwrap();
        make_ready(&mut whole.state, id);
    }
    assert_eq!(
        apply(&mut whole, TableChange::Branch(new(4, Some("ci")))),
        Err(owners::TOO_MANY_BRANCHES)
    );
    for endpoint in ["acme-b2", "acme-b2", "acme-main"] {
        whole.apply(&admit(endpoint)).unwrap();
    }
    assert_eq!(whole.apply(&admit("acme-b3")), Err(owners::TOO_MANY_COMPUTES));
    let permits = whole.tables.limits().permits_of(tenant).unwrap();
    for (id, expected) in [(3, &["acme-b2"][..]), (2, &[]), (1, &[])] {
        let rivals = whole
            .tables
            .owners()
            .rivals(&whole.state, (tenant, timeline_id(id)), permits);
        assert_eq!(Vec::from_iter(rivals.iter().map(|it| it.as_str())), expected);
    }

    whole.apply(&set()).unwrap();
    let timeline = timeline_id(3);
    whole
        .apply(&command(Change::SoftDeleteBranch {
            tenant,
            timeline,
            purge_unix_micros: 900,
        }))
        .unwrap();
    let policy = Policy {
        standby: true,
        ..Policy::default()
    };
    for change in [
        TableChange::PastLimit(Recall::Undelete(tenant, timeline, name("b3")).into()),
        TableChange::PastLimit(Recall::Branch(new(4, None)).into()),
        TableChange::Limits(tenant, LimitChange::LocalDisk(1 << 30)),
        TableChange::Policy(PolicyChange::of(whole.state.find_endpoint("acme-main").unwrap(), policy).into()),
        TableChange::Standby(timeline_id(1), Some(name("a2"))),
    ] {
        assert_eq!(apply(&mut whole, change), Ok(Outcome::Applied));
    }
    assert_eq!(
        whole.apply(&command(branch("b5", 5, 1, 1500))),
        Err(TOO_MANY_BRANCHES)
    );
    assert_eq!(Replicated::decode(&whole.encode().unwrap()).unwrap(), whole);
    lines.push(serde_json::to_vec(&whole.tables.rows).unwrap());
    golden("controller-owners-10.jsonl", lines.into_iter());
}
