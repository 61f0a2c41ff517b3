//! The controller's gRPC service, called directly. Tests that need no real node or disk belong in `control_sim`.

mod branches;
mod client;
mod nodes;
mod operator;
mod requests;
mod tenants;
mod wal;

use std::path::PathBuf;

use client::Api;
use lakebed_pgtest::Cluster;
use lakebed_tests::deployment::{Deployment, Settings};

/// `[controller]`. A stopped node is never declared down, so placement changes only on request.
const CONTROLLER: &str = "default_shards = 2\nraft_tick_ms = 20\nsnapshot_every_entries = 20\n\
                          wait_ms = 30000\nnode_timeout_ms = 600000\ndelete_grace_s = 0";

/// Starts `c1`, safekeepers from `s1` and pageservers from `p11`.
fn start(safekeepers: u64, pageservers: u64) -> (Deployment, Api) {
    let mut tier = Deployment::new(Settings {
        controllers: 1,
        controller: CONTROLLER.to_owned(),
        flush_bytes: 64 << 20,
        upload_wal: false,
        zones: false,
        ..Settings::default()
    });
    tier.up("c1");
    let safekeepers = (1..=safekeepers).map(|id| format!("s{id}"));
    let pageservers = (11..11 + pageservers).map(|id| format!("p{id}"));
    tier.add(&safekeepers.chain(pageservers).collect::<Vec<_>>());
    let api = Api::new(tier.address("c1"));
    (tier, api)
}

/// The output of `initdb`, for a test that only reads it. It is removed when the calling thread ends.
fn fresh_cluster() -> PathBuf {
    thread_local!(static CLUSTER: Cluster = Cluster::init());
    CLUSTER.with(Cluster::data_dir)
}
