//! The pageserver as a process: its directory, its services, its end.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use futures::future::BoxFuture;
use lakebed_blobstore::BlobStore;
use lakebed_crypto::Keyring;
use lakebed_fs::atomic;
use lakebed_proto::access::protect;
use lakebed_proto::stream::{self, door::Door};
use lakebed_proto::v1::pageserver_server::PageserverServer;
pub use lakebed_redo::Managers;
use lakebed_transport::server::GrpcServer;
use lakebed_types::{ForkNumber, PageKey, TimelineId};
use prometheus_client::registry::Registry;
use serde::Deserialize;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::config::{PageserverConfig, PageserverLimits};
use crate::metrics::Metrics;
use crate::node::{Attached, DISCARDED, Node};
use crate::read::hot::{Heat, Order, PageName};
use crate::read::readers::Readers;
use crate::service::PageService;
use crate::write::receive::remove_spools;

/// Format of the data directory.
const FORMAT: &str = "lakebed pageserver 2\n";
const OLD_FORMAT: &str = "lakebed pageserver 1\n";
/// Largest message: a chunk of a file.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// A pageserver that is ready to serve.
pub struct Pageserver {
    node: Arc<Node>,
    listener: TcpListener,
    shutdown: CancellationToken,
    _lock: File,
}

impl Pageserver {
    /// Takes the data directory and the port. [`Node::resume`] opens what was attached before. `managers` replay records
    /// of extensions; a timeline with records of any other custom resource manager stops in front of the first one.
    ///
    /// # Errors
    /// The directory belongs to another process, has a newer format or cannot be written; the port is taken; object
    /// storage cannot be opened.
    pub async fn start(
        config: PageserverConfig,
        managers: Managers,
        registry: &mut Registry,
        shutdown: CancellationToken,
    ) -> anyhow::Result<Pageserver> {
        Pageserver::start_with_keyring(config, managers, Keyring::default(), registry, shutdown).await
    }

    /// As [`Pageserver::start`]. The tenants that `keyring` has keys for are encrypted.
    ///
    /// # Errors
    /// As [`Pageserver::start`].
    pub async fn start_with_keyring(
        config: PageserverConfig,
        managers: Managers,
        keyring: Keyring,
        registry: &mut Registry,
        shutdown: CancellationToken,
    ) -> anyhow::Result<Pageserver> {
        let limits = PageserverLimits::default();
        Pageserver::start_with_limits(config, &limits, managers, keyring, registry, shutdown).await
    }

    /// As [`Pageserver::start_with_keyring`], with other limits than the defaults.
    ///
    /// # Errors
    /// As [`Pageserver::start`] and [`PageserverLimits::check`].
    pub async fn start_with_limits(
        config: PageserverConfig,
        limits: &PageserverLimits,
        managers: Managers,
        keyring: Keyring,
        registry: &mut Registry,
        shutdown: CancellationToken,
    ) -> anyhow::Result<Pageserver> {
        limits.check(&config)?;
        let lock = open_directory(&config.data_dir)?;
        let store = BlobStore::open(&config.store)?;
        store.probe_at_startup().await?;
        let listener = TcpListener::bind(config.listen).await;
        let listener = listener.with_context(|| format!("listening on {}", config.listen))?;
        let metrics = Metrics::register(registry);
        store.metrics().register(registry);
        let node = Node::with_limits(
            config,
            limits,
            managers,
            store,
            metrics,
            shutdown.clone(),
            keyring,
        );
        node.keep_encrypted();
        node.make_images();
        node.keep_disk_within_bounds();
        node.age_caches();
        node.keep_secondaries_warm();
        node.disk.metrics.register(registry);
        Ok(Pageserver {
            node,
            listener,
            shutdown,
            _lock: lock,
        })
    }

