//! Snapshots after the loss of every disk.

use super::*;

#[test]
fn a_snapshot_and_its_schedule_are_recovered() {
    let mut cluster = small_cluster();
    let compute = cluster.compute("acme/main");
    insert(&compute, 1, 100);
    let rows = digest(&compute);
    cluster.run(&["snapshot", "create", "acme/main", "--name=launch"]);
    insert(&compute, 101, 200);
    cluster.run(&["snapshot", "schedule", "acme/main", "--monthly=2"]);
    wait_until("the scheduled snapshot", || {
        let all = cluster.json(&["snapshot", "list", "--tenant=acme"]);
        all.len() >= 2 && all.iter().all(|snapshot| snapshot["state"] == all[0]["state"])
    });
    // It returns once the backup has everything before it.
    cluster.run(&["branch", "rename", "acme/launch", "first"]);
    compute.kill();
    lose_all(&mut cluster);
    start_all(&mut cluster);
    recover(&cluster, &[]);

    assert_eq!(
        cluster.json(&["snapshot", "schedule", "acme/main"])[0]["monthly"],
        2
    );
    assert!(
        cluster
            .run(&["operation", "list", "--tenant=acme"])
            .contains("rename")
    );
    cluster.refuses(&["config", "set", "acme/first", "work_mem=1MB"], "read-only");
    cluster.run(&["snapshot", "restore", "acme/first"]);
    assert_eq!(digest(&cluster.compute("acme/main")), rows);
}
