//! A compute's local files are deleted when it stops, and can be encrypted.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lakebed_pgtest::{Installation, SmallDisk, run, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::{Compute, Shape, Tier};
use rustix::io::Errno;
use rustix::process::Signal;

use crate::endpoints::Hosted;

pub const DISK_BYTES: u64 = 400 << 20;
const ENCRYPT: &str = "--encrypt-scratch";

fn is_on_disk(mount: &Path, text: &str) -> bool {
    run(Command::new("sync").arg("-f").arg(mount));
    let mut grep = Command::new("grep");
    let found = grep
        .args(["-qzF", text])
        .arg(mount.with_extension("ext4"))
        .status()
        .unwrap();
    assert!(matches!(found.code(), Some(0 | 1)), "{found}");
    found.success()
}

/// A link to one of a compute's files, which outlives their deletion.
pub fn witness(compute: &Path, link: PathBuf) -> PathBuf {
    fs::hard_link(compute.join("data/PG_VERSION"), &link).unwrap();
    assert!(!has_lost_its_key(&link));
    link
}

pub fn has_lost_its_key(witness: &Path) -> bool {
    fs::read(witness).is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::NOKEY))
}

fn has_scratch(compute: &Path) -> bool {
    ["data", "tablespaces", "discarded"]
        .iter()
        .any(|name| compute.join(name).exists())
}

#[test]
fn primaries_and_replicas_encrypt_their_files_and_delete_them() {
    let tier = Tier::start(&Shape {
        safekeepers: 1,
        shards: 1,
        ..Shape::default()
    });
    let mount = tier.home().join("plain");
    let _disk = SmallDisk::ext4(&mount, DISK_BYTES);
    let plain = mount.join("primary");
    let compute = tier.compute_with("main", "plain/primary", &[]);
    let refused = Compute::try_start(
        &Installation::default_15(),
        &tier.connect("main"),
        &mount.join("refused"),
        &[ENCRYPT],
    );
    let refused = refused.unwrap_err();
    assert!(refused.contains("tune2fs -O encrypt"), "{refused}");
    // The refusal has fenced nothing.
    compute.sql(&["create table t as select 'in-the-clear' v", "checkpoint"]);
    assert!(is_on_disk(&mount, "in-the-clear"));
    compute.stop();
    assert!(!has_scratch(&plain) && plain.join("postgres.log").exists());

    let mount = tier.home().join("disk");
    let _disk = SmallDisk::ext4_with_encryption(&mount, DISK_BYTES);
    let [primary, replica] = ["primary", "replica"].map(|name| mount.join(name));
    let killed = tier.compute_with("main", "disk/primary", &[ENCRYPT]);
    let of_killed = witness(&primary, mount.join("of-killed"));
    killed.kill();
    let compute = tier.compute_with("main", "disk/primary", &[ENCRYPT]);
    assert!(has_lost_its_key(&of_killed));
    compute.sql(&["insert into t values ('under-the-key')", "checkpoint"]);
    let follower = tier.compute_with("main", "disk/replica", &[ENCRYPT, "--replica"]);
    crate::replica::catch_up(&follower, &compute);
    assert_eq!(follower.sql(&["select max(v) from t"]), "under-the-key");
    assert!(!is_on_disk(&mount, "under-the-key"));
    for (compute, directory) in [(follower, replica), (compute, primary)] {
        let link = witness(&directory, directory.with_extension("link"));
        compute.stop();
        assert!(!has_scratch(&directory) && has_lost_its_key(&link));
    }
}

#[test]
fn an_agent_removes_the_files_and_keys_of_its_computes() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        agent: format!(
            "encrypt_scratch = true\npg_bin = '{}'",
            Installation::default_15().bin_dir.display()
        ),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "p101", "g1"]);
    let mount = cluster.path("a1");
    let disk = SmallDisk::ext4_with_encryption(&mount, DISK_BYTES);
    cluster.up("a1");
    cluster.wait_for("the agent", |status| status["agents"][0]["name"] == "a1");
    let mut cluster = Hosted::on(cluster);
    let home = mount.join("computes/acme@main");

    let of_fenced = witness(&home, mount.join("of-fenced"));
    let by_hand = cluster.compute("acme/main");
    wait_until("the files of the fenced compute to be removed", || {
        !has_scratch(&home) && has_lost_its_key(&of_fenced)
    });
    by_hand.stop();
    wait_until("the endpoint to wake", || cluster.try_client("acme-main").is_ok());

    let of_killed = witness(&home, mount.join("of-killed"));
    cluster.process("a1").signal_host(Signal::KILL);
    cluster.0.take("a1").wait();
    // As if its branch had been deleted meanwhile: no compute starts there again.
    let orphan = home.with_file_name("acme@gone");
    fs::rename(&home, &orphan).unwrap();
    wait_until("the compute to exit", || {
        fs::File::open(orphan.join("lock")).unwrap().try_lock().is_ok()
    });
    cluster.0.up("a1");
    wait_until("the files of the killed compute to be removed", || {
        !has_scratch(&orphan) && has_lost_its_key(&of_killed)
    });

    wait_until("the endpoint to wake", || cluster.try_client("acme-main").is_ok());
    let of_stopped = witness(&home, mount.join("of-stopped"));
    assert!(cluster.0.take("a1").stop().success());
    assert!(!has_scratch(&home) && has_lost_its_key(&of_stopped));
    drop(disk);
}
