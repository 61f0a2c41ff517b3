//! Collects an endpoint's sessions from the gateways that are attached to its compute.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_proto::v1;
use lakebed_proto::v1::compute_sessions_server::{ComputeSessions, ComputeSessionsServer};
use lakebed_transport::stream::door::PATIENCE;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::lock;

const GATEWAY_TIMEOUT: Duration = Duration::from_secs(4);
/// Keeps a list below the limit on messages.
const MAX_LISTED: usize = 5000;

type Call = (v1::SessionQuery, oneshot::Sender<v1::SessionList>);
type Query = Result<v1::SessionQuery, Status>;

/// The gateways' streams by endpoint.
#[derive(Clone, Default)]
pub(super) struct Reporters(Arc<Mutex<HashMap<String, Vec<mpsc::Sender<Call>>>>>);

pub(super) fn service() -> ComputeSessionsServer<Reporters> {
    ComputeSessionsServer::new(Reporters::default())
}

#[tonic::async_trait]
impl ComputeSessions for Reporters {
    type ReportSessionsStream = ReceiverStream<Query>;

    async fn report_sessions(
        &self,
        request: Request<Streaming<v1::SessionList>>,
    ) -> Result<Response<Self::ReportSessionsStream>, Status> {
        let mut lists = request.into_inner();
        let first = timeout(PATIENCE, lists.message()).await.unwrap_or(Ok(None))?;
        let endpoint = first
            .ok_or_else(|| Status::invalid_argument("the stream names no endpoint"))?
            .endpoint;
        let ((caller, calls), (queries, stream)) = (mpsc::channel(1), mpsc::channel(1));
        lock(&self.0).entry(endpoint.clone()).or_default().push(caller);
        let reporters = self.clone();
        tokio::spawn(async move {
            relay(calls, queries, lists).await;
            let mut all = lock(&reporters.0);
            let own = all.entry(endpoint.clone()).or_default();
            own.retain(|caller| !caller.is_closed());
            if own.is_empty() {
                all.remove(&endpoint);
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn collect_sessions(
        &self,
        request: Request<v1::SessionQuery>,
    ) -> Result<Response<v1::SessionList>, Status> {
        let query = request.get_ref();
        let gateways = lock(&self.0).get(&query.endpoint).cloned().unwrap_or_default();
        let ask = |gateway: mpsc::Sender<Call>| {
            timeout(GATEWAY_TIMEOUT, async move {
                let (sender, list) = oneshot::channel();
                // A gateway whose stream has ended has no sessions here.
                let _ = gateway.send((query.clone(), sender)).await;
                list.await.unwrap_or_default()
            })
        };
        let mut parts: FuturesUnordered<_> = gateways.into_iter().map(ask).collect();
        let mut all = v1::SessionList::default();
        while let Some(part) = parts.next().await {
            all.silent_gateways += u32::from(part.is_err());
            let part = part.unwrap_or_default();
            all.sessions.extend(part.sessions);
            all.sessions.sort_by_key(|session| session.start_unix_micros);
            all.omitted += part.omitted + all.sessions.len().saturating_sub(MAX_LISTED) as u32;
            all.sessions.truncate(MAX_LISTED);
        }
        Ok(Response::new(all))
    }
}

/// Passes on one query at a time, until the stream ends.
async fn relay(
    mut calls: mpsc::Receiver<Call>,
    queries: mpsc::Sender<Query>,
    mut lists: Streaming<v1::SessionList>,
) -> Option<()> {
    loop {
        let (query, caller) = tokio::select! {
            call = calls.recv() => call?,
            _ = lists.message() => return None,
        };
        queries.send(Ok(query)).await.ok()?;
        let _ = caller.send(lists.message().await.ok()??);
    }
}
