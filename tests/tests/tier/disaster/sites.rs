//! A site that was given up comes back.

use std::fs;

use lakebed_pgtest::{is_full_run, wait_until};
use lakebed_s3test::S3Server;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::lakebed;
use lakebed_types::Lsn;
use rustix::process::Signal;

use super::{NODES, copy, digest, insert, lose_all, recover, small, small_cluster, start_all};
use crate::load::{self, Load};

#[test]
fn a_frozen_site_that_thaws_after_a_recovery_changes_nothing() {
    // The S3 server takes much processor time, so in a short run the sites share a directory.
    let s3 = is_full_run().then(S3Server::start);
    let mut settings = Settings {
        controllers: 1,
        store: s3.as_ref().map(|s3| S3Server::store(&s3.address, "production")),
        ..Settings::default()
    };
    let all = [&["c1"], &NODES[..]].concat();
    let mut old = Deployment::start(settings.clone(), &NODES);
    let store = old.store();
    settings.store = Some(store.clone());
    old.create_tenant("acme", 2);
    let frozen = old.compute_with("acme/main", &["--lease-ms=10min"]);
    load::prepare(&frozen);
    let load = Load::start(&frozen);
    let (archived, position) = (load.acknowledged(), frozen.position());
    wait_until("the upload", || {
        let status = old.process("s1").status();
        status["timelines"][0]["backup_lsn"]
            .as_str()
            .unwrap()
            .parse::<Lsn>()
            .unwrap()
            >= position
    });
    all.iter().for_each(|name| old.process(name).pause());

    let mut new = Deployment::new(settings);
    all.iter().for_each(|name| new.up(name));
    new.run(&["recover", "--from", &store]);
    // Without the markers, as if each had passed its check before it froze, the old safekeepers keep uploading.
    let variables = lakebed_s3test::CREDENTIALS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let objects = lakebed_blobstore::BlobStore::open_as(&store, Default::default(), variables).unwrap();
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(objects.delete_below("safekeepers"))
        .unwrap();
    all.iter().for_each(|name| old.process(name).resume());

    let compute = new.compute("acme/main");
    for (client, archived) in archived.iter().enumerate() {
        let found = format!(
            "select count(*) >= {archived} and count(*) = max(n) from recorded where client = {client}"
        );
        assert_eq!(compute.sql(&[&found]), "t");
    }
    let records = Load::start(&compute).stop(&compute);
    // The old site gets far ahead of the new one, in its WAL and in its layers.
    load.advance(20);
    insert(&frozen, 1, 50_000);
    load.stop(&frozen);
    frozen.sidecar.signal_host(Signal::KILL);
    for name in ["p101", "p102"] {
        assert!(old.take(name).stop().success());
    }
    old.wait_for("the old controller to step aside", |status| {
        status["problems"].to_string().contains("superseded")
    });

    let content = load::content(&compute);
    compute.stop();
    new.wait_until_uploaded();
    all.iter().for_each(|name| new.destroy(name));
    super::forget_pulse(&new);
    all.iter().for_each(|name| new.up(name));
    new.run(&["recover", "--from", &store]);
    let compute = new.compute("acme/main");
    load::check(&compute, &records);
    assert_eq!(load::content(&compute), content);
    assert_eq!(compute.sql(&["select to_regclass('t') is null"]), "t");
    compute.stop();
    lakebed(&["scrub", &store]);
}

#[test]
fn a_compute_from_before_the_recovery_cannot_write_to_the_new_safekeepers() {
    let mut cluster = small_cluster();
    let mut old = cluster.compute_with("acme/main", &["--lease-ms=10min"]);
    insert(&old, 1, 10);
    let rows = digest(&old);
    cluster.wait_until_uploaded();
    lose_all(&mut cluster);
    start_all(&mut cluster);
    recover(&cluster, &[]);
    assert!(!old.sidecar.wait().success());
    assert_eq!(digest(&cluster.compute("acme/main")), rows);
}

#[test]
fn safekeepers_on_old_snapshots_are_not_taken_for_intact() {
    let mut cluster = small_cluster();
    let write = |cluster: &Deployment, from, to| {
        let compute = cluster.compute("acme/main");
        insert(&compute, from, to);
        let rows = digest(&compute);
        compute.stop();
        cluster.wait_until_uploaded();
        rows
    };
    write(&cluster, 1, 10);
    cluster.take("s1").kill();
    copy(&cluster.path("s1"), &cluster.path("snapshot"));
    cluster.up("s1");
    let rows = write(&cluster, 11, 2000);
    lose_all(&mut cluster);
    fs::rename(cluster.path("snapshot"), cluster.path("s1")).unwrap();
    start_all(&mut cluster);
    cluster.refuses(&["recover", "--from", &cluster.store()], "old copies");

    lose_all(&mut cluster);
    start_all(&mut cluster);
    recover(&cluster, &[]);
    assert_eq!(digest(&cluster.compute("acme/main")), rows);
}

#[test]
fn a_recovery_from_a_copy_neither_contacts_nor_changes_the_original() {
    let mut production = Deployment::start(small(), &["s1", "p101", "p102"]);
    production.create_tenant("acme", 2);
    let names = ["c1", "s1", "p101", "p102"];
    // All first, since they contact each other.
    names.iter().for_each(|name| production.take(name).kill());
    let listeners = names.map(|name| std::net::TcpListener::bind(production.address(name)).unwrap());
    let before = super::files(&production.path("objects"));

    let mut other = Deployment::new(small());
    copy(&production.path("objects"), &other.path("objects"));
    super::forget_pulse(&other);
    start_all(&mut other);
    other.refuses(&["recover", "--from", &production.store()], "but --from is");
    recover(&other, &[]);
    other.run(&["branch", "create", "acme/dev"]);
    assert_eq!(other.status()["backup"]["store"], other.store());
    assert_eq!(super::files(&production.path("objects")), before);
    for listener in listeners {
        listener.set_nonblocking(true).unwrap();
        assert!(listener.accept().is_err(), "{listener:?}");
    }
}

#[test]
fn an_intact_tenant_of_released_controllers_is_recovered_with_a_warning() {
    let mut cluster = small_cluster();
    cluster.destroy("c1");
    let pulse = super::files(&cluster.path("objects/control"))[0].with_file_name("pulse");
    fs::write(&pulse, "0123456789abcdef\n").unwrap();
    fs::File::open(pulse)
        .unwrap()
        .set_modified(std::time::UNIX_EPOCH)
        .unwrap();
    cluster.up("c1");
    for flags in [&["--dry-run"][..], &[]] {
        let report = recover(&cluster, flags);
        assert_eq!(report["branches"][0]["wal"], "safekeepers");
        let tenant = report["branches"][0]["tenant"].as_str().unwrap();
        assert!(
            report["warnings"]
                .to_string()
                .contains(&format!("left out: {tenant}.")),
            "{report}"
        );
    }
}
