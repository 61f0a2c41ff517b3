//! The reason of a failed start, from the compute through its agent to the leader.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::Hosted;

#[test]
fn an_endpoint_leaves_a_failing_host_and_its_error_names_each_host() {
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

    // Another host might have the library.
    cluster.sql("acme-main", "alter system set shared_preload_libraries = absent");
    cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
    let of_command = cluster.refusal(&["endpoint", "start", "acme-main"]);
    let of_login = cluster.try_client("acme-main").err().unwrap();
    for error in [of_command, of_login] {
        for part in [
            "on agent a1: ",
            "could not access file",
            "on agent a2: ",
            "refusing to start",
        ] {
            assert!(error.contains(part), "{part}: {error}");
        }
    }
}
