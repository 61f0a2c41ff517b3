//! Deletions that a backup has missed, or that it still shows.

use std::fs;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::Deployment;

use super::{
    SMALL, copy, digest, files, forget_pulse, insert, lose_all, recover, small, small_cluster, start_all,
    tenant_directory,
};

#[test]
fn nothing_expires_during_the_hold() {
    let mut cluster = small_cluster();
    lose_all(&mut cluster);
    cluster.settings.controller += "delete_grace_s = 1\n";
    start_all(&mut cluster);
    let until = recover(&cluster, &[])["hold_until"].as_str().unwrap().to_owned();
    assert!(cluster.status()["waiting_for"].to_string().contains(&until));
    cluster.run(&["branch", "create", "acme/deleted"]);
    cluster.run(&["branch", "delete", "acme/deleted"]);
    cluster.run(&["branch", "create", "acme/expired", "--ttl=1s"]);
    let connect = format!("--connect={}", cluster.connect("acme"));
    let counts = || {
        [
            &["branch", "list", &connect][..],
            &["branch", "list", "--deleted", &connect],
        ]
        .map(|list| cluster.json(list).len())
    };
    // The leader's pulse is ten seconds apart, which is time enough for both.
    let pulse = || {
        fs::read(
            files(&cluster.path("objects/control"))
                .iter()
                .find(|path| path.ends_with("pulse"))?,
        )
        .ok()
    };
    for _ in 0..2 {
        let last = pulse();
        wait_until("the leader's next pulse", || pulse() != last);
    }
    assert_eq!(counts(), [2, 1]);
    recover(&cluster, &["--end-hold"]);
    wait_until("the expiry and the purge", || counts() == [1, 0]);
}

#[test]
fn a_purge_waits_until_a_backup_has_it() {
    let cluster = small_cluster();
    let (objects, control) = (
        tenant_directory(&cluster, "acme"),
        cluster.path("objects/control"),
    );
    let mut before = files(&objects.join("shards"));
    // Uploads in progress.
    before.retain(|path| !path.to_string_lossy().contains('#'));
    fs::rename(&control, cluster.path("control")).unwrap();
    // The leader may create the directory again in between.
    while fs::write(&control, "").is_err() {
        let _ = fs::remove_dir_all(&control);
    }
    let mut purge = cluster
        .command(&["tenant", "delete", "acme", "--purge"])
        .spawn()
        .unwrap();
    cluster.wait_for("the purge to wait", |status| {
        status["waiting_for"].to_string().contains("not in a backup")
    });
    assert!(before.iter().all(|path| path.exists()));
    fs::remove_file(&control).unwrap();
    wait_until("the purge", || files(&objects).is_empty());
    purge.wait().unwrap();
}

#[test]
fn branches_that_a_backup_missed_are_deleted_with_their_parent_or_by_a_scrub() {
    let mut cluster = small_cluster();
    let (control, older) = (cluster.path("objects/control"), cluster.path("older"));
    let shard = tenant_directory(&cluster, "acme").join("shards/0-1/timelines");
    let stored = || {
        let timelines = fs::read_dir(&shard).unwrap().flatten();
        timelines
            .filter(|timeline| !files(&timeline.path()).is_empty())
            .count()
    };
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.stop("c1");
    copy(&control, &older);
    cluster.up("c1");
    for (name, parent) in [
        ("acme/child", "dev"),
        ("acme/grandchild", "child"),
        ("acme/sibling", "main"),
    ] {
        cluster.run(&["branch", "create", name, "--from", parent]);
    }
    let archive = tenant_directory(&cluster, "acme").join("wal");
    wait_until("an archive of each branch", || {
        let mut objects = files(&archive);
        objects.retain(|path| !path.to_string_lossy().contains('#'));
        objects.dedup_by(|a, b| a.parent() == b.parent());
        objects.len() == 5
    });
    cluster.destroy("c1");
    fs::remove_dir_all(&control).unwrap();
    fs::rename(older, control).unwrap();
    forget_pulse(&cluster);
    cluster.up("c1");
    recover(&cluster, &[]);
    assert_eq!(stored(), 5);

    let scrub = ["scrub", &cluster.store(), "--delete-unknown", "--grace-s=0"];
    cluster.refuses(&scrub, "during a recovery's hold");
    recover(&cluster, &["--end-hold"]);
    cluster.run(&["branch", "delete", "acme/dev", "--purge"]);
    wait_until("the purge", || stored() == 2);
    let on_safekeeper = || fs::read_dir(cluster.path("s1/timelines")).unwrap().count();
    wait_until("the safekeeper's purge", || on_safekeeper() == 4);
    cluster.run(&scrub);
    assert_eq!(on_safekeeper(), 1);
    assert_eq!(stored(), 1);
    assert_eq!(cluster.compute("acme/main").sql(&["select 1"]), "1");
}

