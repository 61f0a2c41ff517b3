//! Relays hot standby feedback from replicas to their primary. Nothing is stored: both sides repeat their requests.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use lakebed_proto::v1::standby_feedback_server::{StandbyFeedback, StandbyFeedbackServer};
use lakebed_proto::{convert, metadata, v1};
use lakebed_types::{TenantId, TimelineId};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

/// No primary respects an older report.
const REPORT_LIFETIME: Duration = Duration::from_secs(60);
/// A primary that has not called for this long is assumed to be stopped.
const PRIMARY_LIFETIME: Duration = Duration::from_secs(2);
/// See [`metadata::AWAIT_REPLICA`].
const MAX_WAIT: Duration = Duration::from_secs(30);
const MAX_BRANCHES: usize = 100_000;
const MAX_REPLICAS: usize = 256;
const MAX_REQUEST_BYTES: usize = 16 << 10;

pub(crate) fn service() -> StandbyFeedbackServer<Relay> {
    StandbyFeedbackServer::new(Relay::default()).max_decoding_message_size(MAX_REQUEST_BYTES)
}

#[derive(Default)]
pub(crate) struct Relay(Mutex<Branches>);

#[derive(Default)]
struct Branches {
    exchanges: HashMap<(TenantId, TimelineId), Exchange>,
    swept: Option<Instant>,
}

/// The last requests of one branch's computes.
#[derive(Default)]
struct Exchange {
    xmins: BTreeMap<u64, (u64, Instant)>,
    primary: Option<(v1::CollectXminsRequest, Instant)>,
    /// A primary subscribes while it waits for a report.
    reported: watch::Sender<()>,
}

impl Exchange {
    /// Returns whether anything is left.
    fn expire(&mut self, now: Instant) -> bool {
        self.xmins.retain(|_, (_, at)| now - *at < REPORT_LIFETIME);
        self.primary
            .take_if(|(_, at)| self.reported.is_closed() && now - *at >= PRIMARY_LIFETIME);
        self.primary.is_some() || !self.xmins.is_empty()
    }

    fn report(&mut self, replica: u64, xmin: u64, now: Instant) -> Result<v1::ReportXminResponse, Status> {
        self.expire(now);
        if self.xmins.len() >= MAX_REPLICAS && !self.xmins.contains_key(&replica) {
            return Err(Status::resource_exhausted(format!(
                "at most {MAX_REPLICAS} replicas of a branch can send feedback"
            )));
        }
        self.xmins.insert(replica, (xmin, now));
        self.reported.send_replace(());
        let Some((primary, _)) = &self.primary else {
            return Ok(v1::ReportXminResponse::default());
        };
        Ok(v1::ReportXminResponse {
            has_primary: true,
            held_lsn: if primary.held.contains(&replica) {
                primary.held_lsn
            } else {
                0
            },
            error: primary.error.clone(),
        })
    }

    fn collect(&mut self, request: v1::CollectXminsRequest, now: Instant) -> v1::CollectXminsResponse {
        self.expire(now);
        self.primary = Some((request, now));
        let replicas = self.xmins.iter().map(|(&replica, &(xmin, at))| v1::ReplicaXmin {
            replica,
            xmin,
            age_ms: (now - at).as_millis() as u64,
        });
        v1::CollectXminsResponse {
            replicas: replicas.collect(),
        }
    }
}

impl Relay {
    fn with_exchange<T>(
        &self,
        timeline: Option<v1::TimelineRef>,
        respond: impl FnOnce(&mut Exchange, Instant) -> Result<T, Status>,
    ) -> Result<Response<T>, Status> {
        let key = convert::timeline(timeline.as_ref());
        let key = key.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut branches = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if branches.swept.is_none_or(|at| now - at >= REPORT_LIFETIME) {
            branches.exchanges.retain(|_, exchange| exchange.expire(now));
            branches.swept = Some(now);
        }
        if branches.exchanges.len() >= MAX_BRANCHES && !branches.exchanges.contains_key(&key) {
            return Err(Status::resource_exhausted(format!(
                "a pageserver relays feedback for at most {MAX_BRANCHES} branches"
            )));
        }
        respond(branches.exchanges.entry(key).or_default(), now).map(Response::new)
    }
}

/// Counts the end of a wait as a call, so that a primary whose connection breaks has time to call again.
struct Waiting<'a>(&'a Relay, Option<v1::TimelineRef>);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        drop(self.0.with_exchange(self.1.take(), |exchange, now| {
            if let Some((_, at)) = &mut exchange.primary {
                *at = now;
            }
            Ok(())
        }));
    }
}

#[tonic::async_trait]
impl StandbyFeedback for Relay {
    async fn report_xmin(
        &self,
        request: Request<v1::ReportXminRequest>,
    ) -> Result<Response<v1::ReportXminResponse>, Status> {
        let v1::ReportXminRequest {
            timeline,
            replica,
            xmin,
        } = request.into_inner();
        self.with_exchange(timeline, |exchange, now| exchange.report(replica, xmin, now))
    }

    async fn collect_xmins(
        &self,
        request: Request<v1::CollectXminsRequest>,
    ) -> Result<Response<v1::CollectXminsResponse>, Status> {
        let may_wait = request.metadata().contains_key(metadata::AWAIT_REPLICA);
        let mut request = request.into_inner();
        let timeline = request.timeline.take();
        let collect = || {
            self.with_exchange(timeline.clone(), |exchange, now| {
                Ok((
                    exchange.collect(request.clone(), now),
                    exchange.reported.subscribe(),
                ))
            })
        };
        let (mut response, mut reported) = collect()?.into_inner();
        if may_wait && response.replicas.is_empty() {
            let _waiting = Waiting(self, timeline.clone());
            let _ = tokio::time::timeout(MAX_WAIT, reported.changed()).await;
            response = collect()?.into_inner().0;
        }
        Ok(Response::new(response))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_waiting_primary_counts_as_running_and_gets_the_first_report() {
        let (relay, id) = (Relay::default(), "1".repeat(32));
        let timeline = Some(convert::timeline_ref(id.parse().unwrap(), id.parse().unwrap()));
        let request = || {
            Request::new(v1::CollectXminsRequest {
                timeline: timeline.clone(),
                ..Default::default()
            })
        };
        let at_once = relay.collect_xmins(request()).now_or_never();
        assert!(at_once.expect("older primaries do not wait").is_ok());

        let wait = || {
            let mut request = request();
            request.metadata_mut().insert(metadata::AWAIT_REPLICA, 1.into());
            let mut waiting = relay.collect_xmins(request);
            assert!((&mut waiting).now_or_never().is_none());
            waiting
        };
        let (broken, before) = (wait(), Instant::now());
        drop(broken);
        let seen = relay.with_exchange(timeline.clone(), |exchange, _| Ok(exchange.primary.clone()));
        assert!(seen.unwrap().into_inner().unwrap().1 >= before);

        let waiting = wait();
        let has_primary = || {
            let report = |exchange: &mut Exchange, now| exchange.report(7, 100, now + PRIMARY_LIFETIME);
            relay
                .with_exchange(timeline.clone(), report)
                .unwrap()
                .get_ref()
                .has_primary
        };
        assert!(has_primary());
        let response = waiting.now_or_never().expect("the report ends the wait");
        assert_eq!(response.unwrap().get_ref().replicas[0].xmin, 100);
        assert!(!has_primary());
    }
}
