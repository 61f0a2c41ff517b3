//! The replica's side: reports the xmin of its walreceiver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lakebed_proto::v1;
use lakebed_types::Lsn;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{INTERVAL, Problem, REQUEST_TIMEOUT, Relay};
use crate::replica::progress::Progress;

/// Limit on the time for which a start waits for the primary.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL: Duration = Duration::from_millis(20);

/// What the walreceiver has sent.
#[derive(Debug, Default)]
pub(crate) struct Received {
    /// With its epoch; 0 while feedback is off.
    pub(crate) xmin: AtomicU64,
    /// Set by every message, so that a frozen Postgres counts as dead.
    pub(crate) is_alive: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct Reporter {
    relay: Relay,
    replica: u64,
    received: Arc<Received>,
    /// The relay may have an xmin of this replica.
    has_reported: bool,
    pub(crate) problem: Problem,
}

impl Reporter {
    pub(crate) fn new(relay: Relay, received: Arc<Received>) -> Reporter {
        Reporter {
            relay,
            replica: rand::random(),
            received,
            has_reported: false,
            problem: Problem::default(),
        }
    }

    /// Waits until a running primary respects the xmin, and its earlier cleanup is replayed. Otherwise the query that
    /// wakes an endpoint would be unprotected.
    pub(crate) async fn establish(&mut self, mut progress: watch::Receiver<Progress>) {
        let established = async {
            while let Some(response) = self.report(self.xmin()).await {
                if response.held_lsn != 0 || !response.has_primary || !response.error.is_empty() {
                    drop(
                        progress
                            .wait_for(|now| now.replayed() >= Lsn(response.held_lsn))
                            .await,
                    );
                    return;
                }
                tokio::time::sleep(START_POLL).await;
            }
        };
        if tokio::time::timeout(START_TIMEOUT, established).await.is_err() {
            tracing::warn!("hot_standby_feedback is not in effect yet; the first queries may be cancelled");
        }
    }

    /// Reports until `stop`, and then withdraws the xmin.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        while stop
            .run_until_cancelled(tokio::time::sleep(INTERVAL))
            .await
            .is_some()
        {
            if self.received.is_alive.swap(false, Ordering::Relaxed) {
                self.report(self.xmin()).await;
            }
        }
        self.report(0).await;
    }

    fn xmin(&self) -> u64 {
        self.received.xmin.load(Ordering::Relaxed)
    }

    async fn report(&mut self, xmin: u64) -> Option<v1::ReportXminResponse> {
        if xmin == 0 && !self.has_reported {
            return None;
        }
        let request = v1::ReportXminRequest {
            timeline: Some(self.relay.timeline.clone()),
            replica: self.replica,
            xmin,
        };
        self.has_reported = true;
        let response = self
            .relay
            .call(REQUEST_TIMEOUT, |mut client| async move {
                client.report_xmin(request).await
            })
            .await;
        self.has_reported = xmin != 0 || response.is_err();
        let cause = match &response {
            Ok(response) => response.error.clone(),
            Err(error) => format!("{error:#}"),
        };
        self.problem
            .set((xmin != 0 && !cause.is_empty()).then_some(&cause));
        response.ok()
    }
}
