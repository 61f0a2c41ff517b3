use super::*;
use crate::entry::LogEntry;
use crate::fixture::*;
use crate::replicated::Tables;
use crate::{Command, Stamped, drains};

fn three_tenants() -> State {
    let mut state = initialized(active());
    for (id, name) in [(2, "two"), (3, "three")] {
        create_tenant(&mut state, id, name, &[11], &[1, 2, 3]);
    }
    state
}

#[test]
fn an_agenda_has_the_changed_and_the_due_tenants() {
    let (mut state, mut tables) = (three_tenants(), Tables::default());
    let (mut index, mut agenda) = (Index::of(&state), Agenda::default());
    let ids = |numbers: &[u8]| BTreeSet::from_iter(numbers.iter().map(|n| tenant_id(*n)));
    assert_eq!(agenda.take(&index, 0, 2), ids(&[1, 2]));
    assert_eq!(agenda.take(&index, 0, 2), ids(&[3]));
    assert_eq!(agenda.next(&index), None);

    agenda.add_at(tenant_id(2), 10);
    agenda.add_at(tenant_id(2), 20);
    let entry = LogEntry::Command(Box::new(Stamped {
        at_unix_micros: 0,
        command: branch("dev", 9, 1, 1500),
    }));
    tables.apply_indexed(&mut state, &mut index, &entry).unwrap();
    assert_eq!(agenda.take(&index, 9, 9), ids(&[1]));
    assert_eq!(agenda.next(&index), Some(10));
    assert_eq!(agenda.take(&index, 10, 9), ids(&[2]));
    assert_eq!(index.tenant_of(timeline_id(9)), Some(tenant_id(1)));

    state.tenants.remove(&tenant_id(3));
    index.replace(&state);
    assert_eq!(agenda.take(&index, 99, 9), ids(&[1, 2, 3]));
    assert!(index.agrees_with(&Index::of(&state)) && index.find_tenant(&state, "three").is_none());
}

#[test]
fn a_name_or_id_of_an_unchanged_tenant_is_taken() {
    let mut state = three_tenants();
    let (mut whole, mut index) = (state.clone(), Index::of(&state));
    let namesake = |tenant, name: &str, timeline| Command::CreateTenant {
        tenant: tenant_id(tenant),
        name: name.parse().unwrap(),
        branch: "main".parse().unwrap(),
        timeline: timeline_id(timeline),
        shards: vec![lakebed_types::NodeId(11)],
        safekeepers: [lakebed_types::NodeId(1)].into(),
        retention: Default::default(),
    };
    for command in [namesake(4, "two", 40), namesake(4, "four", 1)] {
        let expected = apply(&mut whole, command.clone());
        let entry = LogEntry::Command(Box::new(Stamped {
            at_unix_micros: 0,
            command,
        }));
        let outcome = Tables::default().apply_indexed(&mut state, &mut index, &entry);
        assert!(outcome.is_err() && outcome == expected, "{outcome:?}");
    }
}

#[test]
fn drains_are_found_around_the_records_of_timelines() {
    let mut state = three_tenants();
    let agents = ["a", "lakebed.origin.zone", "lakebed.record", "z"].map(|it| it.parse::<Name>().unwrap());
    for id in 0..=u8::MAX {
        crate::compat::FORMER_NAMES.set(&mut state, timeline_id(id), &Default::default());
    }
    for agent in &agents {
        assert!(drains::is_possible(agent));
        drains::set(&mut Draft::new(&mut state, None), agent, true, false);
    }
    assert_eq!(Vec::from_iter(drains::all(&state).map(|it| it.0)), agents);
    assert!(!drains::is_possible(&"lakebed.origin.a".parse().unwrap()));
}

#[test]
fn neither_changes_of_all_tenants_nor_overdue_ones_starve_a_tenant() {
    let state = three_tenants();
    for is_overdue in [false, true] {
        let (mut index, mut agenda, mut seen) = (Index::of(&state), Agenda::default(), BTreeSet::new());
        for now in 0..3 {
            for id in agenda.take(&index, now, 1) {
                seen.insert(id);
                match is_overdue {
                    true => agenda.add_at(id, now),
                    false => index.replace(&state),
                }
            }
        }
        assert_eq!(seen.len(), 3);
    }
}

#[test]
fn a_branch_with_readers_is_left_alone_by_other_tenants() {
    let mut state = three_tenants();
    let (mut index, mut agenda, mut tables) = (Index::of(&state), Agenda::default(), Tables::default());
    let policy = crate::policies::Policy {
        readers: 2,
        ..Default::default()
    };
    let change = crate::policies::PolicyChange::of(state.endpoints().next().unwrap(), policy);
    let mut entries = vec![LogEntry::Tables {
        at_unix_micros: 0,
        change: crate::replicated::TableChange::Policy(change.into()),
    }];
    for protected in [true, false, true] {
        let (tenant, branch) = (tenant_id(2), None);
        let command = crate::Change::Protect {
            tenant,
            branch,
            protected,
        }
        .into();
        entries.push(LogEntry::Command(Box::new(Stamped {
            at_unix_micros: 0,
            command,
        })));
    }
    let mut changed = BTreeSet::new();
    for entry in &entries {
        tables.apply_indexed(&mut state, &mut index, entry).unwrap();
        changed = agenda.take(&index, 0, 9);
    }
    assert_eq!((state.endpoints().count(), changed), (3, [tenant_id(2)].into()));
}
