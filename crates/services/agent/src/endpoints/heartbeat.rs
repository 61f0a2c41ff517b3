//! Heartbeats. They report the endpoints' status, and their answers say what to start, change and give up.
//!
//! An agent that reaches no controller keeps its computes. If they were moved meanwhile, their successors fence them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_proto::reason::Heartbeat;
use lakebed_proto::v1::{self, EndpointState};
use tokio::sync::Notify;
use tonic::Status;

use super::{Agent, FAILURE_PAUSE, Slot};
use crate::cgroup;
use crate::endpoints::run::Run;
use crate::lock;

const INTERVAL: Duration = Duration::from_secs(1);
/// The changes within this time share a heartbeat.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// It is this much longer for each running endpoint, because a heartbeat reports them all.
const INTERVAL_PER_ENDPOINT: Duration = Duration::from_millis(10);
const RETRY: Duration = Duration::from_millis(200);
const SWEEP: Duration = Duration::from_secs(3600);

/// Waits until the next heartbeat is due. Listings and drains go by the last one, so a change brings it forward.
async fn pause(status_changed: &Notify, endpoints: usize) {
    let least = INTERVAL.min(MIN_INTERVAL + INTERVAL_PER_ENDPOINT.mul_f64(endpoints as f64));
    let changed = tokio::time::timeout(INTERVAL, status_changed.notified());
    let _ = tokio::join!(changed, tokio::time::sleep(least));
}

impl Agent {
    pub(super) fn reports(&self) -> Heartbeat {
        let mut heartbeat = Heartbeat::default();
        for (name, slot) in self.slots() {
            let (status, reason) = slot.report();
            if status.state() != EndpointState::Suspended {
                heartbeat
                    .reasons
                    .extend(reason.map(|reason| (name.clone(), reason)));
                heartbeat.request.endpoints.push(v1::EndpointReport {
                    name,
                    status: Some(status),
                });
            }
        }
        heartbeat
    }

    async fn register(
        &self,
        mut heartbeat: Heartbeat,
        stopping: bool,
    ) -> Result<v1::RegisterAgentResponse, Status> {
        heartbeat.request = v1::RegisterAgentRequest {
            agent: Some(self.info.clone()),
            process: self.process,
            endpoints: heartbeat.request.endpoints,
            stopping,
            vitals: lakebed_admin::vitals::current(),
        };
        let mut request = heartbeat.encode();
        cgroup::capacity().write_capacity(request.metadata_mut());
        self.controllers.register(request, self.trouble().is_some()).await
    }

    pub(super) async fn say_goodbye(&self, running: Heartbeat) {
        // Without it, the controllers notice the silence.
        let released = self.register(running, true).await.unwrap_or_default().endpoints;
        if let Err(error) = tokio::task::block_in_place(|| self.computes.server_logs.release(&released)) {
            tracing::warn!(%error, "cannot update the logs of Postgres");
        }
    }

    /// Sends heartbeats until the agent has stopped.
    pub(super) async fn send_heartbeats(self: Arc<Self>) {
        let (mut cluster, mut swept) = (String::new(), Instant::now());
        loop {
            // Only these may be given up: a compute that starts later is not covered by the answer.
            let before: Vec<_> = self
                .slots()
                .into_iter()
                .map(|(name, slot)| (name, slot.run(), slot))
                .collect();
            let (sent, reports) = (Instant::now(), self.reports());
            let reported: Vec<String> = reports
                .request
                .endpoints
                .iter()
                .map(|report| report.name.clone())
                .collect();
            let answer = self.register(reports, false).await.and_then(|answer| {
                match cluster.is_empty() || answer.cluster == cluster || before.iter().all(|(_, run, _)| run.is_none()) {
                    true => Ok(answer),
                    false => Err(Status::failed_precondition("the controllers are not those of this agent's running computes; see `lakebed status`")),
                }
            });
            let trouble = answer.as_ref().err().map(|status| status.message().to_owned());
            if std::mem::replace(&mut *lock(&self.trouble), trouble.clone()) != trouble {
                match &trouble {
                    Some(error) => tracing::warn!(error, "cannot register with the controllers; retrying"),
                    None => tracing::info!("registered with the controllers"),
                }
            }
            if let Ok(answer) = answer {
                cluster.clone_from(&answer.cluster);
                for (name, run, slot) in before.into_iter().filter(|(name, ..)| reported.contains(name)) {
                    self.reconcile(
                        slot,
                        run,
                        answer.endpoints.iter().find(|endpoint| endpoint.name == name),
                    );
                }
                answer
                    .start
                    .into_iter()
                    .for_each(|name| self.start_due(name, sent));
            }
            self.forget_slots();
            if swept.elapsed() > SWEEP {
                swept = Instant::now();
                if let Err(error) = tokio::task::block_in_place(|| self.computes.sweep()) {
                    tracing::warn!(%error, "cannot remove the files of old computes");
                }
            }
            match trouble {
                Some(_) => tokio::time::sleep(RETRY).await,
                None => pause(&self.status_changed, reported.len()).await,
            }
        }
    }

    /// Follows what the controllers say of a reported endpoint; none if it is no longer this agent's.
    fn reconcile(
        self: &Arc<Self>,
        slot: Arc<Slot>,
        run: Option<Arc<Run>>,
        endpoint: Option<&v1::EndpointInfo>,
    ) {
        let Some(run) = run else {
            lock(&slot.state).failure.take_if(|_| endpoint.is_none());
            return;
        };
        if let Some(endpoint) = endpoint.filter(|endpoint| run.serves(endpoint)) {
            run.update(endpoint);
            run.apply_limits();
            return;
        }
        let agent = self.clone();
        tokio::spawn(async move {
            // If the lock is taken, the next heartbeat tries again.
            let Ok(_changing) = slot.changing.try_lock() else {
                return;
            };
            if slot.run().is_some_and(|current| Arc::ptr_eq(&current, &run)) {
                tracing::info!(
                    endpoint = run.endpoint().name,
                    "the endpoint was deleted or moved"
                );
                match run.process.is_pinned() {
                    true => drop(agent.detach_run(&slot)),
                    false => agent.stop_run(&slot).await,
                }
            }
        });
    }

    /// The order answers a heartbeat that was `sent` then. It must not undo a later stop, and is repeated if it still holds.
    fn start_due(self: &Arc<Self>, name: String, sent: Instant) {
        let (agent, slot) = (self.clone(), self.slot(&name));
        let state = lock(&slot.state);
        if state.run.is_some()
            || state.failure.is_some() && state.changed.is_some_and(|at| at.elapsed() < FAILURE_PAUSE)
        {
            return;
        }
        drop(state);
        tokio::spawn(async move {
            if let Ok(_changing) = slot.changing.try_lock()
                && lock(&slot.state).changed.is_none_or(|at| at < sent)
            {
                let _ = agent.ensure_running(&name, &slot, None).await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_during_a_heartbeat_bring_only_the_next_one_forward() {
        let status_changed = Notify::new();
        status_changed.notify_one();
        status_changed.notify_one();
        for expected in [MIN_INTERVAL, INTERVAL] {
            let began = tokio::time::Instant::now();
            pause(&status_changed, 0).await;
            assert_eq!(began.elapsed(), expected);
        }
        status_changed.notify_one();
        let began = tokio::time::Instant::now();
        pause(&status_changed, 1000).await;
        assert_eq!(began.elapsed(), INTERVAL, "a busy agent sends no early ones");
    }
}
