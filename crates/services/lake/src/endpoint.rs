//! A job's way to Postgres: a tunnel through the endpoint's agent to the compute's Unix socket.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use async_trait::async_trait;
use bytes::BytesMut;
use lakebed_control_client::controller::Client;
use lakebed_lake_job::{Compute, Link, Postgres};
use lakebed_proto::{convert, v1};
use lakebed_transport::Backoff;
use lakebed_transport::frame::{self, Frame, Inbound};
use lakebed_transport::stream::{self, TUNNEL};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::{Code, Status};

use crate::worker::{Shared, lock};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit on a connection that wakes nothing.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on one that may; an agent allows a compute two minutes.
const WAKE_TIMEOUT: Duration = Duration::from_secs(150);
/// A wake is retried for this long, in which the endpoint can move to another agent.
const RETRY_TIME: Duration = Duration::from_secs(20);
const MAX_ANSWER_BYTES: usize = 8 << 10;

pub struct Endpoint {
    shared: Arc<Shared>,
    request: v1::ResolveLakeEndpointRequest,
    /// The controllers' last description, and the time of the last start that they reported.
    known: Mutex<(v1::EndpointInfo, u64)>,
}

impl Endpoint {
    /// `target` selects the endpoint of a masked copy's new tenant.
    pub fn new(shared: Arc<Shared>, claim: v1::LakeClaim, target: bool) -> Endpoint {
        Endpoint {
            shared,
            request: v1::ResolveLakeEndpointRequest {
                claim: Some(claim),
                target,
            },
            known: Mutex::default(),
        }
    }

    pub fn update(&self, info: v1::EndpointInfo) {
        let mut known = lock(&self.known);
        let start = running(&info).map_or(known.1, |status| status.started_unix_micros as u64);
        *known = (info, start);
    }

    /// Has the controllers assign an agent if there is none.
    pub async fn resolve(&self) -> Result<(), Status> {
        let (request, epoch) = (self.request, lakebed_types::Epoch::new(self.recovery_epoch()));
        let call = |mut client: Client| async move {
            let request = lakebed_proto::epoch::request(request, epoch);
            client.resolve_lake_endpoint(request).await
        };
        self.update(self.shared.controllers.call(RESOLVE_TIMEOUT, call).await?);
        Ok(())
    }

    async fn wake(&self) -> Result<Option<Link>, Status> {
        let deadline = Instant::now() + RETRY_TIME;
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
        loop {
            let has_agent = !lock(&self.known).0.agent_address.is_empty();
            let opened = match self.resolve().await {
                Err(status) if status.code() != Code::Unavailable => return Err(status),
                Err(status) if !has_agent => Err(status),
                // A running compute needs no controller.
                _ => self.tunnel(true).await,
            };
            match opened {
                Err(status)
                    if matches!(status.code(), Code::Unavailable | Code::FailedPrecondition)
                        && Instant::now() < deadline => {}
                opened => return opened,
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn tunnel(&self, wake: bool) -> Result<Option<Link>, Status> {
        let info = lock(&self.known).0.clone();
        if info.agent_address.is_empty() {
            return if wake {
                Err(Status::unavailable("it has no agent"))
            } else {
                Ok(None)
            };
        }
        let request = v1::Tunnel {
            endpoint: info.name,
            lake: Some(v1::LakeTunnel {
                endpoint_id: info.id,
                wake,
            }),
            ..Default::default()
        };
        let lost = |error: std::io::Error| Status::unavailable(format!("agent {}: {error}", info.agent));
        let mut out = BytesMut::from(&TUNNEL.bytes()[..]);
        frame::put(&request, &mut out)?;
        let mut socket = stream::open(&info.agent_address).await.map_err(lost)?;
        // A backend may stop reading for any length of time, as when COPY waits for a lock.
        rustix::net::sockopt::set_tcp_user_timeout(&socket, 0).map_err(|error| lost(error.into()))?;
        socket.write_all(&out).await.map_err(lost)?;
        socket.flush().await.map_err(lost)?;
        // The kind of the frame says the same. Postgres sends nothing before the startup message.
        socket.read_u8().await.map_err(lost)?;
        let mut inbound = Inbound::at_most(MAX_ANSWER_BYTES);
        let link: v1::LakeLink = loop {
            match inbound.next()? {
                Some(Frame::Message(link)) => break link,
                Some(Frame::End(end)) => return Err(frame::status(end)),
                None if inbound.read(&mut socket).await.map_err(lost)? > 0 => {}
                None => return Err(lost(std::io::ErrorKind::UnexpectedEof.into())),
            }
        };
        Ok((!link.suspended).then(|| Link {
            socket: Box::new(socket),
            timeline: timeline(link.timeline.as_ref()),
            role: link.role,
        }))
    }
}

fn running(info: &v1::EndpointInfo) -> Option<&v1::EndpointStatus> {
    info.status
        .as_ref()
        .filter(|status| status.state() == v1::EndpointState::Running)
}

fn timeline(wire: Option<&v1::TimelineRef>) -> String {
    convert::timeline(wire).map_or_else(|_| String::new(), |(_, timeline)| timeline.to_string())
}

#[async_trait]
impl Postgres for Endpoint {
    fn compute(&self) -> Compute {
        let (info, start) = &*lock(&self.known);
        Compute {
            timeline: timeline(info.timeline.as_ref()),
            start: *start,
            is_running: running(info).is_some(),
        }
    }

    fn recovery_epoch(&self) -> u64 {
        let generation = self.request.claim.map_or(0, |claim| claim.generation);
        lakebed_types::Epoch::of(lakebed_types::Generation(generation)).get()
    }

    async fn connect(&self, wake: bool) -> anyhow::Result<Option<Link>> {
        let opened = match wake {
            true => tokio::time::timeout(WAKE_TIMEOUT, self.wake()).await,
            false => tokio::time::timeout(CONNECT_TIMEOUT, self.tunnel(false)).await,
        };
        let opened =
            opened.unwrap_or_else(|_| Err(Status::deadline_exceeded("its agent did not answer in time")));
        opened
            .map_err(|status| anyhow!("{}", status.message()))
            .with_context(|| format!("cannot connect to endpoint {}", lock(&self.known).0.name))
    }
}
