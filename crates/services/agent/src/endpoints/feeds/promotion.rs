//! The first start of a promoted follower's primary, whether the controller or a client causes it.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lakebed_fs::beneath::Beneath;
use lakebed_proto::v1;
use lakebed_survey::{SURVEY_FILE, SURVEY_VARIABLE};
use lakebed_types::Lsn;
use tokio_postgres::types::Type;
use tonic::Status;

use crate::computes::{Key, Process};
use crate::endpoints::Agent;
use crate::endpoints::monitor::Monitor;
use crate::lock;

/// It travels as gRPC metadata.
const MAX_SURVEY_BYTES: u64 = 4 << 10;
/// A cluster has no more followers.
const MAX_FIRST_STARTS: usize = 512;
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const CREATE_SLOT: &str = "select pg_create_physical_replication_slot($1::name, true)::text
    where not exists (select from pg_replication_slots where slot_name = $1)";

/// What the last claims have ordered, by the endpoint's name.
#[derive(Debug, Default)]
pub(crate) struct FirstStarts(Mutex<BTreeMap<String, v1::FirstStart>>);

impl FirstStarts {
    pub fn record(&self, endpoint: &v1::EndpointInfo, order: Option<v1::FirstStart>) {
        let mut all = lock(&self.0);
        all.remove(&endpoint.name);
        if all.len() > MAX_FIRST_STARTS {
            all.pop_first();
        }
        all.extend(order.map(|order| (endpoint.name.clone(), order)));
    }

    /// For the compute's environment.
    pub fn variable(&self, endpoint: &v1::EndpointInfo) -> Option<(&'static str, String)> {
        let all = lock(&self.0);
        let order = all.get(&endpoint.name)?;
        Some((SURVEY_VARIABLE, format!("{} {}", Lsn(order.lsn), order.survey)))
    }
}

/// Creates the slot for the way back, before any gateway is attached. A failure must not prolong the outage, and the promotion's
/// last step reports it.
pub(in crate::endpoints) async fn create_way_back(
    agent: &Agent,
    endpoint: &v1::EndpointInfo,
    process: &Arc<Process>,
) {
    let order = lock(&agent.computes.first_starts.0).remove(&endpoint.name);
    let Some(slot) = order
        .map(|order| order.way_back_slot)
        .filter(|slot| !slot.is_empty())
    else {
        return;
    };
    let (monitor, role) = (
        Monitor::new(process.access.clone()),
        endpoint.options.clone().unwrap_or_default().admin_role,
    );
    let created = monitor.request(&role, QUERY_TIMEOUT, async move |client| {
        Ok(client.query_typed(CREATE_SLOT, &[(&slot, Type::TEXT)]).await?)
    });
    if let Err(error) = created.await {
        tracing::warn!(
            endpoint = endpoint.name,
            error = format!("{error:#}"),
            "cannot create the slot for the way back"
        );
    }
}

/// What a rehearsal's compute has found about its platform.
pub(super) fn read_survey(
    agent: &Agent,
    endpoint: &v1::EndpointInfo,
) -> Result<v1::FeedStepResponse, Status> {
    let mut response = v1::FeedStepResponse::default();
    let file = Beneath::open(&agent.computes.directory(&Key::of(endpoint)))?.file(SURVEY_FILE)?;
    file.take(MAX_SURVEY_BYTES).read_to_string(&mut response.survey)?;
    match serde_json::from_str::<serde_json::Value>(&response.survey) {
        Ok(_) => Ok(response),
        Err(_) => Err(Status::out_of_range("the survey is too long")),
    }
}
