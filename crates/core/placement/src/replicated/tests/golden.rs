//! The fixtures of format 9. They are frozen: a change needs a new version.

use super::*;
use crate::RequestTag;
use crate::entry::UpgradeStep;
use crate::fixture::{branch, golden, make_ready};
use crate::operation::handover::{Handover, Previous};
use crate::operation::{Failure, Primary, Upgrade};
use crate::records::RecordChange;
use crate::records::names::BranchUpdate;

/// Every kind of operation with all optional fields, and every kind of effect.
fn kinds() -> Vec<(Kind, Option<Effect>)> {
    let handover = Handover {
        from: Some(name("a1")),
        previous: Some(Previous {
            settings: [("work_mem".to_owned(), "7MB".to_owned())].into(),
            memory_bytes: 1 << 30,
        }),
        ended: vec!["a session".to_owned()],
        cause: Some(Failure::new(10, "a cause")),
        reverted: vec!["work_mem".to_owned()],
        ..Handover::new(cluster().state.endpoints().next().unwrap(), Some(name("a2")))
    };
    let upgrade = Upgrade {
        from_version: 15,
        version: 18,
        name: Some(name("newer")),
        keep_as: Some(name("older")),
        steps: vec!["a step".to_owned()],
        stays_stopped: Some("a reason".to_owned()),
        ..Upgrade::default()
    };
    let Replacement {
        timeline,
        parent,
        lsn,
        last_record,
        safekeepers,
        keep_as,
        ..
    } = replacement(12);
    let begin = UpgradeStep::Begin {
        name: name("newer"),
        parent,
        lsn,
        last_record,
        safekeepers,
    };
    let update = BranchUpdate {
        name: Some(name("kept")),
        ttl_seconds: Some(60),
        protected: Some(true),
    };
    let rename = RecordChange::UpdateBranch(
        BranchRef {
            name: name("old"),
            ..main_of(1)
        },
        update.clone(),
    );
    vec![
        (Kind::Handover(handover), None),
        (Kind::Restore(replacement(11)), Some(restore_effect())),
        (Kind::Reset(replacement(13)), None),
        (Kind::Rename(update), Some(Effect::Records(Box::new(rename)))),
        (
            Kind::Upgrade(upgrade),
            Some(Effect::Upgrade(tenant_id(1), timeline, begin)),
        ),
        (
            Kind::Switch {
                to: timeline,
                keep_as,
            },
            None,
        ),
    ]
}

/// One ended operation of each kind, and a running one that passes through every phase, because their order is stored behaviour.
fn entries() -> Vec<LogEntry> {
    let mut entries = vec![entry(TableChange::Begin)];
    for (id, (kind, effect)) in (1..).zip(kinds()) {
        let operation = Operation {
            phase: Phase::Ended,
            request: Some(RequestTag {
                id: format!("request-{id}"),
                arguments: 7,
                replaced: Some(timeline_id(1)),
            }),
            supersedes: Some(OperationId(99)),
            head: Some(Lsn(2000)),
            keep_for_seconds: Some(60),
            is_changed: true,
            primary: if id == 1 {
                Primary::Pinned
            } else {
                Primary::Running
            },
            activate_as: Some(name("main")),
            notices: vec!["a notice".to_owned()],
            obstacle: Some(Failure::new(14, "an obstacle")),
            failure: Some(Failure::new(9, "a failure")),
            ..Operation::new(OperationId(id), main_of(1), kind, 3)
        };
        entries.push(store(operation, effect));
    }
    let phases = "rehearsing pausing stopping fencing upgrading preparing changing inheriting creating activating \
                  copying_passwords discarding replacing moving resuming recalling returning retrying reverting restarting \
                  undoing starting analyzing";
    for (revision, phase) in (0..).zip(phases.split(' ')) {
        let mut operation = Operation::new(OperationId(u64::MAX), main_of(1), Kind::Activation, 4);
        (operation.revision, operation.phase) = (revision, serde_json::from_value(phase.into()).unwrap());
        entries.push(store(operation, None));
    }
    entries
}

fn replay(entries: &[LogEntry]) -> Replicated {
    let mut whole = cluster();
    for entry in entries {
        assert_eq!(whole.apply(entry), Ok(Outcome::Applied), "{entry:?}");
    }
    whole
}

#[test]
fn format_9_keeps_its_bytes_and_its_effect() {
    let mut entries = entries();
    let whole = replay(&entries);
    let stored = golden("controller-state-9.json", whole.encode().into_iter());
    assert_eq!(Replicated::decode(stored.as_bytes()).unwrap(), whole);

    let mut backup = replay(&entries[..2]);
    backup.state.cluster.as_mut().unwrap().version.epoch += 1;
    let part = Replicated::new(
        leave_out(&mut backup.state, &[tenant_id(1)].into()),
        backup.tables.clone(),
    );
    entries.extend([Change::install_recovered(backup), Change::add_recovered(part)].map(logged));
    replay(&entries);
    let stored = golden(
        "controller-commands-9.jsonl",
        entries.iter().map(|entry| entry.encode().unwrap()),
    );
    assert!(
        stored
            .lines()
            .map(|line| LogEntry::decode(line.as_bytes()).unwrap())
            .eq(entries)
    );
}

