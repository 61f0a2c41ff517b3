//! Tells an agent on request which client has which backend. Postgres sees only the gateway's address.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use lakebed_proto::v1;
use lakebed_proto::v1::compute_sessions_client::ComputeSessionsClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::account::Account;
use crate::cancel::Cancels;
use crate::handshake::Client;
use crate::link::Link;

/// Keeps a list below the limit on messages.
const MAX_LISTED: usize = 5000;

/// What is fixed about a session.
pub struct Description {
    endpoint: (String, u64, Option<v1::TimelineRef>),
    session: v1::ClientSession,
}

impl Description {
    pub fn new(link: &Link, account: &Account, client: &Client, gateway: &str) -> Description {
        let name = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let address = client.origin.address;
        let mut session = v1::ClientSession::default();
        (session.client_address, session.client_port) = (address.ip().to_string(), address.port().into());
        (session.role, session.database) = (name(account.startup.user()), name(account.database()));
        (session.pooled, session.tls) = (account.pooler, client.tls.is_some());
        session.start_unix_micros = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as i64);
        session.gateway = gateway.to_owned();
        let route = link.route();
        Description {
            endpoint: (route.name.clone(), route.id, route.timeline.clone()),
            session,
        }
    }

    /// A parked session can outlive its endpoint, whose name another tenant may then take.
    pub fn is_of(&self, route: &v1::EndpointInfo) -> bool {
        let (name, id, timeline) = &self.endpoint;
        (id, name, timeline) == (&route.id, &route.name, &route.timeline)
    }
}

/// Runs until the link ends. An older agent refuses the stream.
pub async fn report(cancels: Arc<Cancels>, link: Arc<Link>, agent: Channel) {
    let reporting = async {
        let (lists, receiver) = mpsc::channel(1);
        let mut first = v1::SessionList::default();
        first.endpoint.clone_from(&link.route().name);
        lists.send(first).await.ok()?;
        let mut agent = ComputeSessionsClient::new(agent);
        let mut queries = agent
            .report_sessions(ReceiverStream::new(receiver))
            .await
            .ok()?
            .into_inner();
        while let Some(query) = queries.message().await.ok()? {
            let mut found = cancels.sessions(&link.route());
            found.retain(|(pid, _)| query.pid == 0 || query.pid == *pid);
            let mut list = v1::SessionList::default();
            list.omitted = found.len().saturating_sub(MAX_LISTED) as u32;
            for (pid, description) in found.into_iter().take(MAX_LISTED) {
                let mut session = description.session.clone();
                session.pid = pid;
                list.sessions.push(session);
            }
            lists.send(list).await.ok()?;
        }
        Some(())
    };
    tokio::select! {
        () = link.ended() => {}
        _ = reporting => {}
    }
}