    /// The address that it really listens on.
    ///
    /// # Errors
    /// The socket is gone.
    pub fn address(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.listener.local_addr()?)
    }

    /// For status and tests.
    pub fn node(&self) -> Arc<Node> {
        self.node.clone()
    }

    /// Serves until the shutdown token is cancelled, then ends its tasks and stores what is in memory.
    ///
    /// # Errors
    /// The transport failed.
    pub fn serve(self) -> BoxFuture<'static, anyhow::Result<()>> {
        self.serve_with(Routes::default())
    }

    /// As [`Pageserver::serve`], with more gRPC services.
    ///
    /// # Errors
    /// The transport failed.
    pub fn serve_with(self, more: Routes) -> BoxFuture<'static, anyhow::Result<()>> {
        // Boxed here, so that it is compiled with this crate's optimisation level and not with the caller's.
        Box::pin(async move {
            let service = PageserverServer::new(PageService::new(self.node.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .max_encoding_message_size(MAX_MESSAGE_BYTES);
            let stop = self.shutdown.clone();
            let (readers, readers_ended) = Readers::start(&self.node, &stop)?;
            let door = Door {
                stream: stream::PAGES,
                ending: stop.clone(),
                tasks: TaskTracker::new(),
            };
            let connections = door.admit(self.listener, move |socket| readers.clone().take(socket));
            let more = more
                .add_service(crate::standby_feedback::service())
                .add_service(crate::service::inventory::service(&self.node))
                .add_service(crate::service::load::service(&self.node))
                .add_service(crate::service::replay::service(&self.node))
                .add_service(crate::service::trim::service(&self.node));
            let served = GrpcServer::with_connections(connections)
                .serve(protect(more.add_service(service), MAX_MESSAGE_BYTES));
            // Calls of others may have no end, so there is nothing to wait for.
            tokio::select! {
                served = served => served.context("serving gRPC")?,
                () = stop.cancelled() => {}
            }
            // Streams have been told, and say why they end to readers who listen.
            readers_ended.wait().await;
            self.node.close().await;
            Ok(())
        })
    }
}

/// Locks the directory against a second process and checks its format.
fn open_directory(directory: &Path) -> anyhow::Result<File> {
    fs::create_dir_all(directory).with_context(|| format!("creating {}", directory.display()))?;
    let path = directory.join("lock");
    let lock = File::create(&path).with_context(|| format!("creating {}", path.display()))?;
    if rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive).is_err() {
        bail!("{} is in use by another pageserver", directory.display());
    }
    let path = directory.join("format");
    let found = match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => read,
    };
    match found.with_context(|| format!("reading {}", path.display()))? {
        found if found == FORMAT => {}
        // A power cut may have left it empty or full of zeros; what else is here is a cache and has checksums.
        found if found.trim_end_matches('\0').is_empty() => {
            atomic::replace(&directory.join("format"), FORMAT.as_bytes())
                .with_context(|| format!("writing {}", path.display()))?;
        }
        found if found == OLD_FORMAT => bail!(
            "{} was written by a pre-release lakebed, whose layers this version cannot read: recreate its tenants \
             in an empty directory",
            directory.display()
        ),
        found => bail!(
            "{} has the format `{}`; this version knows `{}`. Use a newer lakebed",
            directory.display(),
            found.trim_end(),
            FORMAT.trim_end()
        ),
    }
    remove_spools(directory).with_context(|| format!("removing old imports from {}", directory.display()))?;
    // A crash may have left layers there, and they may be plaintext of a tenant that is encrypted by now.
    let _ = fs::remove_dir_all(directory.join(DISCARDED));
    Ok(lock)
}

/// What `/v1/layers` tells: the layers of every timeline, as its manifest has them, and which of them are on local disk.
pub fn layers_json(node: &Node) -> serde_json::Value {
    let layers = |timeline: &Attached| {
        let identity = timeline.identity();
        let (map, local) = timeline.layers();
        json!({
            "tenant": identity.tenant,
            "timeline": identity.timeline,
            "shard": identity.shard.to_string(),
            "map": *map,
            "local": local,
        })
    };
    json!({ "timelines": node.attached().iter().map(layers).collect::<Vec<_>>() })
}

