//! The reason of a failed start, from the compute through its agent to the leader.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::Hosted;

#[test]
fn an_endpoint_leaves_a_failing_host_but_not_for_the_words_in_its_settings() {
    let mut cluster = Hosted::start(&["a1"]);
    // The shim refuses a script in place of the server.
    let binaries = cluster.path("wrapper");
    let script = format!(
        "#!/bin/sh\nexec '{}/postgres' \"$@\"\n",
        cluster.settings.postgres.bin_dir.display()
    );
    fs::create_dir(&binaries).unwrap();
    fs::write(binaries.join("postgres"), script).unwrap();
    fs::set_permissions(binaries.join("postgres"), fs::Permissions::from_mode(0o755)).unwrap();
    cluster.0.settings.agent = format!("pg_bin = '{}'", binaries.display());
    cluster.0.add(&["a2"]);
    cluster.wait_for("a2", |status| status["agents"][1].is_object());

    // It is first placed on the agent that runs nothing.
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.run(&["endpoint", "start", "acme-dev"]);
    assert!(cluster.process("a2").log().contains("refusing to start"));
    assert_eq!(cluster.show("acme-dev")["agent"], "a1");

    cluster.sql(
        "acme-main",
        "alter system set shared_preload_libraries = 'Too many open files'",
    );
    cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
    cluster.refuses(&["endpoint", "start", "acme-main"], "Too many open files");
    cluster.wait_for_endpoint("acme-main", "its failure", |row| row["state"] == "failed");
    assert_eq!(cluster.show("acme-main")["agent"], "a1");
}
