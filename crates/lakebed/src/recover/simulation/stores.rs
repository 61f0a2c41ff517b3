//! Surveys of particular stores.

use lakebed_placement::entry::LogEntry;
use lakebed_placement::followers::{Edit, Follower, FollowerChange};
use lakebed_placement::operation::{Kind, Operation, OperationChange, OperationId};
use lakebed_placement::records::BranchRef;
use lakebed_placement::replicated::{Replicated, TableChange};
use lakebed_storage_format::wal_objects::{self, WalObject};

use super::*;

async fn survey(store: &BlobStore) -> Report {
    let backup = Backup::find(store, "the store", None).await.unwrap();
    let backup = backup.left_out(&BTreeSet::new()).unwrap().unwrap_or(backup);
    let placement = Placement::offline(&backup.state, &BTreeSet::new());
    let none = BTreeSet::new();
    let mut attempt = Attempt::plan(store, &backup, &placement, &none).await.unwrap();
    attempt.assess_risks(&none).await.unwrap();
    attempt.report()
}

/// Recovers onto empty nodes.
async fn recover_without(store: &BlobStore, without: &[TenantId]) -> anyhow::Result<Report> {
    let (backup, none) = (Backup::find(store, "the store", None).await?, BTreeSet::new());
    let without = without.iter().copied().collect();
    let placement = Placement::new(&backup, &without, &with_nodes(2)?.nodes, &BTreeSet::new())?;
    let mut attempt = Attempt::plan(store, &backup, &placement, &none).await?;
    attempt.assess_risks(&none).await?;
    let record = attempt.execute(|| 0..0, &|_| {}).await?.context("futile")?;
    complete::run(store, &record, &BTreeMap::new()).await?;
    Ok(serde_json::from_value(record.report)?)
}

async fn world() -> World {
    let mut world = World::new(0, None);
    world.create_cluster().await.unwrap();
    world
}

#[tokio::test]
async fn a_lost_branch_needs_consent_once_it_has_archived_commits() {
    let World { store, sites, .. } = world().await;
    assert_eq!(survey(&store).await.failures(false), [""; 0]);
    let child = &sites[0].branches[&CHILD];
    child.rows.borrow_mut().push(1);
    child.upload(&store).await.unwrap();
    assert!(survey(&store).await.failures(false)[0].contains("--accept-loss"));
}

#[tokio::test]
async fn layers_without_any_archive_need_consent() {
    let mut world = world().await;
    // The pageserver of the first shard.
    for _ in 0..20 {
        world.processes[0].step();
    }
    assert!(survey(&world.store).await.failures(false)[0].contains("none of its WAL is archived"));
}

#[tokio::test]
async fn a_branch_that_the_backup_missed_needs_consent() {
    let World { store, mut sites, .. } = world().await;
    let state = &mut sites[0].state;
    let (tenant, name) = (TENANT, "child".parse().unwrap());
    apply(state, Command::DeleteBranch { tenant, name }).unwrap();
    apply(
        state,
        Command::TimelineDeleted {
            tenant,
            timeline: CHILD,
        },
    )
    .unwrap();
    backups::write(&store, state.version().unwrap(), &state.encode().unwrap())
        .await
        .unwrap();
    assert!(survey(&store).await.failures(false)[0].contains(&CHILD.to_string()));
}

#[tokio::test]
async fn a_corrupt_record_matters_only_without_a_later_backup() {
    let World { store, sites, .. } = world().await;
    sites[0].branches[&MAIN].upload(&store).await.unwrap();
    let record = recover(&store, 2).await.unwrap();
    let path = lakebed_storage_format::recovery::outcome_path("c", record.epoch);
    store.put(&path, "corrupt".into()).await.unwrap();
    let state = decode(&record.state).unwrap();
    recoveries::delete_set_aside(&store, &state).await.unwrap();
    assert_eq!(survey(&store).await.branches[0].last_lsn, Some(CHILD_START));
    store
        .delete(&backups::path(state.version().unwrap()))
        .await
        .unwrap();
    assert!(Backup::find(&store, "the store", None).await.is_err());
}

#[tokio::test]
async fn a_tenant_in_reach_of_released_controllers_is_named_in_a_warning() {
    for (is_released, without, is_exposed) in [
        (true, &[TENANT][..], true),
        (true, &[], false),
        (false, &[TENANT], false),
    ] {
        let World { store, .. } = world().await;
        match is_released {
            true => store
                .put("control/c/pulse", "0123456789abcdef\n".into())
                .await
                .unwrap(),
            false => backups::pulse(&store, "c").await.unwrap(),
        }
        let warnings = recover_without(&store, without).await.unwrap().warnings.concat();
        assert_eq!(warnings.contains("left out: acme."), is_exposed, "{warnings}");
    }
}

