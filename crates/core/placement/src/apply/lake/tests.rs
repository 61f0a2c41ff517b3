//! Jobs on branch `dev` (timeline 2) of tenant `acme`. A copy makes tenant 9, `masked`.

use lakebed_lake_spec::{CopySpec, ExportSpec, Format};
use lakebed_types::{Lsn, NodeId};

use super::*;
use crate::State;
use crate::endpoint::EndpointChange;
use crate::fixture::*;
use crate::retention::Retention;

fn with_dev() -> State {
    let mut state = initialized(active());
    apply(&mut state, branch("dev", 2, 1, 1500)).unwrap();
    make_ready(&mut state, 2);
    state
}

fn export(table: &str) -> Spec {
    Spec::Export(ExportSpec {
        database: "postgres".to_owned(),
        tables: vec![table.parse().unwrap()],
        location: "file:///lake".to_owned(),
        formats: vec![Format::Iceberg],
        catalog: None,
        namespace: None,
        commit_interval_ms: 1000,
        retain_snapshots_seconds: 60,
        max_wal_bytes: 77,
        null_unrepresentable: false,
        policy: None,
    })
}

fn copy(tenant: &str) -> Spec {
    Spec::Copy(CopySpec {
        tenant: tenant.to_owned(),
        policy: "rules".to_owned(),
    })
}

/// Also checks that a rejection changes nothing, and that the state survives its stored form.
fn run(state: &mut State, command: impl Into<Command>) -> Applied {
    let mut before = state.clone();
    let outcome = apply(state, command.into());
    before.clock_unix_micros = state.clock_unix_micros;
    assert_eq!(before != *state, outcome == Ok(Outcome::Applied), "{outcome:?}");
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), *state);
    outcome
}

fn refusal(state: &mut State, command: impl Into<Command>) -> LakeRejection {
    match run(state, command) {
        Err(Rejection::Lake(rejection)) => rejection,
        other => panic!("{other:?}"),
    }
}

fn create(name: &str, spec: Spec) -> LakeChange {
    LakeChange::Create {
        name: name.parse().unwrap(),
        tenant: tenant_id(1),
        timeline: timeline_id(2),
        set_wal_level: matches!(spec, Spec::Export(_)),
        spec: Box::new(spec),
        mask_key: MaskKey([name.as_bytes()[0]; 32]),
    }
}

fn job(state: &State) -> &Job {
    state.find_job("j").unwrap().1
}

fn soft_delete() -> Change {
    Change::SoftDeleteBranch {
        tenant: tenant_id(1),
        timeline: timeline_id(2),
        purge_unix_micros: 50,
    }
}

fn purge() -> Command {
    Command::DeleteBranch {
        tenant: tenant_id(1),
        name: "dev".parse().unwrap(),
    }
}

fn reset() -> Change {
    let restore = Command::RestoreBranch {
        tenant: tenant_id(1),
        name: "dev".parse().unwrap(),
        of: timeline_id(2),
        keep_as: "old".parse().unwrap(),
        timeline: timeline_id(3),
        parent: timeline_id(1),
        lsn: Lsn(1600),
        last_record: Lsn(1550),
        safekeepers: None,
    };
    Change::ResetBranch {
        restore: Box::new(restore),
        discard: true,
        purge_unix_micros: None,
    }
}

fn step(state: &State, step: CopyStep) -> LakeChange {
    LakeChange::Copy(job(state).claim(), step)
}

const BEGIN: CopyStep = CopyStep::Begin {
    lsn: Lsn(1500),
    endpoint_id: 5,
};

/// Job `j`, a copy that has only to be published.
fn copying() -> State {
    let (mut state, tenant, timeline) = (with_dev(), tenant_id(9), timeline_id(9));
    run(&mut state, create("j", copy("masked"))).unwrap();
    let create = Command::CreateTenant {
        tenant,
        name: "masked".parse().unwrap(),
        branch: "main".parse().unwrap(),
        timeline,
        shards: vec![NodeId(11)],
        safekeepers: [NodeId(1)].into(),
        retention: Retention::USUAL,
    };
    let finish = Command::FinishImport {
        tenant,
        start_lsn: Lsn(1000),
        start_last_record: Lsn(900),
        consistent_lsn: Lsn::INVALID,
        cluster: CLUSTER,
    };
    let import = CopyStep::Import {
        finish: Box::new(finish),
        admin_role: "root".to_owned(),
    };
    for next in [BEGIN, CopyStep::CreateTenant(Box::new(create)), import] {
        let (next, early) = (step(&state, next), step(&state, CopyStep::Publish(Vec::new())));
        assert_eq!(refusal(&mut state, early), LakeRejection::OutOfOrder);
        run(&mut state, next).unwrap();
    }
    let ready = Command::TimelineReady {
        tenant,
        timeline,
        created_on: [NodeId(1)].into(),
    };
    run(&mut state, ready).unwrap();
    state
}

