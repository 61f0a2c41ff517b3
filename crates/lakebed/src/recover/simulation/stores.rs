//! Surveys of particular stores.

use super::*;

async fn survey(store: &BlobStore) -> Report {
    let backup = Backup::find(store, "the store", None).await.unwrap();
    let placement = Placement::offline(&backup.state, &BTreeSet::new());
    Attempt::plan(store, &backup, &placement, &BTreeSet::new())
        .await
        .unwrap()
        .report()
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
async fn a_branch_that_the_backup_missed_is_named() {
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
    assert!(survey(&store).await.warnings[0].contains(&CHILD.to_string()));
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

/// As a release without epochs left it: both sites' WAL is in one directory.
#[tokio::test]
async fn a_late_upload_from_before_an_earlier_recovery_is_not_taken() {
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
    new.upload(&store).await.unwrap();
    branches[&MAIN].rows.borrow_mut().extend([1, 1, 1]);
    branches[&MAIN].upload(&store).await.unwrap();

    let report = survey(&store).await;
    assert_eq!(report.branches[0].last_lsn, Some(new.commit()));
    assert!(
        report.failures(false)[0].contains("an earlier recovery had replaced"),
        "{report:?}"
    );
}
