//! `lakebed gateway`.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lakebed_admin::vitals::Process;
use lakebed_admin::{AdminServer, Health, StatusSource, telemetry};
use lakebed_auth::Role;
use lakebed_gateway::{
    Controllers, Gateway, GatewayConfig, GatewayOptions, Launch, Node, Sockets, Succession,
};
use prometheus_client::registry::Registry;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;

use super::admission::{Admission, Proof};
use super::{NodeSettings, check, read_config, say_ready, shutdown_on_signals, this_process};
use crate::cli::GatewayArgs;
use crate::connection::is_host_and_port;

/// The tables `[node]` and `[gateway]`.
fn read(path: &Path) -> anyhow::Result<(NodeSettings, GatewayConfig, GatewayOptions)> {
    let (node, table) = read_config::<toml::Table>(path, "gateway")?;
    let place = || format!("{}, table [gateway]", path.display());
    let option_keys = serde_json::to_value(GatewayOptions::default())?;
    let (options, config): (toml::Table, toml::Table) = table
        .into_iter()
        .partition(|(key, _)| option_keys.get(key).is_some());
    let config: GatewayConfig = config.try_into().with_context(place)?;
    let options: GatewayOptions = options.try_into().with_context(place)?;
    options.validate().with_context(place)?;
    if let Some(address) = &config.public_address {
        ensure!(
            is_host_and_port(address),
            "{}: `public_address` must be of the form HOST:PORT, not `{address}`",
            place()
        );
    }
    Ok((node, config, options))
}

/// Starts the successor and leaves it, so that it becomes a child of the service manager.
async fn reload() -> anyhow::Result<()> {
    let mut successor = Command::new(std::env::current_exe()?)
        .args(
            std::env::args_os()
                .skip(1)
                .filter(|argument| argument != "--reload"),
        )
        .arg("--take-over")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start the new process")?;
    let output = BufReader::new(successor.stdout.take().expect("it is piped"));
    let Some(ready) = output.lines().next_line().await? else {
        bail!(
            "the reload failed, because the new process ended with {}",
            successor.wait().await?
        );
    };
    println!("{ready}");
    Ok(())
}

/// Runs until a signal, or until its last session after a reload.
pub async fn run(args: GatewayArgs) -> anyhow::Result<()> {
    if args.reload {
        return reload().await;
    }
    let (node, config, options) = read(&args.role.config)?;
    telemetry::init(node.log_format, "info")?;
    node.secure(Role::Gateway, config.listen)?;
    let shutdown = shutdown_on_signals()?;
    let controllers = Arc::new(Controllers::new(&node.controllers)?);
    if args.role.check {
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
    let (succession, sockets) = match &args.runtime_dir {
        Some(directory) => {
            let (succession, sockets) = Succession::begin(directory, &config, args.take_over).await?;
            (Some(succession), sockets)
        }
        None => (None, Sockets::bind(&config)?),
    };
    let (mut launch, mut registry) = (Launch::default(), Registry::default());
    (launch.options, launch.listener) = (options, Some(sockets.clients));
    launch.drain_on_stop = Duration::from_secs(args.drain_on_stop);
    launch.stop_notice = args.stop_notice.map(Duration::from_secs);
    let gateway = Gateway::launch(config, launch, node, controllers, &mut registry, shutdown).await?;
    let admission = Admission::default();
    match args.take_over {
        // It serves only after it has registered.
        true => admission.grant(),
        false => admission.await_from(&addresses, Proof::Authentication),
    }
    tokio::spawn(gateway.monitor().follow_moves());
    tokio::spawn(gateway.monitor().report_health(addresses));
    let (health, status, ready) = (gateway.monitor(), gateway.monitor(), gateway.monitor());
    let (serving, is_admitted) = (gateway.monitor(), admission.clone());
    // It stays ready without controllers: a load balancer must not drop every gateway during their outage.
    let source = (move || Health::from(health.problem()), move || status.status())
        .with_readiness(move || Health::from(admission.problem().or_else(|| ready.unready())));
    let server = AdminServer::new(source, registry)
        .with_process(process)
        .with_serving(move || Health::from(is_admitted.problem().or_else(|| serving.not_serving())));
    let server = gateway.behind_proxies(server);
    let listener = TcpListener::from_std(sockets.admin)?;
    let (address, admin, replaced) = (gateway.address(), listener.local_addr()?, gateway.replaced());
    let on_ready = move || {
        lakebed_daemon::serve_admin_on(listener, server, replaced);
        say_ready(address, admin);
    };
    if let Some(succession) = succession {
        return succession.serve(gateway, on_ready).await;
    }
    on_ready();
    gateway.serve().await;
    Ok(())
}
