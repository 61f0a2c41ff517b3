//! A branch that starts very often accumulates nothing, also beside nodes of the first release.

use std::path::PathBuf;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};

/// Enough for one fold, and few enough for no second one.
const STARTS: usize = 140;
const COUNT: &str = "select count(*) from starts";
const INSERT: &str = "insert into starts default values";
/// A control file is larger than this once its history is due for a fold.
const LONG_BYTES: u64 = 128 * 16;

fn control_bytes(cluster: &Deployment, safekeeper: &str) -> u64 {
    let mut timelines = std::fs::read_dir(cluster.path(safekeeper).join("timelines")).unwrap();
    let control = timelines.next().unwrap().unwrap().path().join("control");
    control.metadata().unwrap().len()
}

fn restart(cluster: &mut Deployment, name: &str, release: Option<&PathBuf>) {
    assert!(cluster.take(name).stop().success(), "{name}");
    up(cluster, name, release);
}

fn up(cluster: &mut Deployment, name: &str, release: Option<&PathBuf>) {
    cluster.settings.released = release.cloned();
    cluster.up(name);
    cluster.settings.released = None;
    wait_until("the node to be healthy", || {
        cluster.process(name).health().0 == 200
    });
}

#[test]
#[ignore = "compiles the first release and starts 140 computes: run ./test --full"]
fn terms_are_folded_after_the_upgrade_and_nothing_else_accumulates() {
    let released = lakebed_tests::released_build("42762df");
    let settings = Settings {
        controllers: 1,
        released: Some(released.clone()),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "s2", "s3", "p101"]);
    cluster.create_tenant("acme", 1);
    let first = cluster.compute("acme/main");
    first.sql(&["create table starts ()"]);
    first.stop();
    for name in ["c1", "s1", "s2", "p101"] {
        restart(&mut cluster, name, None);
    }
    let start = |cluster: &Deployment| {
        let compute = cluster.compute_with("acme/main", &["--prewarm=on"]);
        compute.sql(&[INSERT]);
        compute.stop();
    };
    for _ in 0..STARTS {
        start(&cluster);
    }
    assert!(
        control_bytes(&cluster, "s1") > LONG_BYTES,
        "s3 is not upgraded yet"
    );
    wait_until("layers to be compacted and leases released", || {
        let timeline = &cluster.process("p101").status()["timelines"][0];
        let small =
            timeline["layers"].as_u64().unwrap() < 40 && timeline["layer_bytes"].as_u64().unwrap() < 8 << 20;
        small && timeline["leases"].as_array().unwrap().is_empty()
    });

    restart(&mut cluster, "s3", None);
    cluster.wait_for("the upgrade", |status| status["protocol"].as_u64() > Some(1));
    assert!(cluster.take("s3").stop().success());
    let mut rows = STARTS;
    wait_until("a start to fold the history", || {
        start(&cluster);
        rows += 1;
        control_bytes(&cluster, "s1") < LONG_BYTES
    });

    // A safekeeper of the first release refuses the folded history and keeps its own.
    up(&mut cluster, "s3", Some(&released));
    let compute = cluster.compute("acme/main");
    let third = || compute.status()["safekeepers"][2].clone();
    wait_until("s3 to refuse", || third()["phase"] == "Refused");
    compute.sql(&[INSERT]);
    assert!(control_bytes(&cluster, "s3") > LONG_BYTES);
    restart(&mut cluster, "s3", None);
    assert!(cluster.take("s1").stop().success());
    compute.sql(&[INSERT]);
    compute.stop();

    // The first release works with a history that all members have folded alike.
    restart(&mut cluster, "s2", Some(&released));
    cluster.settings.released = Some(released);
    let compute = cluster.compute("acme/main");
    assert_eq!(compute.sql(&[INSERT, COUNT]), (rows + 3).to_string());
}