fn private_endpoints(state: &State) -> Vec<String> {
    let private = state
        .endpoints()
        .filter(|found| found.endpoint.lake_job.is_some());
    private.map(|found| found.name.to_string()).collect()
}

#[test]
fn names_and_targets_are_unique_and_ids_are_not_reused() {
    let mut state = with_dev();
    assert!(
        !String::from_utf8(state.encode().unwrap())
            .unwrap()
            .contains("lake")
    );
    assert_eq!(state.lake().unwrap().slots(tenant_id(1), timeline_id(2)), None);
    run(&mut state, create("j", export("a"))).unwrap();
    let settings = state
        .job_endpoint(job(&state))
        .unwrap()
        .endpoint
        .options()
        .settings;
    assert_eq!(settings["wal_level"], "logical");
    assert!(matches!(
        refusal(&mut state, create("j", export("b"))),
        LakeRejection::Exists(_)
    ));
    assert!(matches!(
        refusal(&mut state, create("k", export("a"))),
        LakeRejection::SameTarget { .. }
    ));
    assert!(matches!(
        refusal(&mut state, create("k", copy("acme"))),
        LakeRejection::TenantExists(_)
    ));
    run(&mut state, LakeChange::Delete { job: 1, force: true }).unwrap();
    run(&mut state, create("j", export("a"))).unwrap();
    let slots = |timeline| state.lake().unwrap().slots(tenant_id(1), timeline_id(timeline));
    assert_eq!((slots(2), slots(1)), (Some([(2, 77)].into()), Some([].into())));

    let name = "acme-dev".parse().unwrap();
    run(&mut state, EndpointChange::Delete { name }).unwrap();
    assert_eq!(state.halt(job(&state)), Some(Halt::NoEndpoint));
    assert!(matches!(
        refusal(&mut state, create("k", export("b"))),
        LakeRejection::NoPrimary(_)
    ));
    for name in ["x", "y"] {
        run(&mut state, create(name, copy(name))).unwrap();
        let key = &state.lake().unwrap().tenants[&tenant_id(1)].mask_key;
        assert_eq!(*key, Some(MaskKey([b'x'; 32])));
    }
    assert!(!format!("{state:?}").contains("120, 120"));
    let huge = Spec::Copy(CopySpec {
        tenant: "z".to_owned(),
        policy: " ".repeat(MAX_SPECS_BYTES),
    });
    assert_eq!(refusal(&mut state, create("z", huge)), LakeRejection::Full);
}

#[test]
fn only_the_present_run_of_a_job_is_heard() {
    let mut state = with_dev();
    run(&mut state, create("j", export("a"))).unwrap();
    let first = job(&state).claim();
    let assign = |worker: &str| LakeChange::Assign(vec![(first, worker.parse().ok())]);
    assert_eq!(run(&mut state, assign("a")), Ok(Outcome::Applied));
    assert_eq!(run(&mut state, assign("b")), Ok(Outcome::Unchanged));
    run(&mut state, LakeChange::Refresh(1)).unwrap();
    assert_eq!(
        refusal(&mut state, LakeChange::Refreshed(first, 1)),
        LakeRejection::Superseded
    );
    let second = job(&state).claim();
    run(&mut state, LakeChange::Refreshed(second, 9)).unwrap();
    assert_eq!(job(&state).refreshed, 1);
    assert_eq!(
        run(&mut state, LakeChange::Removed(second)),
        Ok(Outcome::Unchanged)
    );

    run(&mut state, LakeChange::Pause { job: 1, paused: true }).unwrap();
    assert_eq!(state.halt(job(&state)), Some(Halt::Paused));
    assert!(matches!(
        refusal(&mut state, LakeChange::Refresh(1)),
        LakeRejection::Paused(_)
    ));
    run(&mut state, LakeChange::Delete { job: 1, force: false }).unwrap();
    assert_eq!(state.halt(job(&state)), None);
    assert!(matches!(
        refusal(&mut state, LakeChange::Refresh(1)),
        LakeRejection::Deleting(_)
    ));
    let last = job(&state).claim();
    run(&mut state, LakeChange::Removed(last)).unwrap();
    assert_eq!(state.jobs().count(), 0);
}

