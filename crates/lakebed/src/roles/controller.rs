//! `lakebed controller`.

use std::path::Path;

use anyhow::Context;
use lakebed_admin::{AdminServer, StatusSource, telemetry};
use lakebed_auth::Role;
use lakebed_controller::oidc::Oidc;
use lakebed_controller::{Controller, ControllerConfig, Identity, http, monitoring};
use lakebed_fs::permissions::make_private;
use lakebed_transport::Security;
use prometheus_client::registry::Registry;
use tokio::sync::oneshot;

use super::{any_local_port, check, node_process, read_config, say_ready, serve_admin, shutdown_on_signals};

/// Runs until a signal.
pub async fn run(config: &Path, only_check: bool) -> anyhow::Result<()> {
    let (node, config) = read_config::<ControllerConfig>(config, "controller")?;
    telemetry::init(node.log_format, "info")?;
    super::memory::return_when_freed();
    super::memory::avoid_huge_pages();
    node.secure(Role::Controller, config.listen)?;
    config
        .peers
        .iter()
        .for_each(|peer| lakebed_admin::hosts::accept(peer));
    let shutdown = shutdown_on_signals()?;
    let admin = config.admin_listen.unwrap_or_else(any_local_port);
    // Without `peers`, opening an empty directory founds a group under this node ID. A refused start must not do that.
    let no_tls =
        "table [controller.oidc] needs `credentials` in table [node]: tokens are accepted only over TLS";
    let oidc = match config.oidc.clone() {
        Some(oidc) => Some((oidc, Security::installed().context(no_tls)?)),
        None => None,
    };
    if let Some((oidc, _)) = &oidc {
        Oidc::check_config(oidc).context("table [controller.oidc]")?;
    }
    if only_check {
        node.zone()?;
        Controller::check_config(&config)?;
        config.store.as_deref().map_or(Ok(()), check::store)?;
        check::addresses(config.listen, config.admin_listen)?;
        check::directory("data_dir", &config.data_dir)?;
        check::passed();
        return Ok(());
    }
    if !config.data_dir.join("raft").exists() {
        for (key, address) in [("listen", config.listen), ("admin_listen", admin)] {
            std::net::TcpListener::bind(address)
                .with_context(|| format!("cannot listen on {address}: choose another address for `{key}`"))?;
        }
    }
    let controller = Controller::open_as(
        config.clone(),
        Identity {
            zone: node.zone()?,
            advertise: node.advertise,
        },
    )?;
    make_private(&config.data_dir);
    if let Some((oidc, security)) = oidc {
        security
            .authority()
            .set_provider(Oidc::new(oidc, &controller).context("table [controller.oidc]")?);
    }
    let mut registry = Registry::default();
    controller.register_metrics(&mut registry);
    let (health, status, ready) = (controller.clone(), controller.clone(), controller.clone());
    let source =
        (move || health.health(), move || status.status_json()).with_readiness(move || ready.readiness());
    let server = AdminServer::new(source, registry).with_guarded_routes(http::routes(controller.clone()));
    let sampled = controller.clone();
    let server = server
        .with_process(node_process(&config.data_dir))
        .with_samples(move |samples| monitoring::sample(&sampled, samples))
        .with_routes(monitoring::routes(controller.clone()));
    let admin = serve_admin(admin, server, shutdown.clone()).await?;
    let (ready, listening) = oneshot::channel();
    let serving = tokio::spawn(controller.serve(shutdown, ready));
    if let Ok(address) = listening.await {
        say_ready(address, admin);
    }
    serving.await.context("serving")?
}
