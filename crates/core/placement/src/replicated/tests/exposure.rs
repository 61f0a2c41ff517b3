//! What a token has written follows the data.

use super::*;
use crate::access::Token;
use crate::fixture::{branch, golden, make_ready};

fn apply(whole: &mut Replicated, command: impl Into<Command>) {
    whole.apply(&Effect::of(command).into_entry(100)).unwrap();
}

/// For each timeline: `-` if it is clean, `t` if it has a token's data, and `a` if an admin has accepted that.
fn exposures(whole: &Replicated) -> String {
    let letter = |id: &TimelineId| match whole.tables.exposure(&whole.state, tenant_id(1), *id) {
        None => '-',
        Some(exposure) if exposure.is_accepted => 'a',
        Some(_) => 't',
    };
    whole.state.tenants[&tenant_id(1)]
        .timelines
        .keys()
        .map(letter)
        .collect()
}

#[test]
fn exposure_outlasts_ownership_and_ancestry() {
    let (mut whole, tenant) = (cluster(), tenant_id(1));
    let token = Token {
        name: "ci".into(),
        role: String::new(),
        scope: String::new(),
        key: String::new(),
        expires_unix_micros: 900,
        revoked: false,
    };
    let tokens = &mut whole.state.cluster.as_mut().unwrap().tokens;
    tokens.issued.insert("id".into(), token);
    let terms = Terms::new(timeline_id(1), "app".into());
    let mut own = NewBranch::new(branch("b2", 2, 1, 1500), main_of(1));
    own.owner = Some(name("ci"));
    for change in [
        TableChange::Owner(tenant, name("ci"), "id".into(), terms),
        TableChange::Branch(own.into()),
    ] {
        whole.apply(&entry(change)).unwrap();
    }
    make_ready(&mut whole.state, 2);
    for (id, parent) in [(3, 2), (4, 3), (5, 1)] {
        apply(&mut whole, branch(&format!("b{id}"), id, parent, 1500));
        make_ready(&mut whole.state, id);
    }
    // As an earlier release has left it.
    assert_eq!((exposures(&whole), whole.format()), ("-ttt-".into(), 10));
    assert_eq!(whole.tables.rows.exposures, Exposures::default());

    let begin = entry(TableChange::TrackExposure);
    whole.apply(&begin).unwrap();
    apply(
        &mut whole,
        Command::DetachBranch {
            tenant,
            name: name("b4"),
        },
    );
    let detached = crate::fixture::timeline_mut(&mut whole.state, tenant, timeline_id(4));
    (detached.parent, detached.detaching) = (None, false);
    assert_eq!(exposures(&whole), "-ttt-");
    for (branch, expected) in [("b5", "-ttt-"), ("b3", "-tat-"), ("b2", "-aat-")] {
        for protected in [true, false] {
            let branch = Some(name(branch));
            apply(
                &mut whole,
                Change::Protect {
                    tenant,
                    branch,
                    protected,
                },
            );
            assert_eq!(exposures(&whole), expected);
        }
    }

    assert_eq!(whole.format(), 11);
    assert_eq!(Replicated::decode(&whole.encode().unwrap()).unwrap(), whole);
    let rows = serde_json::to_vec(&whole.tables.rows).unwrap();
    golden(
        "controller-exposures-11.jsonl",
        [begin.encode().unwrap(), rows].into_iter(),
    );
}