#[test]
fn the_other_tables_keep_their_bytes() {
    let mut whole = cluster();
    let (tenant, old, dev) = (tenant_id(1), timeline_id(2), timeline_id(3));
    let mut lines = Vec::new();
    let mut apply = |whole: &mut Replicated, change| {
        let entry = entry(change);
        assert_eq!(whole.apply(&entry), Ok(Outcome::Applied), "{entry:?}");
        let (command, state) = (entry.encode().unwrap(), whole.encode().unwrap());
        assert_eq!(LogEntry::decode(&command).unwrap(), entry);
        assert_eq!(Replicated::decode(&state).unwrap(), *whole);
        lines.extend([command, serde_json::to_vec(&whole.tables.rows).unwrap()]);
    };
    for (name, id) in [("old", 2), ("dev", 3)] {
        let mut new = NewBranch::new(branch(name, id, id - 1, 2000), main_of(1));
        new.omits_endpoint = id == 2;
        apply(&mut whole, TableChange::Branch(Box::new(new)));
        make_ready(&mut whole.state, id);
    }
    let delete = AncestryChange::Delete {
        name: name("old"),
        purge_unix_micros: Some(50),
        keep_children: true,
    };
    let trimmed = AncestryChange::Trimmed {
        lsn: Lsn(2000),
        shards: whole.state.tenants[&tenant].shards.len(),
    };
    for change in [
        AncestryChange::Flatten,
        delete,
        AncestryChange::PurgeKeepingChildren(50),
        trimmed,
    ] {
        apply(&mut whole, TableChange::Ancestry(tenant, old, change));
    }
    crate::fixture::timeline_mut(&mut whole.state, tenant, dev).expires_unix_micros = Some(50);
    for change in [
        ExpiryChange::Announce,
        ExpiryChange::Cancel,
        ExpiryChange::Announce,
    ] {
        apply(&mut whole, TableChange::Expiry(tenant, dev, change));
    }
    let announcement = whole.tables.expiries().announcement(dev).unwrap();
    let complete = ExpiryChange::Complete {
        announcement,
        purge_unix_micros: 900,
    };
    apply(&mut whole, TableChange::Expiry(tenant, dev, complete));
    apply(
        &mut whole,
        TableChange::Ancestry(tenant, dev, AncestryChange::Purge(900)),
    );
    golden("controller-tables-9.jsonl", lines.into_iter());
}

#[test]
fn the_policy_of_an_endpoint_keeps_its_bytes() {
    use crate::policies::{Policy, PolicyChange};

    let mut whole = cluster();
    let policy = Policy {
        hang_timeout_ms: Some(8000),
        sized: true,
        auto_move: true,
        local_disk_bytes: 1 << 30,
        readers: 1,
        max_lag_ms: Some(5000),
        ..Policy::default()
    };
    let change = PolicyChange::of(whole.state().endpoints().next().unwrap(), policy);
    let entry = entry(TableChange::Policy(change.into()));
    assert_eq!(whole.apply(&entry), Ok(Outcome::Applied));
    let rows = serde_json::to_vec(whole.tables.policies()).unwrap();
    golden(
        "controller-policies-9.jsonl",
        [entry.encode().unwrap(), rows].into_iter(),
    );
}

#[test]
fn ranges_and_windows_keep_their_bytes() {
    use crate::limits::LimitChange;
    use crate::policies::{Policy, PolicyChange, SizeRange};

    let (mut whole, mut policy) = (cluster(), Policy::default());
    (policy.autosize, policy.maintenance_window) = (true, Some([23 * 60, 90]));
    let hours = [0, 1, 2, 22, 23, 24].map(|hour| policy.permits_handover(hour * 3_600_000_000));
    assert_eq!(hours, [true, true, false, false, true, true]);
    let size = SizeRange::new(Some([250, 1 << 30]), [4000, 16 << 30]);
    let mut lines = Vec::new();
    let policy = PolicyChange::of(whole.state().endpoints().next().unwrap(), policy);
    for change in [
        TableChange::Policy(policy.into()),
        TableChange::Limits(tenant_id(1), LimitChange::Size(Some(size))),
    ] {
        assert_eq!(change.format(), 11);
        assert_eq!(whole.apply(&entry(change.clone())), Ok(Outcome::Applied));
        lines.push(entry(change).encode().unwrap());
    }
    assert_eq!(Replicated::decode(&whole.encode().unwrap()).unwrap(), whole);
    lines.push(serde_json::to_vec(&(whole.tables.policies(), whole.tables.limits())).unwrap());
    golden("controller-sizes-11.jsonl", lines.into_iter());
}

#[test]
fn the_needs_of_a_branch_keep_their_bytes() {
    let mut whole = cluster();
    let needs = Needs::new(17, [("ICU".into(), "75.1".into())].into(), vec!["ICU".into()]);
    let entry = entry(TableChange::Platform(tenant_id(1), timeline_id(1), needs));
    assert_eq!(whole.apply(&entry), Ok(Outcome::Applied));
    assert_eq!(Replicated::decode(&whole.encode().unwrap()).unwrap(), whole);
    let rows = serde_json::to_vec(whole.tables.platforms()).unwrap();
    golden(
        "controller-platforms-9.jsonl",
        [entry.encode().unwrap(), rows].into_iter(),
    );
}

#[test]
fn an_adoption_has_format_10() {
    let kind = Kind::Adoption(crate::operation::Adoption::new(
        "main".to_owned(),
        name("a2"),
        true,
    ));
    let entries = [store(Operation::new(OperationId(1), main_of(1), kind, 3), None)];
    assert_eq!(replay(&entries).format(), 10);
    golden(
        "controller-adoption-10.jsonl",
        entries.iter().map(|entry| entry.encode().unwrap()),
    );
}

#[test]
fn admitting_postgres_19_raises_the_format_for_good() {
    let (mut whole, admit) = (
        Replicated::from(initialized(active())),
        entry(TableChange::AdmitPostgres19),
    );
    assert_eq!(whole.apply(&admit), Ok(Outcome::Applied));
    whole.apply(&entry(TableChange::Begin)).unwrap();
    assert_eq!(whole.format(), 12);
    crate::fixture::golden(
        "controller-commands-12.jsonl",
        [admit.encode().unwrap()].into_iter(),
    );
}