#[tokio::test]
async fn wal_that_was_deleted_while_its_tenant_was_left_out_needs_consent() {
    let World { store, sites, .. } = world().await;
    sites[0].branches[&MAIN].upload(&store).await.unwrap();
    recover_without(&store, &[TENANT]).await.unwrap();
    assert_eq!(survey(&store).await.failures(false), [""; 0]);
    store
        .delete_below(&format!("tenants/{TENANT}/wal"))
        .await
        .unwrap();
    assert!(survey(&store).await.failures(false)[0].contains("has been deleted since"));
}

#[tokio::test]
async fn a_lost_or_torn_difference_stops_a_recovery_and_is_found_by_a_scrub() {
    use lakebed_storage_format::control::seal_part;

    let World { store, sites, .. } = world().await;
    let mut whole = Replicated::from(sites[0].state.clone());
    let (mut records, mut predecessor, mut parts) = (vec![whole.encode().unwrap()], None, Vec::new());
    for _ in 0..3 {
        let entry = LogEntry::Command(Box::new(lakebed_placement::Stamped {
            at_unix_micros: 1,
            command: lakebed_placement::Change::SkipGenerations.into(),
        }));
        whole.apply(&entry).unwrap();
        records.push(entry.encode().unwrap());
        let (object, checksum) = seal_part(predecessor, &std::mem::take(&mut records));
        let version = whole.state().version().unwrap();
        predecessor = Some((version.revision, checksum));
        store
            .put(&backups::path(version), object.clone().into())
            .await
            .unwrap();
        parts.push((backups::path(version), object));
    }
    let options = lakebed_scrub::Options {
        tenant: None,
        deep: false,
        delete_orphans: false,
        grace: Default::default(),
    };
    let finds = async |path: &str| {
        let report = lakebed_scrub::scrub(&store, &options).await.unwrap();
        report.findings.iter().any(|finding| finding.path == path)
    };
    for (at, (path, object)) in parts.iter().enumerate() {
        for length in [0, object.len() - 1] {
            store.put(path, object[..length].to_vec().into()).await.unwrap();
            assert!(Backup::find(&store, "the store", None).await.is_err(), "{path}");
            assert!(finds(path).await);
        }
        if at < 2 {
            store.delete(path).await.unwrap();
            assert!(Backup::find(&store, "the store", None).await.is_err() && finds(path).await);
        }
        store.put(path, object.clone().into()).await.unwrap();
        assert!(!finds(path).await);
    }
    let backup = Backup::find(&store, "the store", None).await.unwrap();
    assert_eq!(backup.state, *whole.state());
    recover_without(&store, &[]).await.unwrap();
}

#[tokio::test]
async fn tables_pass_through_a_recovery_even_if_their_tenant_is_left_out() {
    for without in [&[][..], &[TENANT]] {
        let World { store, sites, .. } = world().await;
        let mut whole = Replicated::from(sites[0].state.clone());
        let branch = BranchRef {
            tenant: TENANT,
            name: "main".parse().unwrap(),
            timeline: MAIN,
        };
        let operation = Operation::new(OperationId(1), branch, Kind::Activation, 1);
        let change = TableChange::Operation(Box::new(OperationChange::new(operation, None)));
        whole
            .apply(&LogEntry::Tables {
                at_unix_micros: 1,
                change,
            })
            .unwrap();
        backups::write(&store, whole.state().version().unwrap(), &whole.encode().unwrap())
            .await
            .unwrap();

        recover_without(&store, without).await.unwrap();
        let backup = Backup::find(&store, "the store", None).await.unwrap();
        let backup = backup.left_out(&BTreeSet::new()).unwrap().unwrap_or(backup);
        assert_eq!((backup.version.epoch, &backup.tables), (1, whole.tables()));
    }
}

#[tokio::test]
async fn the_slot_of_a_follower_that_is_not_recovered_is_named_in_a_warning() {
    let (tenant, timeline) = (TenantId([77; 16]), TimelineId([77; 16]));
    for (is_deleted, without, is_named) in [
        (true, &[][..], true),
        (false, &[tenant], true),
        (false, &[], false),
    ] {
        let World { store, sites, .. } = world().await;
        let mut whole = Replicated::from(sites[0].state.clone());
        let branch = BranchRef {
            tenant,
            name: "main".parse().unwrap(),
            timeline,
        };
        let mut row = Follower::new(
            7,
            "shop".parse().unwrap(),
            branch,
            Default::default(),
            Default::default(),
        );
        row.options.slot = "its_slot".to_owned();
        let create = Command::CreateTenant {
            tenant,
            name: row.tenant_name.clone(),
            branch: row.branch.name.clone(),
            timeline,
            shards: vec![NodeId(2)],
            safekeepers: [NodeId(1)].into(),
            retention: Retention::USUAL,
        };
        let delete = is_deleted.then(|| row.edit(Edit::Delete));
        for change in [FollowerChange::Create(row.into(), create.into())]
            .into_iter()
            .chain(delete)
        {
            let entry = LogEntry::Tables {
                at_unix_micros: 1,
                change: TableChange::Follower(change),
            };
            whole.apply(&entry).unwrap();
        }
        backups::write(&store, whole.state().version().unwrap(), &whole.encode().unwrap())
            .await
            .unwrap();
        let warnings = recover_without(&store, without).await.unwrap().warnings.concat();
        assert_eq!(warnings.contains("its_slot"), is_named, "{warnings}");
    }
}

