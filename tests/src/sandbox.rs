//! Runs a test again in private network, mount and process namespaces.
//!
//! The network has no route outside, and temporary files are in memory. When the calling thread ends, even by `kill -9`, the
//! kernel removes every process, mount and link.

use std::path::Path;
use std::process::{Command, Stdio};

/// Exists only in a sandbox.
const TEMPORARY: &str = "/run/lakebed-sandbox";

/// The test's own address on the bridge, at which hosts reach it as [`NAME`].
pub const ADDRESS: &str = "10.77.0.1";
/// See [`ADDRESS`].
pub const NAME: &str = "hub.test";

/// Names resolve from `/etc/hosts` alone. The shell remains process 1, to reap orphans.
const INIT: &str = r#"
mount -t tmpfs -o mode=755 none /run
mount -t tmpfs none /dev/shm
mkdir -m 1777 "$TMPDIR"
echo 'hosts: files' >/run/nsswitch.conf
touch /run/hosts
mount --bind /run/nsswitch.conf /etc/nsswitch.conf
mount --bind /run/hosts /etc/hosts
ip link set lo up
ip link add hub address 02:00:00:00:00:01 up type bridge
ip address add "$0/24" dev hub
"$@" &
wait $!
"#;

/// A command that runs the test with this full name in a new sandbox. It needs root.
pub fn command(test: &str) -> Command {
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig=KILL", "unshare", "--kill-child"])
        .args(["--net", "--mount", "--pid", "--ipc", "--mount-proc"])
        .args(["sh", "-ec", INIT, ADDRESS])
        .arg(std::env::current_exe().expect("this test's path"))
        .args([test, "--exact", "--include-ignored", "--nocapture"])
        .env("TMPDIR", TEMPORARY)
        .envs([("NO_PROXY", "*"), ("no_proxy", "*")])
        .stdin(Stdio::null());
    command
}

/// Whether this process runs in a sandbox.
pub fn is_inside() -> bool {
    Path::new(TEMPORARY).exists()
}
