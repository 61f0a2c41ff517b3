//! `lakebed safekeeper`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lakebed_admin::vitals::{self, Process};
use lakebed_admin::{AdminServer, Health, StatusSource, telemetry};
use lakebed_auth::Role;
use lakebed_blobstore::{BlobStore, paths};
use lakebed_control_client::health::Checks;
use lakebed_control_client::registration::{Registration, Report, keep_negotiating, stored_incarnation};
use lakebed_fs::permissions::make_private;
use lakebed_keys::{NodeKeys, Providers};
use lakebed_proto::v1;
use lakebed_safekeeper::{CatchUp, Safekeeper, SafekeeperConfig};
use lakebed_transport::version::OLDEST_PROTOCOL;
use prometheus_client::registry::Registry;
use tokio::sync::oneshot;

use super::admission::{Admission, Proof};
use super::keys::OfSafekeeper;
use super::{
    any_local_port, check, node_process, read_config, say_ready, scrub, serve_admin, shutdown_on_signals,
};

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const SUPERSEDED: &str = "a recovery has restored the branches of this data directory from object storage, so its WAL is obsolete; move it aside, and start a safekeeper with a new node_id";

/// Runs until a signal.
pub async fn run(config: &Path, only_check: bool) -> anyhow::Result<()> {
    let (node, config) = read_config::<SafekeeperConfig>(config, "safekeeper")?;
    let constant = super::report(&node, config.backup.as_ref().map(|backup| backup.store.as_str()))?;
    telemetry::init(node.log_format, "info")?;
    super::memory::return_when_freed();
    super::memory::avoid_huge_pages();
    node.secure(Role::Safekeeper, config.listen)?;
    if only_check {
        config
            .backup
            .iter()
            .try_for_each(|backup| check::store(&backup.store))?;
        check::addresses(config.listen, config.admin_listen)?;
        check::directory("data_dir", &config.data_dir)?;
        check::passed();
        return Ok(());
    }
    let shutdown = shutdown_on_signals()?;
    let keys = NodeKeys::open(&config.data_dir, Providers::from_environment()).await?;
    let safekeeper = Safekeeper::open_with_keyring(config.clone(), keys.keyring()).await?;
    keys.serve(OfSafekeeper(safekeeper.clone()));
    make_private(&config.data_dir);
    node.follow_trust(Some(&config.data_dir));
    let incarnation = stored_incarnation(&config.data_dir.join("incarnation"))
        .context("cannot access the `incarnation` file in the data directory")?;
    let store = safekeeper.backup().map(|backup| backup.store.clone());
    if let Some(objects) = store.as_ref().and_then(BlobStore::local_directory) {
        make_private(objects);
    }
    let marker = paths::superseded(config.node_id, incarnation);
    let backup = safekeeper.backup().cloned();
    let superseded = backup
        .as_ref()
        .map(|backup| backup.stop_at(marker))
        .unwrap_or_default();
    // The uploader checks before each upload. This spares an operator a node that starts and then exits.
    if let Some(backup) = backup.filter(|_| safekeeper.load().0 > 0) {
        let checked = tokio::time::timeout(CHECK_TIMEOUT, backup.is_superseded()).await;
        anyhow::ensure!(!matches!(checked, Ok(Ok(true))), SUPERSEDED);
    }
    let mut registry = Registry::default();
    safekeeper.register_metrics(&mut registry);
    if let Some(store) = &store {
        store.probe_access_in_background();
    }
    let store_problem = {
        let store = store.clone();
        move || store.as_ref().and_then(BlobStore::problem)
    };
    let (health, status, unusable_store) = (safekeeper.clone(), safekeeper.clone(), store_problem.clone());
    let services = lakebed_control_client::meter::add_service(keys.routes());
    let health = move || {
        Health::from(
            health
                .stopped()
                .or_else(&unusable_store)
                .or_else(|| keys.problem()),
        )
    };
    // Commits need neither object storage nor the other timelines, so their later failures do not affect readiness.
    let admission = Admission::default();
    let awaited = admission.clone();
    let catch_up =
        (!node.controllers.is_empty()).then(|| CatchUp::watch(safekeeper.clone(), node.controllers.clone()));
    let readiness = move || Health::from(awaited.problem().or_else(|| catch_up.as_ref()?.problem()));
    let source = (health, move || status.status_json()).with_readiness(readiness);
    let admin = config.admin_listen.unwrap_or_else(any_local_port);
    let routes = scrub::routes(safekeeper.clone());
    let server = AdminServer::new(source, registry)
        .with_process(process(&safekeeper))
        .with_routes(routes);
    let admin = serve_admin(admin, server, shutdown.clone()).await?;
    let loaded = safekeeper.clone();
    let report = move || {
        let (timelines, lag_bytes) = loaded.load();
        Report {
            problem: store_problem(),
            timelines,
            lag_bytes,
            vitals: vitals::current(),
            ..constant.clone()
        }
    };
    let (ready, listening) = oneshot::channel();
    let peers = safekeeper.peers().clone();
    if !node.controllers.is_empty() {
        safekeeper.set_tier_protocol(OLDEST_PROTOCOL);
        if let Some(backup) = safekeeper.backup() {
            backup.require_horizons();
        }
    }
    let negotiating = safekeeper.clone();
    let on_protocol = move |version| negotiating.set_tier_protocol(version);
    let mut serving = tokio::spawn(safekeeper.serve_with(services, shutdown.clone(), ready));
    let Ok(address) = listening.await else {
        return serving.await.context("serving")?;
    };
    admission.await_from(&node.controllers, Proof::Registration);
    say_ready(address, admin);
    if node.controllers.is_empty() {
        tracing::warn!(
            "`controllers` in table [node] is empty: this node does not register, and gets no tenants"
        );
        return tokio::select! {
            served = serving => served.context("serving")?,
            () = superseded.cancelled() => anyhow::bail!(SUPERSEDED),
        };
    }
    let (controllers, stop) = (node.controllers.clone(), shutdown.clone());
    tokio::spawn(async move { peers.follow(controllers, stop).await });
    let checks = Checks::default().with_disk(&config.data_dir);
    tokio::spawn(checks.report(
        node.controllers.clone(),
        "safekeeper",
        config.node_id.to_string(),
        |_| {},
    ));
    let registration = Registration {
        controllers: node.controllers,
        node_id: config.node_id,
        role: v1::NodeRole::Safekeeper,
        address: node.advertise.unwrap_or_else(|| address.to_string()),
        incarnation,
    };
    // Only now: one that is refused since it lost its disk must not replace the number of what was lost.
    let on_registered = move || {
        admission.grant();
        if let Some(store) = store {
            tokio::spawn(async move { keep_incarnation(&store, config.node_id, incarnation).await });
        }
    };
    tokio::select! {
        served = &mut serving => served.context("serving")?,
        () = superseded.cancelled() => anyhow::bail!(SUPERSEDED),
        registered = keep_negotiating(registration, report, shutdown, on_registered, on_protocol) => {
            registered?;
            serving.await.context("serving")?
        }
    }
}