#[test]
fn a_job_follows_its_branch() {
    let mut state = with_dev();
    run(&mut state, create("j", export("a"))).unwrap();
    let (mut restored, mut purged) = (state.clone(), state.clone());
    run(&mut restored, reset()).unwrap();
    assert_eq!(
        (job(&restored).timeline, job(&restored).generation),
        (timeline_id(3), 1)
    );
    assert_eq!(restored.halt(job(&restored)), None);
    run(&mut purged, purge()).unwrap();
    assert_eq!(purged.jobs().count(), 0);

    run(&mut state, soft_delete()).unwrap();
    assert_eq!(state.halt(job(&state)), Some(Halt::BranchDeleted));
    let delete = LakeChange::Delete { job: 1, force: false };
    assert!(matches!(
        refusal(&mut state, delete),
        LakeRejection::Unreachable(_)
    ));
    let undelete = Change::UndeleteBranch {
        tenant: tenant_id(1),
        timeline: timeline_id(2),
        name: "back".parse().unwrap(),
    };
    run(&mut state, undelete).unwrap();
    assert_eq!(state.halt(job(&state)), None);
    run(&mut state, Command::DeleteTenant { tenant: tenant_id(1) }).unwrap();
    assert_eq!(state.jobs().count(), 0);
}

#[test]
fn a_copy_is_private_until_it_is_published_and_then_outlives_its_job() {
    let mut state = copying();
    assert_eq!(private_endpoints(&state), ["lake-j-source", "masked-main"]);
    let child = Command::CreateBranch {
        tenant: tenant_id(9),
        name: "child".parse().unwrap(),
        timeline: timeline_id(10),
        parent: timeline_id(9),
        lsn: Lsn(1500),
        last_record: Lsn(1450),
        safekeepers: None,
        expires_unix_micros: None,
    };
    assert!(matches!(
        refusal(&mut state, child.clone()),
        LakeRejection::Incomplete(_)
    ));
    let (publish, fail) = (
        step(&state, CopyStep::Publish(Vec::new())),
        step(&state, CopyStep::Fail(String::new())),
    );
    assert_eq!(run(&mut state, publish.clone()), Ok(Outcome::Applied));
    assert_eq!(run(&mut state, publish), Ok(Outcome::Unchanged));
    assert_eq!(refusal(&mut state, fail), LakeRejection::OutOfOrder);
    assert!(private_endpoints(&state).is_empty() && state.find_endpoint("lake-j-source").is_none());
    run(&mut state, child).unwrap();
    assert!(matches!(
        refusal(&mut state, LakeChange::Refresh(1)),
        LakeRejection::TenantExists(_)
    ));
    run(&mut state, LakeChange::Delete { job: 1, force: false }).unwrap();
    assert_eq!(
        state
            .find_endpoint("masked-main")
            .unwrap()
            .endpoint
            .options()
            .admin_role,
        "root"
    );
}

#[test]
fn a_summary_that_is_too_long_keeps_its_notices_and_says_so() {
    let entry = |number: u64| CopyEntry {
        name: format!("table {number}"),
        rows: Some(number),
        notice: (number == 19_999).then(|| "omitted".to_owned()),
    };
    let mut state = copying();
    let publish = step(&state, CopyStep::Publish((0..20_000).map(entry).collect()));
    run(&mut state, publish).unwrap();
    let summary = job(&state).summary.clone();
    let start = [CopyEntry::incomplete(), entry(19_999), entry(0)];
    assert_eq!(summary[..3], start);
    assert!(serde_json::to_vec(&summary).unwrap().len() <= MAX_SUMMARIES_BYTES);
    assert_eq!(CopyEntry::fit(summary, 1000)[..3], start);
}

#[test]
fn every_interruption_of_a_copy_purges_its_tenant() {
    let mut start = copying();
    let protect = Change::Protect {
        tenant: tenant_id(9),
        branch: None,
        protected: true,
    };
    run(&mut start, protect).unwrap();
    let interruptions: [Command; 8] = [
        step(&start, BEGIN).into(),
        step(&start, CopyStep::Fail("why".to_owned())).into(),
        LakeChange::Assign(vec![(job(&start).claim(), None)]).into(),
        LakeChange::Pause { job: 1, paused: true }.into(),
        LakeChange::Delete { job: 1, force: false }.into(),
        soft_delete().into(),
        purge(),
        reset().into(),
    ];
    for (row, interruption) in interruptions.into_iter().enumerate() {
        let mut state = start.clone();
        run(&mut state, interruption).unwrap();
        assert_eq!(
            state.tenants[&tenant_id(9)].state,
            TenantState::Deleting,
            "row {row}"
        );
        assert!(state.find_tenant("masked").is_none(), "row {row}");
        assert!(private_endpoints(&state).is_empty(), "row {row}");
        assert!(
            run(&mut state, step(&start, CopyStep::Publish(Vec::new()))).is_err(),
            "row {row}"
        );
    }
}

