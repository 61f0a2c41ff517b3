//! The table of endpoints that clients have asked for, and what they share.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::directory::Directory;
use crate::endpoint::Endpoint;
use crate::limit::{Bucket, SECOND};
use crate::link::Link;
use crate::metrics::Metrics;
use crate::refusal::{Failure, Reason, Refusal};
use crate::{GatewayConfig, lock};

/// Names in the table, known or not.
const MAX_ENDPOINTS: usize = 200_000;
/// Channels that are cached. A link keeps its own when the cache is cleared.
const MAX_AGENTS: usize = 10_000;
/// How long an unused route is kept for an outage of the controllers.
const ROUTE_LIFETIME: Duration = Duration::from_secs(7 * 86_400);

/// What all endpoints of a gateway use.
pub struct Environment {
    pub config: GatewayConfig,
    pub directory: Arc<dyn Directory>,
    /// Whether the last registration succeeded. If not, cached routes are used without waiting.
    pub controllers_answer: AtomicBool,
    pub metrics: Metrics,
    pub cancels: Arc<crate::cancel::Cancels>,
    pub parked: crate::parked::Parked,
    pub network: Option<String>,
    pub stopping: CancellationToken,
    pub waking: Semaphore,
    pub wakes: Mutex<Bucket>,
    /// The addresses of the agents that only other gateways reach.
    pub avoided: Mutex<Vec<String>>,
    agents: Mutex<HashMap<String, Channel>>,
}

impl Environment {
    pub fn new(
        config: GatewayConfig,
        directory: Arc<dyn Directory>,
        registry: &mut Registry,
        stopping: CancellationToken,
    ) -> Environment {
        Environment {
            directory,
            controllers_answer: AtomicBool::new(false),
            metrics: Metrics::new(registry),
            cancels: crate::cancel::Cancels::new(config.cancels_per_second),
            network: lakebed_transport::stream::network_id(),
            stopping,
            waking: Semaphore::new(config.max_waking as usize),
            wakes: Mutex::new(Bucket::new(config.wakes_per_second, SECOND)),
            avoided: Mutex::default(),
            parked: Default::default(),
            agents: Mutex::default(),
            config,
        }
    }

    pub fn agent(&self, address: &str) -> Result<Channel, Failure> {
        // With this SQLSTATE, libpq goes on to the next host of its connection string.
        if lock(&self.avoided).iter().any(|avoided| avoided == address) {
            let refusal = Reason::Unavailable.because("this gateway cannot reach the endpoint's agent");
            return Err(refusal.hint("Connect through another gateway.").into());
        }
        let mut agents = lock(&self.agents);
        if !agents.contains_key(address) {
            let channel = lakebed_transport::connect_lazy(address)
                .map_err(|_| Failure::Transient(format!("its agent has no valid address: \"{address}\"")))?;
            if agents.len() >= MAX_AGENTS {
                agents.clear();
            }
            agents.insert(address.to_owned(), channel);
        }
        Ok(agents[address].clone())
    }
}

pub struct Endpoints {
    environment: Arc<Environment>,
    table: Mutex<HashMap<String, (Arc<Endpoint>, Instant)>>,
}

impl Endpoints {
    pub fn new(environment: Arc<Environment>) -> Endpoints {
        Endpoints {
            environment,
            table: Mutex::default(),
        }
    }

    pub fn get(&self, name: &str) -> Option<Arc<Endpoint>> {
        let mut table = lock(&self.table);
        let (endpoint, used) = table.get_mut(name)?;
        *used = Instant::now();
        Some(endpoint.clone())
    }

    pub fn add(&self, name: &str) -> Result<Arc<Endpoint>, Refusal> {
        let mut table = lock(&self.table);
        if table.len() >= MAX_ENDPOINTS {
            return Err(Reason::Limit.because("the gateway has too many endpoint names; try again later"));
        }
        let new = || (Endpoint::new(name, self.environment.clone()), Instant::now());
        Ok(table.entry(name.to_owned()).or_insert_with(new).0.clone())
    }

    pub fn all(&self) -> Vec<Arc<Endpoint>> {
        lock(&self.table)
            .values()
            .map(|(endpoint, _)| endpoint.clone())
            .collect()
    }

    /// Ends the links to computes that have been replaced. A sick agent may keep its streams open and never say so.
    /// To spare the controllers, it asks about one link of each agent, chosen by `turn`, and about the others if that has ended.
    pub async fn end_superseded(&self, turn: usize) {
        let mut by_agent: HashMap<String, Vec<_>> = HashMap::new();
        for endpoint in self.all() {
            if let Some(link) = endpoint.link() {
                by_agent
                    .entry(link.route().agent.clone())
                    .or_default()
                    .push((endpoint, link));
            }
        }
        let check = |links: Vec<(Arc<Endpoint>, Arc<Link>)>| async move {
            let (endpoint, link) = &links[turn % links.len()];
            endpoint.current_route().await;
            if link.has_ended() {
                for (other, _) in &links {
                    other.current_route().await;
                }
            }
        };
        futures::future::join_all(by_agent.into_values().map(check)).await;
    }

    /// Forgets unused entries: unknown names soon, and routes when they are old or the table is nearly full.
    pub fn sweep(&self) {
        let mut table = lock(&self.table);
        let is_crowded = table.len() > MAX_ENDPOINTS / 10 * 9;
        table.retain(|_, (endpoint, used)| {
            let lifetime = if endpoint.has_route() && !is_crowded {
                ROUTE_LIFETIME
            } else {
                5 * SECOND
            };
            used.elapsed() < lifetime || Arc::strong_count(endpoint) > 1 || endpoint.link().is_some()
        });
    }
}