/// As a release without epochs left it: the old and the new site share the directories of a branch. Each has committed more.
async fn recovered_without_epochs() -> (World, Rc<Branch>, Rc<Branch>) {
    let world = world().await;
    let (
        store,
        Site {
            mut state, branches, ..
        },
    ) = (world.store.clone(), world.sites[0].clone());
    branches[&MAIN].upload(&store).await.unwrap();
    lakebed_placement::recovery::adapt(&mut state, &with_nodes(2).unwrap().nodes, &BTreeSet::new(), 1)
        .unwrap();
    backups::write(&store, state.version().unwrap(), &state.encode().unwrap())
        .await
        .unwrap();
    let new = Branch::new(&state, MAIN, vec![1, 1]);
    new.rows.borrow_mut().push(2);
    branches[&MAIN].rows.borrow_mut().extend([1, 1, 1]);
    (world, branches[&MAIN].clone(), new)
}

#[tokio::test]
async fn a_possibly_late_upload_is_reported_and_not_replayed_onto_the_next_sites_layers() {
    let (world, old, new) = recovered_without_epochs().await;
    let store = &world.store;
    old.upload(store).await.unwrap();
    let report = survey(store).await;
    assert!(report.warnings[0].contains("uploaded late") && report.failures(false).is_empty());

    new.archived.set(new.commit());
    let mut pageserver = world.process(async move |store| new.serve(&store, 0).await);
    let (mut was_rebuilt, mut was_refused) = (false, false);
    // It stores layers, and later deletes the old site's manifest.
    for _ in 0..60 {
        pageserver.step();
        let branch = survey(store).await.branches.remove(0);
        if branch.notes.concat().contains("may contradict") {
            was_rebuilt |= !branch.incomplete;
            was_refused |= branch.incomplete;
        }
    }
    assert_eq!((was_rebuilt, was_refused), (true, true));
}

#[tokio::test]
async fn the_next_sites_layers_are_kept_if_the_earlier_ones_are_unusable() {
    for defect in ["missing WAL", "corrupt WAL", "missing layers"] {
        let (world, old, new) = recovered_without_epochs().await;
        let (store, state) = (&world.store, &world.sites[0].state);
        let store_layers = |branch: Rc<Branch>| {
            for shard in 0..2 {
                let branch = branch.clone();
                let mut pageserver = world.process(async move |store| branch.serve(&store, shard).await);
                let has_ended = tokio::task::unconstrained(async { (0..60).any(|_| pageserver.step()) });
                assert_eq!(has_ended.now_or_never(), Some(false));
            }
        };
        if defect == "missing layers" {
            store_layers(Branch::new(state, MAIN, vec![1, 1]));
            let mut layers = store.list("tenants").await.unwrap();
            layers.retain(|path| path.contains(lakebed_blobstore::paths::LAYERS));
            store.delete_all(layers).await.unwrap();
            old.upload(store).await.unwrap();
        } else {
            store
                .delete_below(&wal_objects::directory(TENANT, MAIN))
                .await
                .unwrap();
            let late = Branch::new(state, MAIN, vec![1, 1]);
            late.rows.borrow_mut().extend([1, 1, 1]);
            late.upload(store).await.unwrap();
        }
        if defect == "corrupt WAL" {
            let first = WalObject {
                begin: START,
                end: Lsn(START.0 + 2 * ROW),
                term: Default::default(),
                node: NodeId(1),
                whole: false,
            };
            let path = format!("{}/{}", wal_objects::directory(TENANT, MAIN), first.name());
            store.put(&path, "corrupt".into()).await.unwrap();
        }
        store_layers(new);

        let report = survey(store).await;
        assert!(report.failures(true).is_empty(), "{defect}: {report:?}");
        assert_eq!(report.branches[0].last_lsn, Some(old.commit()), "{defect}");
        assert!(report.failures(false)[0].contains("may contradict"), "{defect}");
    }
}

#[tokio::test]
async fn a_late_upload_from_before_an_earlier_recovery_is_not_taken() {
    let (World { store, .. }, old, new) = recovered_without_epochs().await;
    new.upload(&store).await.unwrap();
    old.upload(&store).await.unwrap();

    let report = survey(&store).await;
    assert_eq!(report.warnings, [""; 0]);
    assert_eq!(report.branches[0].last_lsn, Some(new.commit()));
    assert!(
        report.failures(false)[0].contains("an earlier recovery had replaced"),
        "{report:?}"
    );
}