#[test]
fn a_recovery_keeps_jobs_and_skips_the_ids_that_its_backup_may_lack() {
    let mut state = with_dev();
    run(&mut state, create("j", export("a"))).unwrap();
    let (before, running) = (job(&state).clone(), state.nodes.clone());
    crate::recovery::adapt(&mut state, &running, &Default::default(), 1).unwrap();
    run(&mut state, create("k", export("b"))).unwrap();
    assert_eq!(*job(&state), before);
    assert!(state.find_job("k").unwrap().1.id > 1 << 32);
}

#[test]
fn a_job_keeps_only_its_own_branch_from_expiring() {
    let mut state = with_dev();
    run(&mut state, create("j", export("public.t"))).unwrap();
    let has_work = |id| crate::expiry::has_work(&state, &Default::default(), timeline_id(id));
    assert_eq!([1, 2].map(has_work), [false, true]);
}

#[test]
fn a_scheduled_copy_is_renewed_in_a_new_root_and_an_abandoned_root_is_purged() {
    use crate::entry::LogEntry;
    use crate::records::lake::LakeRecordChange;
    use crate::renewals::RenewalChange::*;
    use crate::replicated::{Replicated, TableChange, Tables};

    let (mut tables, mut log, tenant) = (Tables::default(), Vec::new(), tenant_id(9));
    let mut change = |tables: &mut Tables, state: &mut State, change| {
        let change = TableChange::Renewal(Box::new(change));
        log.push(serde_json::to_vec(&change).unwrap());
        let outcome = tables.apply(
            state,
            &LogEntry::Tables {
                at_unix_micros: 100,
                change,
            },
        );
        let whole = Replicated::new(state.clone(), tables.clone());
        assert_eq!(Replicated::decode(&whole.encode().unwrap()).unwrap(), whole);
        log.push(serde_json::to_vec(tables.renewals()).unwrap());
        outcome
    };
    let create = LakeRecordChange::Create {
        create: create("j", copy("masked")).into(),
        options: Default::default(),
        mask_key: None,
    };
    change(&mut tables, &mut with_dev(), Create(create.into(), 60)).unwrap();
    let state = &mut copying();
    let (id, due) = (job(state).id, |tables: &Tables, state: &State, seconds: i64| {
        tables.renewals().due(state, seconds * 1_000_000)
    });
    assert_eq!(due(&tables, state, 61), []);
    run(state, step(state, CopyStep::Publish(Vec::new()))).unwrap();
    assert_eq!(due(&tables, state, 59), []);

    for (root, fails) in [(timeline_id(20), true), (timeline_id(21), false)] {
        assert_eq!(due(&tables, state, 61), [Order(id)]);
        change(&mut tables, state, Order(id)).unwrap();
        apply(state, step(state, BEGIN).into()).unwrap();
        let claim = job(state).claim();
        change(&mut tables, state, Begin(claim, root, [NodeId(1)].into())).unwrap();
        change(&mut tables, state, Imported(claim, CLUSTER, Lsn(1000), Lsn(900))).unwrap();
        apply(
            state,
            Command::TimelineReady {
                tenant,
                timeline: root,
                created_on: [NodeId(1)].into(),
            },
        )
        .unwrap();
        assert_eq!(state.copy_endpoint(job(state)).unwrap().timeline.0, root);
        assert!(tables.renewals().is_incomplete(root));
        if fails {
            change(&mut tables, state, Publish(claim, Vec::new())).unwrap_err();
            apply(state, step(state, CopyStep::Fail("why".to_owned())).into()).unwrap();
            change(&mut tables, state, Filled(claim)).unwrap_err();
            assert_eq!(due(&tables, state, 0), [Discard(id)]);
            change(&mut tables, state, Discard(id)).unwrap();
        } else {
            change(&mut tables, state, Filled(claim)).unwrap();
            change(&mut tables, state, Publish(claim, Vec::new())).unwrap();
        }
        assert_eq!(state.tenants[&tenant].branches.len(), if fails { 1 } else { 2 });
    }
    assert_eq!(job(state).copy, CopyState::Done(tenant));
    assert!(private_endpoints(state).is_empty());
    apply(
        state,
        LakeChange::Pause {
            job: id,
            paused: true,
        }
        .into(),
    )
    .unwrap();
    assert_eq!(due(&tables, state, 600), []);
    golden("controller-renewals-9.jsonl", log.into_iter());
}
