//! Safekeepers and pageservers run in this process, on real sockets and disks; Postgres and the shim are real.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use lakebed_compute::branch::{Branch, ShardAddress};
use lakebed_compute::pages::Placement;
use lakebed_compute::quorum::Members;
use lakebed_compute::{ComputeConfig, Ended, Sidecar};
use lakebed_pageserver::config::PageserverConfig;
use lakebed_pageserver::daemon::{Managers, Pageserver};
use lakebed_pageserver::import::Circumstances;
use lakebed_pageserver::manifest::Cluster as ClusterIdentity;
use lakebed_pageserver::node::{Attachment, Taken, TimelineSpec};
use lakebed_pgtest::{Cluster, free_port, program, run, temp_dir};
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect, convert, quorum, v1};
use lakebed_quorum::membership::Membership;
use lakebed_safekeeper::SafekeeperConfig;
use lakebed_types::{Generation, NodeId, ShardCount, ShardIdentity, TenantId, TimelineId};
use prometheus_client::registry::Registry;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const TENANT: TenantId = TenantId([3; 16]);
const TIMELINE: TimelineId = TimelineId([4; 16]);

/// Safekeepers and pageservers with one branch.
pub struct Tier {
    /// Everything is in here, object storage in `store`.
    pub home: tempfile::TempDir,
    branch: Branch,
    /// Ends all of them.
    pub stop: CancellationToken,
}

/// A compute of the branch.
pub struct Compute {
    /// Port of its Postgres.
    pub port: u16,
    stop: CancellationToken,
    running: JoinHandle<Ended>,
}

impl Compute {
    /// Stops it in order.
    pub async fn stop(self) {
        self.stop.cancel();
        assert_eq!(self.running.await.expect("an end"), Ended::Stopped);
    }
}

static LOGGED: Mutex<Vec<u8>> = Mutex::new(Vec::new());

/// Prints what is logged, and keeps it.
struct Log;

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        print!("{}", String::from_utf8_lossy(bytes));
        let mut logged = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
        logged.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether there is a line in the log with all of these.
pub fn is_logged(parts: &[&str]) -> bool {
    let logged = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    let logged = String::from_utf8_lossy(&logged);
    logged
        .lines()
        .any(|line| parts.iter().all(|part| line.contains(part)))
}

fn shim() -> PathBuf {
    let test = std::env::current_exe().expect("this test's path");
    let directory = test.ancestors().nth(2).expect("the build directory");
    let shim = directory.join("liblakebed_compute_shim.so");
    assert!(
        shim.exists(),
        "{} is missing: cargo build -p lakebed-compute-shim",
        shim.display()
    );
    shim
}

/// Starts them, with a fresh database cluster.
pub async fn tier() -> Tier {
    let _ = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(|| Log)
        .with_env_filter("info")
        .try_init();
    let home = temp_dir();
    let stop = CancellationToken::new();
    let initial = Cluster::init();
    let mut safekeepers = std::collections::BTreeMap::new();
    for node_id in 1..=3 {
        let config = SafekeeperConfig {
            data_dir: home.path().join(format!("safekeeper-{node_id}")),
            listen: "127.0.0.1:0".parse().expect("an address"),
            node_id,
            admin_listen: None,
            backup: None,
            scrub: Default::default(),
        };
        let (ready, address) = oneshot::channel();
        tokio::spawn(lakebed_safekeeper::run(config, stop.clone(), ready));
        safekeepers.insert(NodeId(node_id), address.await.expect("a safekeeper").to_string());
    }
    let count = ShardCount::new(2).expect("a count");
    let mut shards = Vec::new();
    let mut nodes = Vec::new();
    let mut imported = None;
    for index in 0..2 {
        let shard = ShardIdentity::new(index, count).expect("a shard");
        let config = PageserverConfig {
            node_id: 10 + u64::from(index),
            data_dir: home.path().join(format!("pageserver-{index}")),
            listen: "127.0.0.1:0".parse().expect("an address"),
            admin_listen: "127.0.0.1:0".parse().expect("an address"),
            store: format!("file://{}/store", home.path().display()),
            flush_bytes: 64 << 20,
            image_deltas: 24,
            image_bytes: 16 << 10,
            image_replayed: 200,
            index_cache_bytes: 16 << 20,
            block_cache_bytes: 16 << 20,
            rewind_s: 3600,
            lease_s: 900,
            idle_s: 30,
            page_cache_bytes: 16 << 20,
            disk_budget_bytes: None,
            disk_reserve_bytes: 0,
        };
        let server = Pageserver::start(
            config,
            Managers::default(),
            &mut Registry::default(),
            stop.clone(),
        )
        .await
        .expect("a pageserver");
        let node = server.node();
        let address = server.address().expect("an address").to_string();
        shards.push(ShardAddress { shard, address });
        tokio::spawn(server.serve());
        let key = (TENANT, shard);
        imported = Some(
            node.import(
                key,
                Generation(1),
                TIMELINE,
                &initial.data_dir(),
                Circumstances::default(),
            )
            .await
            .expect("an import"),
        );
        nodes.push((node, shard));
    }
    let Taken {
        cluster,
        start,
        last_record_start,
        ..
    } = imported.expect("two imports");
    let membership = Membership {
        generation: Generation(1),
        old: safekeepers.keys().copied().collect(),
        new: None,
    };
    for address in safekeepers.values() {
        let mut client = SafekeeperClient::new(connect(address).await.expect("a connection"));
        let request = v1::CreateSafekeeperTimelineRequest {
            timeline: Some(convert::timeline_ref(TENANT, TIMELINE)),
            start_lsn: start.0,
            cluster: Some(v1::ClusterIdentity {
                system_identifier: cluster.system_identifier,
                postgres_major: cluster.postgres_major.major(),
                wal_segment_bytes: cluster.wal_segment_bytes,
                data_checksums: cluster.data_checksums,
            }),
            membership: Some(quorum::membership_to_wire(&membership)),
            begin_lsn: 0,
            history: Vec::new(),
            learner: false,
        };
        client.create_timeline(request).await.expect("a timeline");
    }
    for (node, shard) in nodes {
        attach(&node, shard, cluster, safekeepers.values().cloned().collect()).await;
    }
    let branch = Branch {
        tenant: TENANT,
        timeline: TIMELINE,
        name: "test/main".to_owned(),
        start,
        last_record_start,
        version: cluster.postgres_major,
        system_id: cluster.system_identifier,
        segment_bytes: cluster.wal_segment_bytes,
        membership,
        safekeepers,
        joining: None,
        shards,
    };
    Tier { home, branch, stop }
}