fn process(safekeeper: &Safekeeper) -> Process {
    let backup = safekeeper.backup().cloned();
    let details = move |vitals: &mut v1::Vitals| {
        let Some(backup) = &backup else { return };
        vitals.store = Some(v1::StoreHealth {
            address: backup.config.store.clone(),
            problem: backup.store.failing().unwrap_or_default(),
        });
        vitals.wal_upload = Some(v1::WalUpload {
            interval_ms: backup.config.upload_interval_ms,
            wait_ms: backup.longest_wait_ms(),
        });
    };
    Process {
        details: Some(Arc::new(details)),
        ..node_process(&safekeeper.config().data_dir)
    }
}

/// Stores this data directory's incarnation, which the controllers know, so that `lakebed wal restore` can make a
/// directory that they take for this one. Retries until object storage accepts it.
async fn keep_incarnation(store: &BlobStore, node_id: u64, incarnation: u64) {
    let path = incarnation_path(node_id);
    while let Err(error) = store.put(&path, format!("{incarnation:016x}\n").into()).await {
        tracing::error!(%error, "cannot write to object storage; retrying in 30 s");
        tokio::time::sleep(Duration::from_secs(30)).await;
    }
}

/// Where the incarnation of a safekeeper's data directory is kept in object storage.
pub fn incarnation_path(node_id: u64) -> String {
    format!("safekeepers/{node_id}/incarnation")
}
