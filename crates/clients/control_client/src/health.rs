//! The checks that a node makes of its disk, its store and its peers. The leading controller chooses the peers and judges
//! the results.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use lakebed_blobstore::BlobStore;
use lakebed_proto::health::{MAX_PROBES, ROUND, TCP_ONLY, probe};
use lakebed_proto::v1;
use lakebed_proto::v1::node_health_client::NodeHealthClient;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::controllers::Controllers;

/// A disk without room for a WAL segment is full.
const MIN_FREE_BYTES: u64 = 16 << 20;

/// A check that may block a thread. It is not repeated while it hangs.
#[derive(Default)]
struct SlowCheck(Option<BoxFuture<'static, Result<(), String>>>);

impl SlowCheck {
    async fn run(
        &mut self,
        check: impl Future<Output = Result<(), String>> + Send + 'static,
    ) -> Result<(), String> {
        let result = timeout(ROUND, self.0.get_or_insert(check.boxed())).await;
        let result = result.map_err(|_| no_response())?;
        self.0 = None;
        result
    }
}

fn no_response() -> String {
    format!("no response within {ROUND:?}")
}

/// The checks of one process.
#[derive(Default)]
pub struct Checks {
    disk: Option<(PathBuf, SlowCheck)>,
    store: Option<(BlobStore, SlowCheck)>,
}

impl Checks {
    /// Also writes to this directory.
    pub fn with_disk(mut self, directory: &Path) -> Checks {
        self.disk = Some((directory.to_owned(), SlowCheck::default()));
        self
    }

    /// Also probes this store, when it has stopped responding or the leader asks.
    pub fn with_store(mut self, store: BlobStore) -> Checks {
        self.store = Some((store, SlowCheck::default()));
        self
    }

    /// Makes all checks once. Takes a [`ROUND`].
    pub async fn round(&mut self, orders: &v1::HealthOrders) -> v1::HealthReport {
        let disk = async {
            let (directory, check) = self.disk.as_mut()?;
            let error = check.run(check_disk(directory.clone())).await.err()?;
            Some(format!("{}: {error}", directory.display()))
        };
        let store = async {
            let (store, check) = self.store.as_mut()?;
            if !orders.probe_store && !store.is_silent(ROUND) && check.0.is_none() {
                return None;
            }
            let store = store.clone();
            check.run(async move { store.ping().await }).await.err()
        };
        let peers = join_all(orders.probe.iter().take(MAX_PROBES).cloned().map(check_peer));
        let (disk, store, peers, ()) = tokio::join!(disk, store, peers, sleep(ROUND));
        v1::HealthReport {
            disk_error: disk.unwrap_or_default(),
            store_error: store.unwrap_or_default(),
            peers,
            ..Default::default()
        }
    }

    /// Checks and reports until it is dropped. The heartbeats log why no controller responds.
    pub async fn report(
        mut self,
        controllers: Vec<String>,
        role: &str,
        id: String,
        on_orders: impl Fn(&v1::HealthOrders),
    ) {
        let (controllers, mut orders) = (Controllers::new(controllers), v1::HealthOrders::default());
        loop {
            let report = &v1::HealthReport {
                role: role.to_owned(),
                id: id.clone(),
                ..self.round(&orders).await
            };
            let send = |_, channel| async move {
                NodeHealthClient::new(channel).report_health(report.clone()).await
            };
            match controllers.hedge(ROUND, send, |_| false).await.1 {
                Ok(response) => orders = response.into_inner(),
                Err(_) => (orders.avoid, orders.probe_store) = Default::default(),
            }
            on_orders(&orders);
        }
    }
}

async fn check_peer(address: String) -> v1::PeerProbe {
    // There is no link to fail, and heartbeats cover the process.
    let is_local = address
        .trim_start_matches(TCP_ONLY)
        .parse()
        .is_ok_and(|address: SocketAddr| address.ip().is_loopback());
    let error = match is_local {
        true => None,
        false => timeout(ROUND, probe(&address))
            .await
            .map_or_else(|_| Some(no_response()), Result::err),
    };
    v1::PeerProbe {
        address,
        error: error.unwrap_or_default(),
    }
}

async fn check_disk(directory: PathBuf) -> Result<(), String> {
    let (done, result) = oneshot::channel();
    // The runtime would wait for a hung thread of its own at shutdown.
    let spawned = std::thread::Builder::new().spawn(move || done.send(write_and_sync(&directory)));
    spawned.map_err(|error| format!("cannot start a thread: {error}"))?;
    result
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(|error| error.to_string())
}

fn write_and_sync(directory: &Path) -> io::Result<()> {
    let system = rustix::fs::statvfs(directory)?;
    let free = system.f_bavail.saturating_mul(system.f_frsize);
    // Some file systems report no size.
    if free < MIN_FREE_BYTES && system.f_blocks > 0 {
        return Err(io::Error::other(format!(
            "it is full, with {} MiB free",
            free >> 20
        )));
    }
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&[1; 4096])?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use lakebed_transport::server::GrpcServer;

    use super::*;

    #[tokio::test]
    async fn a_round_names_the_disk_and_the_peers_that_fail() {
        let listen = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (serving, silent) = (listen().await, listen().await);
        let [working, hanging] = [&serving, &silent]
            .map(|listener| format!("localhost:{}", listener.local_addr().unwrap().port()));
        tokio::spawn(GrpcServer::on(serving).serve(Default::default()));
        let home = tempfile::tempdir().unwrap();
        assert_eq!(
            (probe(&working).await, check_disk(home.path().to_owned()).await),
            (Ok(()), Ok(()))
        );
        assert_eq!(home.path().read_dir().unwrap().count(), 0);

        let orders = v1::HealthOrders {
            probe: vec![hanging],
            ..Default::default()
        };
        let report = Checks::default()
            .with_disk(&home.path().join("missing"))
            .round(&orders)
            .await;
        assert!(report.disk_error.contains("missing: "), "{report:?}");
        assert_eq!(report.peers[0].error, no_response());
    }
}