/// What `/v1/pages/hot` is asked.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HotQuery {
    /// By what pages are compared.
    pub order: Order,
    /// Most pages in the answer.
    pub limit: usize,
    /// Of this timeline alone.
    pub timeline: Option<TimelineId>,
}

impl Default for HotQuery {
    fn default() -> HotQuery {
        HotQuery {
            order: Order::default(),
            limit: 20,
            timeline: None,
        }
    }
}

/// What `/v1/pages/hot` tells: the pages that reads of the last one to two minutes had most trouble with.
pub fn hot_json(node: &Node, query: &HotQuery) -> serde_json::Value {
    let page = |(name, heat): &(PageName, Heat)| {
        let (relation, fork, block) = match name.key {
            PageKey::Rel { rel, block } => (
                Some(rel.with_fork(ForkNumber::Main).to_string()),
                Some(rel.fork.name()),
                Some(block),
            ),
            _ => (None, None, None),
        };
        json!({
            "tenant": name.tenant,
            "timeline": name.timeline,
            "shard": name.shard.to_string(),
            "page": name.key.to_string(),
            "relation": relation,
            "fork": fork,
            "block": block,
            "reads": heat.reads,
            "longest_chain": heat.longest_chain,
            "redo_us": heat.redo.as_micros() as u64,
            "longest_redo_us": heat.longest_redo.as_nanos() as f64 / 1000.0,
            "lsn": heat.lsn.to_string(),
        })
    };
    let of = |name: &PageName| query.timeline.is_none_or(|timeline| name.timeline == timeline);
    let top = node.hot.top(query.order, query.limit, of);
    json!({ "order": query.order, "pages": top.iter().map(page).collect::<Vec<_>>() })
}

/// What `/v1/status` tells.
pub fn status_json(node: &Node) -> serde_json::Value {
    let timelines = node.attached().into_iter().map(|timeline| {
        let mut status = json!(timeline.status());
        let key_error = node.keyring().check(timeline.identity().tenant).err();
        status["key_error"] = json!(key_error.map(|error| error.to_string()));
        status
    });
    let provisional = node.provisional.all().into_iter().map(|timeline| {
        json!({
            "tenant": timeline.identity.tenant,
            "timeline": timeline.identity.timeline,
            "shard": timeline.identity.shard.to_string(),
            "last_record_lsn": timeline.last_record().to_string(),
            "memory_bytes": timeline.memory_bytes(),
        })
    });
    let used = node.disk.used();
    let disk = json!({
        "local_layers": used.layers,
        "local_bytes": used.bytes,
        "budget_bytes": node.config.disk_budget_bytes,
        "free_bytes": used.free_bytes,
        "reserve_bytes": node.config.disk_reserve_bytes,
    });
    json!({
        "role": "pageserver",
        "node_id": node.config.node_id,
        "disk": disk,
        "memory": node.memory_use(),
        "opening": node.still_opening(),
        "provisional": provisional.collect::<Vec<_>>(),
        "images_wanted": node.images.len(),
        "compaction_paused": node.turns.is_paused(),
        "secondaries": node.secondaries(),
        "replay_limits": *node.replay_limits.borrow(),
        "timelines": timelines.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_whose_format_a_power_cut_left_empty_is_taken() {
        let directory = tempfile::tempdir().unwrap();
        let format = directory.path().join("format");
        for left in [None, Some(""), Some("\0\0\0"), Some(FORMAT)] {
            if let Some(left) = left {
                fs::write(&format, left).unwrap();
            }
            open_directory(directory.path()).unwrap();
            assert_eq!(fs::read_to_string(&format).unwrap(), FORMAT, "{left:?}");
        }
        fs::write(&format, "lakebed pageserver 99\n").unwrap();
        let error = open_directory(directory.path()).unwrap_err().to_string();
        assert!(error.contains("Use a newer lakebed"), "{error}");
    }
}
