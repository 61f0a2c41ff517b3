//! The controller, safekeepers, pageservers, gateway and lake worker of a directory.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context;
use lakebed_admin::telemetry::FILTER_VARIABLE;
use lakebed_control_client::controller::{connect_any, told};
use lakebed_placement::records::lake::WRAPPING_KEY_VARIABLE;
use lakebed_proto::v1;
use lakebed_transport::security::{CERTIFICATE_FILE, KEY_FILE};
use serde_json::{Map, Value, json};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Code;

use crate::child::Recipe;
use crate::layout::{Layout, Public, UpDirectory, local};
use crate::progress::Step;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Children in groups that are stopped one after the other.
#[derive(Debug, Default)]
pub struct Daemons {
    lake: Group,
    gateway: Group,
    controller: Group,
    pageservers: Group,
    safekeepers: Group,
}

#[derive(Debug, Default)]
struct Group {
    stop: CancellationToken,
    tasks: TaskTracker,
    /// The first error of a stop.
    failure: Arc<OnceLock<String>>,
}

impl Group {
    async fn start(&self, recipes: Vec<Recipe>) -> anyhow::Result<()> {
        let mut starting = tokio::task::JoinSet::new();
        for recipe in recipes {
            starting.spawn(async move { (recipe.start().await, recipe) });
        }
        let mut failure = None;
        while let Some(started) = starting.join_next().await {
            let (running, recipe) = started.context("starting a daemon")?;
            match running {
                Ok(running) => {
                    let (kept, first) = (recipe.keep(running, self.stop.clone()), self.failure.clone());
                    self.tasks
                        .spawn(async move { kept.await.map(|error| first.set(error)) });
                }
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Daemons {
    /// Stops all.
    pub async fn stop(&self) {
        self.stop_nodes().await;
        self.controller.stop().await;
    }

    /// Stops all but the controllers.
    pub async fn stop_nodes(&self) {
        self.lake.stop().await;
        self.gateway.stop().await;
        self.pageservers.stop().await;
        self.safekeepers.stop().await;
    }

    /// After [`Daemons::stop`], why the store may lack commits.
    pub fn safekeeper_failure(&self) -> Option<&str> {
        self.safekeepers.failure.get().map(String::as_str)
    }
}

/// What the roles are told besides where they are.
#[derive(Clone, Debug, Default)]
pub struct Told {
    /// Where others find a node, by its name, when that is not where it listens.
    pub advertise: BTreeMap<String, String>,
    /// Settings of every controller.
    pub controller: Map<String, Value>,
    /// Settings of every pageserver.
    pub pageserver: Map<String, Value>,
    /// What they log, in the syntax of [`lakebed_admin::telemetry`]; otherwise what each does by default.
    pub log_filter: Option<String>,
    /// A directory from `lakebed certs` with one for each role. The nodes then connect with TLS, and admit plain connections too.
    pub credentials: Option<PathBuf>,
}

/// Starts the roles of a directory.
///
/// # Errors
/// One of them does not come to serve.
pub async fn start_daemons(directory: &UpDirectory, daemons: &Daemons, told: &Told) -> anyhow::Result<()> {
    start_daemons_retaining(directory, daemons, told, None).await
}

/// As [`start_daemons`], with the safekeepers' `retention_s`.
///
/// # Errors
/// One of them does not start.
pub async fn start_daemons_retaining(
    directory: &UpDirectory,
    daemons: &Daemons,
    told: &Told,
    wal_seconds: Option<u64>,
) -> anyhow::Result<()> {
    let _step = Step::begin("starting controller, safekeepers and pageservers");
    let layout = &directory.layout;
    let mut admin = layout.admin_ports.iter().map(|port| local(*port));
    let mut next_admin = || admin.next().context("lakebed.json: too few admin ports");
    let node = |name: &str| {
        let mut node = json!({ "controllers": layout.controllers() });
        // A null has no place in TOML.
        if let Some(address) = told.advertise.get(name) {
            node["advertise"] = json!(address);
        }
        node
    };
    let (store, addresses) = (directory.store(), layout.controllers());
    let mut api = next_admin()?;
    if let Some(public) = directory.public() {
        api = SocketAddr::new(public.ip(), layout.admin_ports[0]).to_string();
    }
    let admins = [api]
        .into_iter()
        .chain(layout.more_controllers.iter().map(|[_, admin]| local(*admin)));
    let mut controllers = Vec::new();
    for ((number, listen), admin) in (1u64..).zip(&addresses).zip(admins) {
        let name = if number == 1 {
            "controller".to_owned()
        } else {
            format!("controller-{number}")
        };
        let mut config = json!({
            "node": {},
            "controller": {
                "node_id": number,
                "data_dir": directory.path.join(&name),
                "listen": listen,
                "admin_listen": admin,
                "store": store,
                "default_safekeepers": layout.safekeeper_ports.len().min(3),
            },
        });
        if addresses.len() > 1 {
            config["controller"]["peers"] = json!(addresses);
        }
        for (name, value) in &told.controller {
            config["controller"][name] = value.clone();
        }
        let mut controller = recipe((directory, told), "controller", &name, &config)?;
        if std::env::var_os(WRAPPING_KEY_VARIABLE).is_none() {
            controller
                .environment
                .push((WRAPPING_KEY_VARIABLE, wrapping_key(&directory.path)?));
        }
        controllers.push(controller);
    }
    daemons.controller.start(controllers).await?;
    let mut safekeepers = Vec::new();
    for (number, port) in (1u64..).zip(&layout.safekeeper_ports) {
        let name = format!("safekeeper-{number}");
        let mut config = json!({
            "node": node(&name),
            "safekeeper": {
                "node_id": number,
                "data_dir": directory.path.join(&name),
                "listen": local(*port),
                "admin_listen": next_admin()?,
                "backup": { "store": store },
            },
        });
        if let Some(seconds) = wal_seconds {
            config["safekeeper"]["backup"]["retention_s"] = json!(seconds);
        }
        safekeepers.push(recipe((directory, told), "safekeeper", &name, &config)?);
    }
    daemons.safekeepers.start(safekeepers).await?;
    let mut pageservers = Vec::new();
    for (number, port) in (1u64..).zip(&layout.pageserver_ports) {
        let name = format!("pageserver-{number}");
        let mut config = json!({
            "node": node(&name),
            "pageserver": {
                "node_id": 100 + number,
                "data_dir": directory.path.join(&name),
                "listen": local(*port),
                "admin_listen": next_admin()?,
                "store": store,
            },
        });
        for (name, value) in &told.pageserver {
            config["pageserver"][name] = value.clone();
        }
        pageservers.push(recipe((directory, told), "pageserver", &name, &config)?);
    }
    daemons.pageservers.start(pageservers).await
}

/// Starts the gateway of a directory. It listens on loopback, and admits whom the computes' own ports admit.
///
/// # Errors
/// It does not come to serve.
pub async fn start_gateway(directory: &UpDirectory, daemons: &Daemons, told: &Told) -> anyhow::Result<()> {
    start_gateway_on(directory, daemons, told, Ipv4Addr::LOCALHOST.into())
        .await
        .map(drop)
}

/// As [`start_gateway`], on any address of this host. Returns the address in connection strings.
///
/// # Errors
/// It does not come to serve.
pub async fn start_gateway_on(
    directory: &UpDirectory,
    daemons: &Daemons,
    told: &Told,
    host: IpAddr,
) -> anyhow::Result<SocketAddr> {
    let [port, admin] = directory
        .layout
        .gateway_ports
        .context("lakebed.json: no gateway ports")?;
    let public = match host {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => SocketAddr::from((Ipv6Addr::LOCALHOST, port)),
        _ => SocketAddr::new(host, port),
    };
    let mut config = json!({
        "node": { "controllers": directory.layout.controllers(), "advertise": public },
        "gateway": {
            "listen": SocketAddr::new(host, port),
            "admin_listen": local(admin),
            // A container's port forwarder can make remote clients look local.
            "trust_loopback": host.is_loopback() && directory.public().is_none(),
        },
    });
    if let Some(public) = directory.public() {
        let own = [CERTIFICATE_FILE, KEY_FILE]
            .map(|it| Public::credentials(&directory.path).join("gateway").join(it));
        let [certificate, key] = public.certificate.as_ref().unwrap_or(&own);
        let gateway = &mut config["gateway"];
        (gateway["tls_certificate"], gateway["tls_key"]) = (json!(certificate), json!(key));
        (gateway["public_address"], gateway["require_tls"]) = (json!(public.address(port)), json!(true));
    }
    let recipe = recipe((directory, told), "gateway", "gateway", &config)?;
    daemons.gateway.start(vec![recipe]).await?;
    Ok(public)
}

/// Serves `endpoint` on the directory's Postgres port, to clients that name none. The shared gateway has no such default: a
/// driver that drops `options` would write to this endpoint instead of its own branch.
///
/// # Errors
/// It does not come to serve.
pub async fn start_main_gateway(
    directory: &UpDirectory,
    daemons: &Daemons,
    told: &Told,
    endpoint: &str,
) -> anyhow::Result<()> {
    let config = json!({
        "node": { "controllers": directory.layout.controllers() },
        "gateway": {
            "listen": local(directory.postgres.port),
            "public_address": directory.layout.gateway().context("lakebed.json: no gateway ports")?,
            "default_endpoint": endpoint,
            "trust_loopback": true,
        },
    });
    let recipe = recipe((directory, told), "gateway", "gateway-main", &config)?;
    daemons.gateway.start(vec![recipe]).await
}

/// Starts a lake worker with this configuration.
///
/// # Errors
/// It does not come to serve.
pub async fn start_lake(
    directory: &UpDirectory,
    daemons: &Daemons,
    told: &Told,
    config: &Value,
) -> anyhow::Result<()> {
    let mut recipe = recipe((directory, told), "lake", "lake", config)?;
    recipe.arguments.insert(1, "serve".to_owned());
    daemons.lake.start(vec![recipe]).await
}

/// Waits until the controllers have a leader that manages the cluster and knows all its members.
///
/// # Errors
/// That takes too long. The wait for an operator to recover the cluster is not limited.
pub async fn wait_for_controllers(layout: &Layout) -> anyhow::Result<()> {
    let (mut deadline, mut said) = (Instant::now() + START_TIMEOUT, false);
    let nodes = layout.safekeeper_ports.len() + layout.pageserver_ports.len();
    loop {
        let (_, mut client) = connect_any(&layout.controllers()).await?;
        let status = client
            .get_status(v1::GetControllerStatusRequest::default())
            .await
            .map_err(told)?
            .into_inner();
        // After the first start, nodes and controllers may have been removed.
        let is_new = status.nodes.iter().all(|node| node.load == 0);
        let is_complete = !is_new
            || status.nodes.len() >= nodes
                && status.controllers.iter().filter(|member| member.voter).count()
                    >= layout.controllers().len();
        let listed = client
            .list_tenants(v1::ListTenantsRequest {
                page_size: 1,
                ..Default::default()
            })
            .await;
        match listed {
            Ok(_) if is_complete || Instant::now() > deadline => return Ok(()),
            Err(status) if status.code() == Code::FailedPrecondition => {
                if !std::mem::replace(&mut said, true) {
                    eprintln!("error: {}", status.message());
                    eprintln!("the tier stays up for that; add --dir if it is not the default directory");
                }
                deadline = Instant::now() + START_TIMEOUT;
            }
            Err(status) if Instant::now() > deadline => return Err(told(status)),
            _ => {}
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The URI of the directory's key for wrapping mask keys, which is created at the first start.
fn wrapping_key(directory: &Path) -> anyhow::Result<String> {
    let path = std::path::absolute(directory.join("mask.key"))?;
    // A crash during its creation leaves it empty.
    if path.metadata().is_ok_and(|file| file.len() == 0) {
        std::fs::remove_file(&path)?;
    }
    if !path.exists() {
        lakebed_keys::file::create(&path).with_context(|| format!("creating {}", path.display()))?;
    }
    lakebed_fs::permissions::make_private(&path);
    Ok(format!("file://{}", path.display()))
}

/// Writes a role's TOML file; returns how to start the role with it.
fn recipe(
    (directory, told): (&UpDirectory, &Told),
    role: &str,
    name: &str,
    config: &serde_json::Value,
) -> anyhow::Result<Recipe> {
    let path = directory.config(name);
    let mut config = config.clone();
    if directory.public().is_some() {
        config["node"]["credentials"] = json!(Public::credentials(&directory.path).join(role));
    } else if let Some(credentials) = &told.credentials {
        config["node"]["credentials"] = json!(credentials.join(role));
        config["node"]["tls"] = json!("prefer");
    }
    let text = toml::to_string(&config).with_context(|| format!("the configuration of {name}"))?;
    std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
    Ok(Recipe {
        name: name.to_owned(),
        arguments: vec![role.to_owned(), format!("--config={}", path.display())],
        log: directory.log(name),
        environment: told
            .log_filter
            .iter()
            .map(|filter| (FILTER_VARIABLE, filter.clone()))
            .collect(),
    })
}
