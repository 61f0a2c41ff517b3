//! `lakebed gateway`.

use std::sync::Arc;

use anyhow::ensure;
use lakebed_admin::vitals::Process;
use lakebed_admin::{AdminServer, Health, StatusSource, telemetry};
use lakebed_auth::Role;
use lakebed_gateway::{Controllers, Gateway, GatewayConfig, Node};
use prometheus_client::registry::Registry;

use super::admission::{Admission, Proof};
use super::{check, read_config, say_ready, serve_admin, shutdown_on_signals, this_process};
use crate::cli::RoleArgs;
use crate::connection::is_host_and_port;

/// Runs until a signal.
pub async fn run(args: RoleArgs) -> anyhow::Result<()> {
    let (node, config) = read_config::<GatewayConfig>(&args.config, "gateway")?;
    if let Some(address) = &config.public_address {
        ensure!(
            is_host_and_port(address),
            "{}, table [gateway]: `public_address` must be of the form HOST:PORT, not `{address}`",
            args.config.display()
        );
    }
    telemetry::init(node.log_format, "info")?;
    node.secure(Role::Gateway, config.listen)?;
    let shutdown = shutdown_on_signals()?;
    let controllers = Arc::new(Controllers::new(&node.controllers)?);
    if args.check {
        node.zone()?;
        Gateway::check(&config).await?;
        check::addresses(config.listen, Some(config.admin_listen))?;
        check::passed();
        return Ok(());
    }
    node.follow_trust(None);
    let addresses = node.controllers.clone();
    let node = Node {
        zone: node.zone()?,
        advertise: node.advertise,
    };
    let process = Process {
        postgres_certificate: config.tls_certificate.clone(),
        has_heartbeats: true,
        ..this_process()
    };
    let (admin, mut registry) = (config.admin_listen, Registry::default());
    let gateway = Gateway::start(config, node, controllers, &mut registry, shutdown.clone()).await?;
    let admission = Admission::default();
    admission.await_from(&addresses, Proof::Authentication);
    tokio::spawn(gateway.monitor().follow_moves());
    tokio::spawn(gateway.monitor().report_health(addresses));
    let (health, status, ready) = (gateway.monitor(), gateway.monitor(), gateway.monitor());
    // It stays ready without controllers: a load balancer must not drop every gateway during their outage.
    let source = (move || Health::from(health.problem()), move || status.status())
        .with_readiness(move || Health::from(admission.problem().or_else(|| ready.unready())));
    let server = AdminServer::new(source, registry).with_process(process);
    let admin = serve_admin(admin, server, shutdown).await?;
    say_ready(gateway.address(), admin);
    gateway.serve().await;
    Ok(())
}