async fn attach(
    node: &Arc<lakebed_pageserver::node::Node>,
    shard: ShardIdentity,
    cluster: ClusterIdentity,
    safekeepers: Vec<String>,
) {
    let spec = TimelineSpec {
        timeline: TIMELINE,
        parent: None,
        cluster,
        safekeepers,
        kept: Default::default(),
        images: lakebed_types::ImageBounds::default(),
    };
    let attachment = Attachment {
        tenant: TENANT,
        shard,
        generation: Generation(1),
        timelines: vec![spec],
        retired: false,
    };
    node.attach(attachment).await.expect("an attachment");
}

impl Tier {
    /// Starts a compute in a directory of this name.
    pub async fn compute(&self, name: &str) -> Compute {
        let port = free_port();
        let sidecar = self.start(name, port, async { Ok(()) }).await;
        let sidecar = sidecar.unwrap_or_else(|error| panic!("{error:#}"));
        let stop = CancellationToken::new();
        let running = tokio::spawn(sidecar.run(stop.clone(), std::future::pending()));
        Compute { port, stop, running }
    }

    /// A compute that has booted, or why it did not.
    pub async fn start(
        &self,
        name: &str,
        port: u16,
        still_named: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Sidecar> {
        let config = ComputeConfig {
            dir: self.home.path().join(name),
            encrypt_scratch: false,
            keep_scratch: false,
            pg_bin: lakebed_pgtest::bin_dir(),
            shim: shim(),
            pg_listen: "127.0.0.1".to_owned(),
            pg_port: port,
            admin_listen: "127.0.0.1:0".parse().expect("an address"),
            run_as: "postgres".to_owned(),
            lease_ms: 60_000,
            heartbeat_ms: 250,
            if_unused: false,
            replica: false,
            at_lsn: None,
            at_time: None,
            local_wal_bytes: 64 << 20,
            pageserver_lag_bytes: 0,
            wire_wal: Default::default(),
            spare_safekeeper: true,
            local_cache_bytes: None,
            prewarm: false,
            prewarm_save_s: std::num::NonZeroU64::MAX,
            local_cache_connection: None,
            settings: vec!["autovacuum_naptime=1".to_owned()],
        };
        let (_, shards) = watch::channel(self.branch.shards.clone());
        let placement = Placement {
            shards,
            stale: Arc::new(Notify::new()),
        };
        let members = Members::of(&self.branch);
        Box::pin(Sidecar::start(
            config,
            self.branch.clone(),
            (placement, members),
            still_named,
        ))
        .await
    }
}

/// Runs a client program of Postgres.
pub async fn client(name: &str, port: u16, arguments: &[&str]) -> String {
    let mut command = program(name);
    command
        .current_dir("/tmp")
        .env("PGHOST", "127.0.0.1")
        .env("PGPORT", port.to_string());
    command
        .env("PGUSER", "postgres")
        .env("PGDATABASE", "postgres")
        .args(arguments);
    let output = tokio::task::spawn_blocking(move || run(&mut command)).await;
    output.expect("a client").trim_end().to_owned()
}

/// What a statement answers.
pub async fn sql(port: u16, statement: &str) -> String {
    client("psql", port, &["-XqAt", "-v", "ON_ERROR_STOP=1", "-c", statement]).await
}