#[test]
fn a_purged_backup_is_trimmed_and_serves_its_children_through_a_split_and_a_recovery() {
    let mut settings = small();
    settings.pageserver += "lease_s = 10\nrewind_s = 0\nidle_s = 1\n";
    let mut cluster = Deployment::start(settings, &SMALL[1..]);
    cluster.create_tenant("acme", 1);
    let compute = cluster.compute("acme/main");
    let [(early, first_rows), (late, rows)] = [0, 100].map(|from| {
        insert(&compute, from, from + 99);
        (
            compute.sql(&["select pg_current_wal_flush_lsn()"]),
            digest(&compute),
        )
    });
    // Random, so that it takes 3 MB however it is compressed.
    compute.sql(&["create table mistake as select array_agg(gen_random_uuid()) from generate_series(1, 200000) n group by n / 100"]);
    compute.stop();
    cluster.wait_until_uploaded();
    let old = cluster.json(&["branch", "show", "acme/main"])[0]["timeline"]
        .as_str()
        .unwrap()
        .to_owned();
    let stored = |directory: &std::path::Path| -> u64 {
        let own = files(directory)
            .into_iter()
            .filter(|path| path.to_string_lossy().contains(&old));
        own.filter_map(|path| Some(path.metadata().ok()?.len())).sum()
    };
    cluster.run(&["restore", "acme/main", "--at", &late, "--keep-as=old"]);
    let shards = tenant_directory(&cluster, "acme").join("shards");
    // Only what the current manifest names.
    let layer_bytes = || {
        let status = cluster.process("p101").status();
        let own = status["timelines"]
            .as_array()
            .unwrap()
            .iter()
            .find(|found| found["timeline"] == old);
        own.unwrap()["layer_bytes"].as_u64().unwrap()
    };
    // A branch at the head makes the shard ingest and flush all of it.
    cluster.run(&["branch", "create", "acme/head", "--from=old"]);
    let whole = layer_bytes();
    cluster.refuses(&["branch", "delete", "acme/old"], "--keep-children");
    cluster.run(&["branch", "delete", "acme/old", "--keep-children", "--purge"]);
    cluster.refuses(&["branch", "undelete", "acme/old"], "can be restored");
    cluster.run(&["branch", "delete", "acme/head", "--purge"]);
    wait_until("the mistake to leave object storage", || {
        stored(&shards) < whole - 2_500_000
    });
    println!(
        "the backup's layers took {whole} bytes, and now {}",
        stored(&shards)
    );

    cluster.run(&["tenant", "split", "acme", "2"]);
    cluster.wait_until_healthy();
    lose_all(&mut cluster);
    start_all(&mut cluster);
    recover(&cluster, &[]);
    recover(&cluster, &["--end-hold"]);
    cluster.wait_until_healthy();
    cluster.run(&["scrub", &cluster.store(), "--deep"]);
    cluster.refuses(&["branch", "undelete", "acme/old"], "can be restored");
    cluster.run(&["branch", "create", "acme/early", "--at", &early]);
    for (branch, expected) in [("acme/early", first_rows), ("acme/main", rows)] {
        let compute = cluster.compute(branch);
        assert_eq!(digest(&compute), expected);
        compute.stop();
    }
    cluster.run(&["branch", "delete", "acme/early", "--purge"]);
    cluster.run(&["branch", "detach", "acme/main"]);
    wait_until("the timeline to follow its last child", || {
        stored(&cluster.path("objects/epochs")) == 0
    });
}
