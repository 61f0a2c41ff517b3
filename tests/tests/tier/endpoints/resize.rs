//! Limits that change while a compute runs, and minimums.

use std::fs;
use std::path::{Path, PathBuf};

use lakebed_pgtest::wait_until;
use lakebed_proto::v1::controller_client::ControllerClient;
use lakebed_proto::{connect, v1};

use super::{Hosted, value};

/// The directories of the compute's groups that a process is in.
pub(super) fn groups(pid: &str) -> Vec<PathBuf> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let directory = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        Some(Path::new("/sys/fs/cgroup").join(controllers).join(path))
    };
    let own = groups.lines().filter(|line| line.ends_with("-acme@main"));
    own.filter_map(directory).collect()
}

/// The lowest number in these files of those groups.
pub(super) fn limit(pid: &str, files: &[&str]) -> Option<u64> {
    let read = |path: PathBuf| {
        fs::read_to_string(path)
            .ok()?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    };
    groups(pid)
        .iter()
        .flat_map(|group| files.iter().filter_map(|file| read(group.join(file))))
        .min()
}

#[test]
fn limits_change_under_a_session_but_not_to_less_than_it_needs() {
    const CPU: &[&str] = &["cpu.cfs_quota_us", "cpu.max"];
    const MEMORY: &[&str] = &["memory.limit_in_bytes", "memory.max", "memory.high"];
    let cluster = Hosted::start(&["a1"]);
    let notices = || cluster.show("acme-main")["notices"].to_string();
    let mut client = cluster.client("acme-main");
    let pid = value(&mut client, "select pg_backend_pid()");
    cluster.update("acme-main", &["--cpus=0.9", "--memory=2GiB", "--min-cpus=0.5"]);
    let is_unavailable = || {
        ["cannot create", "Delegate=yes"]
            .iter()
            .any(|reason| notices().contains(reason))
    };
    wait_until("the first limits", || {
        (limit(&pid, CPU), limit(&pid, MEMORY)) == (Some(90_000), Some(2 << 30)) || is_unavailable()
    });
    if is_unavailable() {
        println!("this machine does not delegate control groups: {}", notices());
        assert!(notices().contains("limits are not applied"));
        return;
    }
    assert!(matches!(
        limit(&pid, &["cpu.shares", "cpu.weight"]),
        Some(1536 | 150)
    ));
    cluster.update("acme-main", &["--cpus=none", "--set=shared_buffers=256MB"]);
    wait_until("no processor limit", || limit(&pid, CPU).is_none());
    assert_eq!(value(&mut client, "select pg_backend_pid()"), pid);

    cluster.run(&["endpoint", "restart", "acme-main"]);
    let mut client = cluster.client("acme-main");
    let pid = value(&mut client, "select pg_backend_pid()");
    let wait_for_memory = |bytes| {
        wait_until("the memory limit", || {
            let with_swap = limit(&pid, &["memory.memsw.limit_in_bytes"]);
            limit(&pid, MEMORY) == Some(bytes) && with_swap.is_none_or(|with_swap| with_swap == bytes)
        });
    };
    // The kernel would accept this, and kill the compute once it had used its buffers.
    cluster.update("acme-main", &["--memory=256MiB"]);
    wait_until("the reason", || notices().contains("the compute needs"));
    wait_for_memory(2 << 30);
    for gib in [1, 3] {
        cluster.update("acme-main", &[&format!("--memory={gib}GiB")]);
        wait_for_memory(gib << 30);
    }
    wait_until("no notice", || !notices().contains("applied"));
    assert_eq!(value(&mut client, "select pg_backend_pid()"), pid);
    cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
}

/// What `compute start` has an agent ask for.
#[tokio::main(flavor = "current_thread")]
async fn claim_by_hand(cluster: &Hosted, endpoint: &str, agent: &str) -> Result<(), String> {
    let request = v1::ClaimEndpointRequest {
        name: endpoint.to_owned(),
        agent: agent.to_owned(),
        running: true,
    };
    let mut controller = ControllerClient::new(connect(&cluster.address("c1")).await.unwrap());
    let claimed = controller.claim_endpoint(request).await;
    claimed.map(drop).map_err(|status| status.message().to_owned())
}

#[test]
fn an_endpoint_starts_only_where_its_minimum_fits() {
    let mut cluster = Hosted::start(&["a1"]);
    let memory = cluster.status()["agents"][0]["memory_bytes"].as_u64().unwrap();
    let [all, more] = [memory, 2 * memory].map(|bytes| format!("--min-memory={bytes}"));
    cluster.refuses(&["endpoint", "update", "acme-main", &more], "agent a1 has only");
    assert_eq!(cluster.update("acme-main", &[&all])["min_memory_bytes"], memory);
    assert_eq!(cluster.status()["agents"][0]["reserved_memory_bytes"], memory);

    cluster.run(&["branch", "create", "acme/dev"]);
    assert!(cluster.show("acme-dev")["min_memory_bytes"].is_null());
    cluster.update("acme-dev", &["--min-memory=64MiB"]);
    cluster.refuses(&["endpoint", "start", "acme-dev"], "no agent has room");
    cluster.update("acme-dev", &["--idle-timeout=none"]);
    cluster.wait_for("the shortage", |status| {
        status["problems"].to_string().contains("acme-dev, whose minimum")
    });
    cluster.0.add(&["a2"]);
    cluster.wait_for_endpoint("acme-dev", "a start", |row| {
        row["state"] == "running" && row["agent"] == "a2"
    });
    let refusal = claim_by_hand(&cluster, "acme-dev", "a1").unwrap_err();
    assert!(refusal.contains("agent a1 has only"), "{refusal}");
    assert_eq!(cluster.show("acme-dev")["agent"], "a2");
    assert!(cluster.update("acme-dev", &["--min-memory=none"])["min_memory_bytes"].is_null());
    // A killed agent would leave its control groups behind.
    cluster.0.stop("a2");
    cluster.0.stop("a1");
}
