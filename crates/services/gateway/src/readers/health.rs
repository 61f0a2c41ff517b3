//! Probes a reader when clients connect. Concurrent logins share one probe, and an unused name causes none.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use lakebed_proto::v1::reader_probes_client::ReaderProbesClient;
use lakebed_proto::v1::{self, EndpointState};
use tokio::time::{Instant, timeout};
use tonic::Code;
use tonic::transport::Channel;

use super::choice::Condition;
use crate::directory::cause;
use crate::endpoint::Endpoint;
use crate::endpoints::Environment;
use crate::lock;
use crate::refusal::Failure;

/// The least time between two probes of a reader.
const INTERVAL: Duration = Duration::from_millis(100);
/// How long a login waits for one reader's probe if another could serve.
const GRACE: Duration = Duration::from_millis(500);
/// Longer than the agent's own limit.
const TIMEOUT: Duration = Duration::from_secs(4);
/// How long a reader is the last choice after a failure.
const PENALTY: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Probe {
    began: Instant,
    /// Logins wait until then for the result.
    pub due: Instant,
    pub result: Shared<BoxFuture<'static, Condition>>,
}

#[derive(Default)]
pub struct Health {
    probe: Mutex<Option<Probe>>,
    failed: Mutex<Option<Instant>>,
    logins: Arc<()>,
}

impl Health {
    /// The login counts until the result is dropped.
    pub(super) fn count_login(&self) -> Arc<()> {
        self.logins.clone()
    }

    pub(super) fn logins(&self) -> usize {
        Arc::strong_count(&self.logins) - 1
    }

    pub(super) fn note_failure(&self) {
        *lock(&self.failed) = Some(Instant::now());
    }

    pub(super) fn has_failed(&self) -> bool {
        lock(&self.failed).is_some_and(|at| at.elapsed() < PENALTY)
    }
}

/// A probe that is in progress or recent, or else a new one.
pub(super) fn probe(environment: &Arc<Environment>, reader: &Arc<Endpoint>) -> Probe {
    let (mut last, began) = (lock(&reader.health.probe), Instant::now());
    let mut due = began + GRACE;
    if let Some(last) = &*last {
        match last.result.peek().filter(|_| began >= last.began + INTERVAL) {
            None => return last.clone(),
            // It delays no further login.
            Some(Condition::Unavailable(_)) => due = began,
            Some(_) => {}
        }
    }
    let (environment, reader) = (environment.clone(), reader.clone());
    let examining = async move {
        match examine(&environment, &reader).await {
            Ok(condition) => condition,
            Err(Failure::Transient(problem)) => Condition::Unavailable(problem),
            Err(Failure::Refused(refusal)) => Condition::Unavailable(refusal.message),
            Err(_) => Condition::silent(),
        }
    };
    let result = examining.boxed().shared();
    tokio::spawn(result.clone());
    last.insert(Probe { began, due, result }).clone()
}

async fn examine(environment: &Environment, reader: &Endpoint) -> Result<Condition, Failure> {
    // This also gives the reader an agent, and caches its route.
    let route = reader.route().await?;
    let health = ask(environment.agent(&route.agent_address)?, &route).await?;
    Ok(match (health.state(), health.lag_ms) {
        (EndpointState::Running, Some(lag_ms)) => Condition::Running { lag_ms },
        (EndpointState::Starting, _) => Condition::Starting,
        (EndpointState::Suspended, _) => Condition::Suspended,
        (EndpointState::Failed, _) => Condition::Failed,
        _ => Condition::silent(),
    })
}

pub(super) async fn ask(agent: Channel, route: &v1::EndpointInfo) -> Result<v1::ReaderHealth, Failure> {
    let request = v1::EndpointRef {
        name: route.name.clone(),
    };
    let problem = match timeout(TIMEOUT, ReaderProbesClient::new(agent).probe_reader(request)).await {
        Ok(Ok(health)) => return Ok(health.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            "is too old for readers; upgrade it".to_owned()
        }
        Ok(Err(status)) => format!("is unreachable: {}", cause(&status)),
        Err(_) => "does not respond".to_owned(),
    };
    Err(Failure::Transient(format!("agent {} {problem}", route.agent)))
}
