//! Stores that lack objects, and recoveries that are interrupted.

use std::fs;

use lakebed_pgtest::wait_until;
use lakebed_tests::lakebed;
use serde_json::{Value, json};

use super::{Manual, digest, files, insert, lose_all, recover, small_cluster, start_all, tenant_directory};

#[test]
fn a_gap_needs_consent_and_does_not_block_other_tenants() {
    let mut cluster = small_cluster();
    cluster.create_tenant("other", 1);
    let (store, wal) = (cluster.store(), tenant_directory(&cluster, "acme").join("wal"));
    let compute = cluster.compute("acme/main");
    // Each step has a segment of its own, so that no later object repeats it.
    let [sound, ..] = [1, 2, 3].map(|n| {
        insert(&compute, n, n);
        compute.sql(&["select pg_switch_wal()", "select txid_current()"]);
        digest(&compute)
    });
    cluster.wait_until_uploaded();
    lose_all(&mut cluster);
    compute.kill();
    let segments: Vec<_> = files(&wal)
        .into_iter()
        .filter(|path| path.to_str().unwrap().ends_with("-w"))
        .collect();
    let second = segments[1].file_name().unwrap().to_str().unwrap();
    for part in files(&wal) {
        if (&second[..16]..&second[17..33]).contains(&&part.file_name().unwrap().to_str().unwrap()[..16]) {
            fs::write(part, "corrupt").unwrap();
        }
    }
    // Only the import's manifest was copied.
    let manifests = files(&wal.with_file_name("shards"));
    let manifests = manifests
        .iter()
        .filter(|path| path.parent().unwrap().ends_with("manifests"));
    manifests.skip(1).for_each(|path| fs::remove_file(path).unwrap());

    start_all(&mut cluster);
    let plan = recover(&cluster, &["--dry-run"]);
    let branch = &plan["branches"][0];
    assert_eq!(
        (&branch["incomplete"], &plan["left_out"][0]["cause"]),
        (&json!(true), &json!("needs_consent"))
    );
    assert!(branch["notes"].to_string().contains("has a gap from"), "{plan}");
    cluster.refuses(&["recover", "--from", &store], "--accept-loss acme");
    let other = cluster.compute("other/main");
    cluster.refuses(&["branch", "create", "acme/dev"], "not recovered yet");

    cluster.refuses(&["tenant", "create", "acme"], "not recovered yet");

    let to = cluster.path("discarded");
    let manual = Manual::of(&cluster, &[("discarded", to.to_str().unwrap())]);
    let report = cluster.json(&manual.accept_loss.and(&[])).remove(0);
    assert_eq!(report["branches"], json!([branch]));
    assert_eq!(digest(&cluster.compute("acme/main")), sound);
    insert(&other, 1, 1);
    assert_eq!(recover(&cluster, &[])["result"], "not_needed");
    assert!(lakebed(&["scrub", &store]).contains("set it aside"));

    // The WAL after the gap can be read until the hold ends.
    files(&wal)
        .iter()
        .filter(|path| fs::read(path).unwrap() == b"corrupt")
        .for_each(|path| fs::remove_file(path).unwrap());
    let extract = manual.read_earlier_epoch.and(&[]);
    assert_eq!(cluster.json(&extract)[0]["end_lsn"], branch["discarded_to_lsn"]);
    cluster.run(&manual.end_hold.and(&[]));
    wait_until("the earlier epoch and the holds to be deleted", || {
        ["objects/tenants", "objects/holds"]
            .iter()
            .all(|directory| files(&cluster.path(directory)).is_empty())
    });
    lakebed(&["scrub", &store, "--deep"]);
}

#[test]
fn a_tenant_that_was_left_out_survives_a_second_disaster() {
    let mut cluster = small_cluster();
    let (store, shards) = (cluster.store(), tenant_directory(&cluster, "acme").join("shards"));
    let compute = cluster.compute("acme/main");
    insert(&compute, 1, 100);
    let rows = digest(&compute);
    compute.stop();
    cluster.wait_until_uploaded();
    lose_all(&mut cluster);
    let layers = files(&shards)[0].parent().unwrap().to_owned();
    fs::rename(&layers, cluster.path("layers")).unwrap();
    start_all(&mut cluster);
    cluster.refuses(&["recover", "--from", &store, "--accept-loss=acme"], "is missing");
    recover(&cluster, &["--without=acme", "--hold=0"]);
    assert!(
        cluster.status()["waiting_for"]
            .to_string()
            .contains("acme is not recovered yet")
    );

    lose_all(&mut cluster);
    fs::rename(cluster.path("layers"), &layers).unwrap();
    start_all(&mut cluster);
    recover(&cluster, &[]);
    assert_eq!(digest(&cluster.compute("acme/main")), rows);
    cluster.refuses(
        &["recover", "--from", &store, "--abandon=acme"],
        "no recovery has left out",
    );
}

#[test]
fn an_interrupted_recovery_is_completed_and_the_cluster_works_in_its_epoch() {
    let mut cluster = small_cluster();
    let store = cluster.store();
    let compute = cluster.compute("acme/main");
    insert(&compute, 1, 100);
    let rows = digest(&compute);
    compute.stop();
    cluster.wait_until_uploaded();
    lose_all(&mut cluster);
    start_all(&mut cluster);
    // The first step after the record fails.
    fs::write(cluster.path("objects/holds"), "").unwrap();
    cluster.refuses(&["recover", "--from", &store], "holds");
    fs::remove_file(cluster.path("objects/holds")).unwrap();
    fs::remove_dir_all(cluster.path("objects/tenants")).unwrap();
    let report: Value = recover(&cluster, &[]);
    assert_eq!(report["branches"][0]["wal"], "object_store", "{report}");

    // A restore by hand, although the old site uploaded the newest object.
    cluster.destroy("s1");
    cluster.destroy("p101");
    let to = cluster.path("s1");
    let manual = Manual::of(&cluster, &[("/var/lib/lakebed/safekeeper", to.to_str().unwrap())]);
    cluster.run(&manual.rebuild_safekeeper.and(&[]));
    cluster.up_all(&["s1", "p101"]);
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.run(&["tenant", "split", "acme", "2"]);
    for branch in ["acme/main", "acme/dev"] {
        let compute = cluster.compute(branch);
        assert_eq!(digest(&compute), rows);
        compute.stop();
    }
    cluster.run(&["tenant", "delete", "acme", "--purge"]);
    wait_until("the purge", || {
        ["objects/tenants", "objects/epochs"]
            .iter()
            .all(|directory| files(&cluster.path(directory)).is_empty())
    });
}
