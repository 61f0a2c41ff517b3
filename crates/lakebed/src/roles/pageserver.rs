//! `lakebed pageserver`.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use lakebed_admin::axum::extract::Query;
use lakebed_admin::axum::routing::get;
use lakebed_admin::axum::{Json, Router};
use lakebed_admin::metrics::{OTHER_TENANTS, Samples, largest_tenants};
use lakebed_admin::vitals::{self, Process};
use lakebed_admin::{AdminServer, Health, StatusSource, telemetry};
use lakebed_auth::Role;
use lakebed_control_client::controller::told;
use lakebed_control_client::controllers::Controllers;
use lakebed_control_client::health::Checks;
use lakebed_control_client::lookup;
use lakebed_control_client::registration::{Registration, Report, fresh_incarnation, keep_reporting};
use lakebed_fs::permissions::make_private;
use lakebed_keys::{NodeKeys, Providers};
use lakebed_pageserver::config::{PageserverConfig, PageserverLimits};
use lakebed_pageserver::daemon::{HotQuery, Managers, Pageserver, hot_json, layers_json, status_json};
use lakebed_pageserver::node::Node;
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use prometheus_client::registry::Registry;
use tonic::Code;

use super::admission::{Admission, Proof};
use super::keys::OfPageserver;
use super::{NodeSettings, check, node_process, read_config, say_ready, serve_admin, shutdown_on_signals};
use crate::cli::RoleArgs;

/// Controllers hear of a start at once. Those that take longer are down, or just starting too.
const HEAD_START: Duration = Duration::from_secs(3);

/// The memory that a scheduler such as Kubernetes has reserved for this process.
const MEMORY_REQUEST: &str = "LAKEBED_MEMORY_REQUEST";
/// How long an agent's import waits for the controllers to confirm it.
const IMPORT_CHECK: Duration = Duration::from_secs(60);

/// The tables `[node]` and `[pageserver]`.
fn read(path: &Path) -> anyhow::Result<(NodeSettings, PageserverConfig, PageserverLimits)> {
    let (node, table) = read_config::<toml::Table>(path, "pageserver")?;
    let place = || format!("{}, table [pageserver]", path.display());
    let limit_keys = serde_json::to_value(PageserverLimits::default())?;
    let (limits, config): (toml::Table, toml::Table) = table
        .into_iter()
        .partition(|(key, _)| limit_keys.get(key).is_some());
    let config: PageserverConfig = config.try_into().with_context(place)?;
    let limits: PageserverLimits = limits.try_into().with_context(place)?;
    let requested = std::env::var(MEMORY_REQUEST).map_or(Ok(0), |text| lakebed_input::bytes(&text));
    let requested = requested.with_context(|| format!("invalid value of {MEMORY_REQUEST}"))?;
    let host = lakebed_agent::cgroup::capacity().memory_bytes;
    let limits = limits.on_host(host, requested);
    limits.check(&config).with_context(place)?;
    Ok((node, config, limits))
}

/// Runs until a signal. `managers` replay records of extensions.
pub async fn run(args: RoleArgs, managers: Managers) -> anyhow::Result<()> {
    let (node, config, limits) = read(&args.config)?;
    let constant = super::report(&node, Some(&config.store))?;
    telemetry::init(node.log_format, "info")?;
    super::memory::return_when_freed();
    node.secure(Role::Pageserver, config.listen)?;
    // The directory may not exist yet.
    let disk = config
        .data_dir
        .ancestors()
        .find_map(|path| rustix::fs::statvfs(path).ok());
    for warning in limits.warnings(
        &config,
        disk.map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
    ) {
        tracing::warn!("{warning}");
    }
    if args.check {
        check::store(&config.store)?;
        check::addresses(config.listen, Some(config.admin_listen))?;
        check::directory("data_dir", &config.data_dir)?;
        check::passed();
        return Ok(());
    }
    node.follow_trust(Some(&config.data_dir));
    let shutdown = shutdown_on_signals()?;
    let (node_id, admin) = (config.node_id, config.admin_listen);
    let mut registry = Registry::default();
    let keys = NodeKeys::open(&config.data_dir, Providers::from_environment()).await?;
    let server = Pageserver::start_with_limits(
        config.clone(),
        &limits,
        managers,
        keys.keyring(),
        &mut registry,
        shutdown.clone(),
    )
    .await?;
    server.node().close_idle_timelines(limits.open_idle_timelines);
    let store = server.node().root_store().clone();
    keys.serve(OfPageserver(server.node()));
    let controllers = node.controllers.clone();
    server.node().import_check.get_or_init(|| {
        Box::new(move |tenant, timeline| Box::pin(is_importing(controllers.clone(), tenant, timeline)))
    });
    let services = lakebed_control_client::meter::add_service(keys.routes());
    make_private(&config.data_dir);
    if let Some(objects) = store.local_directory() {
        make_private(objects);
    }
    server.node().resume(match node.controllers.is_empty() {
        true => Duration::ZERO,
        false => HEAD_START,
    });
    let (health, status, layers, hot) = (server.node(), server.node(), server.node(), server.node());
    let store_problem = move || store.problem();
    let (loading, unusable_store) = (server.node(), store_problem.clone());
    let unready = move || {
        unusable_store().or_else(|| match loading.still_opening() {
            0 => None,
            left => Some(format!("starting: {left} timelines are still loading")),
        })
    };
    // A stopped timeline leaves the node ready: it serves all others.
    let node_problem = unready.clone();
    let health = move || {
        let stopped = health.stopped();
        Health::from(stopped.or_else(&node_problem).or_else(|| keys.problem()))
    };
    let admission = Admission::default();
    let awaited = admission.clone();
    let readiness = move || Health::from(unready().or_else(|| awaited.problem()));
    let source = (health, move || status_json(&status)).with_readiness(readiness);
    let routes = Router::new()
        .route("/v1/layers", get(async move || Json(layers_json(&layers))))
        .route(
            "/v1/pages/hot",
            get(async move |Query(query): Query<HotQuery>| Json(hot_json(&hot, &query))),
        )
        .merge(super::compaction::routes(server.node()));
    let sampled = server.node();
    let pages = AdminServer::new(source, registry)
        .with_process(process(server.node(), store_problem.clone()))
        .with_samples(move |samples| sample(&sampled, samples))
        .with_routes(routes);
    let admin = serve_admin(admin, pages, shutdown.clone()).await?;
    let loaded = server.node();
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
    let checks = Checks::default()
        .with_disk(&config.data_dir)
        .with_store(server.node().root_store().clone());
    let address = server.address()?;
    let mut serving = tokio::spawn(server.serve_with(services));
    admission.await_from(&node.controllers, Proof::Registration);
    say_ready(address, admin);
    if node.controllers.is_empty() {
        tracing::warn!(
            "`controllers` in table [node] is empty: this node does not register, and gets no tenants"
        );
        return serving.await.context("serving")?;
    }
    tokio::spawn(checks.report(
        node.controllers.clone(),
        "pageserver",
        node_id.to_string(),
        |_| {},
    ));
    let registration = Registration {
        controllers: node.controllers,
        node_id,
        role: v1::NodeRole::Pageserver,
        address: node.advertise.unwrap_or_else(|| address.to_string()),
        incarnation: fresh_incarnation()?,
    };
    tokio::select! {
        served = &mut serving => served.context("serving")?,
        registered = keep_reporting(registration, report, shutdown, || admission.grant()) => {
            registered?;
            serving.await.context("serving")?
        }
    }
}

