//! Deletions that a backup has missed, or that it still shows.

use std::fs;

use lakebed_pgtest::wait_until;

use super::{copy, files, forget_pulse, lose_all, recover, small_cluster, start_all, tenant_directory};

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
    cluster.run(&scrub);
    assert_eq!(stored(), 1);
    assert_eq!(cluster.compute("acme/main").sql(&["select 1"]), "1");
}
