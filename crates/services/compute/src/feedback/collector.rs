//! The primary's side: collects the xmins of replicas, and holds the oldest.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context;
use lakebed_control_client::ticks::next_tick;
use lakebed_proto::{metadata, v1};
use lakebed_types::Lsn;

use super::hold::{Hold, Login};
use super::{INTERVAL, Problem, REQUEST_TIMEOUT, Relay};
use crate::configuration::settings::Settings;

/// Limits on the time for which a silent replica holds back vacuum.
const MIN_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// Limit on logging in and setting the xmin.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);
/// For a request with [`metadata::AWAIT_REPLICA`].
const WAIT_TIMEOUT: Duration = Duration::from_secs(35);
/// Postgres logs every refused login.
const LOGIN_RETRY: Duration = Duration::from_secs(5);

/// Xmin and expiry by replica. The primary has its own copy, because a pageserver forgets them when it restarts.
#[derive(Debug, Default)]
struct Xmins(BTreeMap<u64, (u64, Instant)>);

impl Xmins {
    /// Returns the oldest xmin that still counts.
    fn update(&mut self, reports: &[v1::ReplicaXmin], timeout: Duration, now: Instant) -> Option<u64> {
        for report in reports {
            let left = timeout.saturating_sub(Duration::from_millis(report.age_ms));
            self.0.insert(report.replica, (report.xmin, now + left));
        }
        self.0.retain(|_, (xmin, expiry)| *xmin != 0 && now < *expiry);
        self.0.values().map(|(xmin, _)| *xmin).min()
    }
}

fn replica_timeout(wal_sender_timeout: Option<&str>) -> Duration {
    match wal_sender_timeout.and_then(|text| lakebed_input::milliseconds(text).ok()) {
        None | Some(0) => MAX_TIMEOUT,
        Some(millis) => Duration::from_millis(millis).clamp(MIN_TIMEOUT, MAX_TIMEOUT),
    }
}

pub(crate) struct Collector {
    relay: Relay,
    login: Login,
    settings: Settings,
    xmins: Xmins,
    hold: Option<Hold>,
    next_attempt: Instant,
    /// The outcome of the last round, which the next passes to the replicas.
    outcome: v1::CollectXminsRequest,
    pub(crate) problem: Problem,
}

impl Collector {
    pub(crate) fn new(relay: Relay, login: Login, settings: Settings) -> Collector {
        Collector {
            relay,
            login,
            settings,
            xmins: Xmins::default(),
            hold: None,
            next_attempt: Instant::now(),
            outcome: v1::CollectXminsRequest::default(),
            problem: Problem::default(),
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            let before = self.outcome.held.clone();
            self.collect(self.xmins.0.is_empty()).await;
            // A new replica is waiting for the outcome.
            if self.outcome.held == before {
                next_tick(INTERVAL).await;
            }
        }
    }

    pub(crate) async fn round(&mut self) {
        self.collect(false).await;
    }

    async fn collect(&mut self, awaits_replica: bool) {
        let mut request = tonic::Request::new(v1::CollectXminsRequest {
            timeline: Some(self.relay.timeline.clone()),
            ..self.outcome.clone()
        });
        let mut timeout = REQUEST_TIMEOUT;
        if awaits_replica {
            request.metadata_mut().insert(metadata::AWAIT_REPLICA, 1.into());
            timeout = WAIT_TIMEOUT;
        }
        let response = self.relay.call(timeout, |mut client| async move {
            client.collect_xmins(request).await
        });
        // Replicas report an unreachable relay. Here their xmins only expire.
        let reports = response.await.unwrap_or_default().replicas;
        let configured = reports
            .first()
            .and_then(|_| self.settings.configured("wal_sender_timeout"));
        let now = Instant::now();
        let Some(xmin) = self
            .xmins
            .update(&reports, replica_timeout(configured.as_deref()), now)
        else {
            (self.hold, self.outcome) = Default::default();
            return self.problem.set(None);
        };
        if now < self.next_attempt {
            return;
        }
        let was_connected = self.hold.is_some();
        let held = tokio::time::timeout(HOLD_TIMEOUT, self.hold(xmin)).await;
        self.outcome = v1::CollectXminsRequest::default();
        match held.context("Postgres does not respond").flatten() {
            Ok(lsn) => {
                self.outcome.held = self.xmins.0.keys().copied().collect();
                self.outcome.held_lsn = lsn.0;
                self.problem.set(None);
            }
            Err(error) if was_connected => {
                tracing::info!(%error, "the connection for standby feedback ended")
            }
            Err(error) => {
                self.next_attempt = now + LOGIN_RETRY;
                self.outcome.error =
                    format!("the primary cannot open a local replication connection: {error:#}");
                self.problem.set(Some(&self.outcome.error));
            }
        }
    }

    /// A failure or cancellation closes the connection.
    async fn hold(&mut self, xmin: u64) -> anyhow::Result<Lsn> {
        let mut hold = match self.hold.take() {
            Some(hold) => hold,
            None => Hold::connect(&self.login).await?,
        };
        let lsn = hold.set(xmin).await?;
        self.hold = Some(hold);
        Ok(lsn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_xmin_counts_until_it_is_withdrawn_or_expires() {
        let report = |replica, xmin, age_ms| v1::ReplicaXmin {
            replica,
            xmin,
            age_ms,
        };
        let next_epoch = (1 << 32) + 5;
        let steps = [
            (0, vec![report(1, 900, 0), report(2, next_epoch, 0)], Some(900)),
            // The relay has restarted.
            (10, vec![], Some(900)),
            (20, vec![report(1, 0, 0)], Some(next_epoch)),
            (59, vec![report(2, next_epoch, 59_000)], Some(next_epoch)),
            (60, vec![], None),
            (61, vec![report(3, 7, u64::MAX)], None),
        ];
        let (mut xmins, start) = (Xmins::default(), Instant::now());
        for (second, reports, oldest) in steps {
            let now = start + Duration::from_secs(second);
            assert_eq!(xmins.update(&reports, MAX_TIMEOUT, now), oldest, "at {second} s");
        }
    }

    #[test]
    fn no_setting_lets_a_dead_replica_hold_back_vacuum_for_long() {
        for (setting, seconds) in [("0", 60), ("1h", 60), ("10 s", 10), ("5000", 5), ("1ms", 3)] {
            assert_eq!(replica_timeout(Some(setting)).as_secs(), seconds, "{setting}");
        }
    }
}
