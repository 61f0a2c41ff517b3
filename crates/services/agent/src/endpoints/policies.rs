//! The policies of this agent's endpoints. A start uses the one that came with its claim, and a running compute follows changes.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use lakebed_proto::v1;

use super::Agent;
use crate::lock;

const INTERVAL: Duration = Duration::from_secs(1);
/// Longer than any start.
const CLAIM_LIFETIME: Duration = Duration::from_secs(86_400);

/// The policies of recent claims, by the endpoint's name and ID. Defaults are omitted.
#[derive(Debug, Default)]
pub(crate) struct Claimed(Mutex<HashMap<(String, u64), (Instant, v1::EndpointPolicy)>>);

impl Claimed {
    pub fn of(&self, endpoint: &v1::EndpointInfo) -> v1::EndpointPolicy {
        let key = (endpoint.name.clone(), endpoint.id);
        lock(&self.0)
            .get(&key)
            .map(|(_, policy)| *policy)
            .unwrap_or_default()
    }

    pub(super) fn record(&self, endpoint: &v1::EndpointInfo, policy: v1::EndpointPolicy) {
        let mut all = lock(&self.0);
        all.insert((endpoint.name.clone(), endpoint.id), (Instant::now(), policy));
        all.retain(|_, (at, policy)| at.elapsed() < CLAIM_LIFETIME && *policy != Default::default());
    }
}

/// Keeps the policies of running computes current. They stay as they are while no controller responds.
pub(super) async fn follow(agent: &Agent) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let runs: Vec<_> = agent
            .slots()
            .into_iter()
            .filter_map(|(_, slot)| slot.run())
            .collect();
        let endpoints: Vec<_> = runs.iter().map(|run| run.endpoint()).collect();
        let Ok(policies) = agent.controllers.policies(&endpoints).await else {
            continue;
        };
        for (run, endpoint) in runs.iter().zip(&endpoints) {
            if let Some(new) = policies.of(endpoint).and_then(|info| info.policy)
                && new != run.policy()
            {
                run.policy.send_replace(new);
            }
        }
    }
}