fn process(node: Arc<Node>, failed_probe: impl Fn() -> Option<String> + Send + Sync + 'static) -> Process {
    let process = node_process(&node.config.data_dir);
    let details = move |vitals: &mut v1::Vitals| {
        vitals.store = Some(v1::StoreHealth {
            address: node.config.store.clone(),
            problem: failed_probe()
                .or_else(|| node.store_failure())
                .unwrap_or_default(),
        });
        for filesystem in &mut vitals.filesystems {
            filesystem.reserve_bytes = node.config.disk_reserve_bytes;
        }
    };
    Process {
        details: Some(Arc::new(details)),
        ..process
    }
}

fn sample(node: &Node, samples: &mut Samples) {
    samples.add("lakebed_pageserver_ingest_lag_bytes", &[], node.load().1 as f64);
    let memory = node.memory_use();
    samples.add(
        "lakebed_pageserver_memory_budget_bytes",
        &[],
        memory.budget_bytes as f64,
    );
    samples.add(
        "lakebed_pageserver_closed_timelines",
        &[],
        node.closed_timelines() as f64,
    );
    samples.add(
        "lakebed_pageserver_feeds_waiting",
        &[],
        memory.feeds_waiting as f64,
    );
    for (purpose, bytes) in [
        ("write_buffers", memory.write_buffer_bytes),
        ("metadata", memory.metadata_bytes),
        ("index_cache", memory.index_cache_bytes),
        ("read_caches", memory.read_cache_bytes),
        ("transfers", memory.transfer_bytes),
    ] {
        samples.add(
            "lakebed_pageserver_memory_bytes",
            &[("purpose", purpose)],
            bytes as f64,
        );
    }
    let (largest, others) = largest_tenants(node.layer_bytes());
    let largest = largest
        .into_iter()
        .map(|(tenant, bytes)| (tenant.to_string(), bytes));
    for (tenant, bytes) in largest.chain(others.map(|bytes| (OTHER_TENANTS.to_owned(), bytes))) {
        samples.add(
            "lakebed_pageserver_tenant_layer_bytes",
            &[("tenant_id", &tenant)],
            bytes as f64,
        );
    }
}

async fn is_importing(
    controllers: Vec<String>,
    tenant: TenantId,
    timeline: TimelineId,
) -> anyhow::Result<bool> {
    let (tenant, timeline) = (&tenant.to_string(), &timeline.to_string());
    let (controllers, began) = (Controllers::new(controllers), Instant::now());
    let request = |mut client| async move { lookup::branch(&mut client, tenant, timeline).await };
    loop {
        match controllers.call(IMPORT_CHECK / 4, request).await {
            Err(status) if status.code() == Code::Unavailable && began.elapsed() < IMPORT_CHECK => {
                tokio::time::sleep(Duration::from_secs(1)).await
            }
            Err(status) if status.code() == Code::NotFound => return Ok(false),
            Err(status) if status.code() == Code::PermissionDenied => {
                anyhow::bail!("upgrade the controllers first")
            }
            found => return Ok(found.map_err(told)?.state() == v1::BranchState::Importing),
        }
    }
}
