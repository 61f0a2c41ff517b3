//! The client of a cluster's controllers, with failover. Any controller passes a request on to the leader.
//!
//! | Method | Sends a request | Use |
//! |---|---|---|
//! | [`Controllers::call`] | at most once; the next call fails over | any request |
//! | [`Controllers::call_idempotent`] | to one controller after another, until one responds | requests that may be applied twice |
//! | [`Controllers::call_hedged`] | as `call`, and to the others while that controller is silent | the same, if a refusal must not wait for the others |
//! | [`Controllers::connect`] | only `GetMember` | a command that makes several calls to one controller |

use std::error::Error;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use lakebed_proto::reason::{Reason, relayed};
use lakebed_proto::v1;
use lakebed_transport::{Channels, with_causes};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::controller::{Client, told};
use crate::hedge::{HEDGE_DELAY, first_success};

/// Metadata of a `GetMember` request: a controller that knows a leader responds only once a majority has confirmed one.
pub const CONFIRM_LEADER: &str = lakebed_proto::metadata::CONFIRM_LEADER;

/// How long a controller may take to report its leader.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The controller that last succeeded in a search by any client of this process.
static LAST_RESPONDER: Mutex<String> = Mutex::new(String::new());

/// Puts a controller first that has recently responded to this process, so that a new client does not wait for a silent one.
pub fn responsive_first(mut addresses: Vec<String>) -> Vec<String> {
    let last = lock(&LAST_RESPONDER);
    addresses.sort_by_key(|address| *address != *last);
    addresses
}

/// Keeps its connections until they fail.
pub struct Controllers {
    addresses: Vec<String>,
    /// Where [`Controllers::call`] sends.
    chosen: Mutex<Option<(String, Client)>>,
    channels: Channels,
    /// The controller that succeeded last is tried first.
    preferred: Mutex<String>,
}

impl Controllers {
    /// Not connected yet.
    pub fn new(addresses: Vec<String>) -> Controllers {
        Controllers {
            addresses,
            chosen: Mutex::default(),
            channels: Channels::default(),
            preferred: Mutex::default(),
        }
    }

    /// Connects to a controller that reaches a working leader, or else to any that responds. Returns its address too.
    ///
    /// # Errors
    /// None responds.
    pub async fn connect(&self) -> anyhow::Result<(String, Client)> {
        let (leaderless, broken) = (&OnceLock::new(), &OnceLock::new());
        let probe = |address: String, channel| async move {
            let mut client = Client::new(channel);
            let mut request = Request::new(v1::GetMemberRequest {});
            request
                .metadata_mut()
                .insert(CONFIRM_LEADER, MetadataValue::from_static("1"));
            match client.get_member(request).await {
                Ok(member) if member.get_ref().leader_id != 0 => Ok(client),
                // Perhaps not a controller: the request itself will tell.
                Err(status)
                    if status.source().is_some()
                        || matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) =>
                {
                    let _ = broken.set((address, client));
                    Err(status)
                }
                // Or an older release.
                _ => {
                    let _ = leaderless.set((address, client));
                    Err(Status::unavailable("it knows no leader"))
                }
            }
        };
        match self.hedge(PROBE_TIMEOUT, probe, |_| false).await {
            (address, Ok(client)) => Ok((address, client)),
            (_, Err(status)) => leaderless
                .get()
                .or(broken.get())
                .cloned()
                .ok_or_else(|| anyhow::anyhow!("{}", status.message())),
        }
    }

    /// One attempt.
    ///
    /// # Errors
    /// The controller's answer, or `UNAVAILABLE` for any other failure. The request may then have been applied.
    pub async fn call<T, F>(&self, timeout: Duration, request: impl FnOnce(Client) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut asked = String::new();
        let attempt = async {
            let known = lock(&self.chosen).clone();
            let (address, client) = match known {
                Some(chosen) => chosen,
                None => {
                    let connected = self.connect().await;
                    let chosen = connected.map_err(|error| Status::unavailable(error.to_string()))?;
                    lock(&self.chosen).insert(chosen).clone()
                }
            };
            asked = address;
            request(client)
                .await
                .inspect_err(|status| self.failed(&asked, status))
        };
        let result = tokio::time::timeout(timeout, attempt).await;
        let failure = match result {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) if is_outage(&status) => {
                Reason::received(&status).status(Code::Unavailable, told(status).to_string())
            }
            Ok(Err(status)) => relayed(status),
            Err(_) => {
                let silent = self
                    .addresses
                    .iter()
                    .filter(|it| asked.is_empty() || **it == asked);
                silent.for_each(|address| self.channels.timed_out(address));
                Status::unavailable(format!("no controller answered within {timeout:?}"))
            }
        };
        if is_outage(&failure) || needs_reconnect(&failure) {
            *lock(&self.chosen) = None;
        }
        Err(failure)
    }

    /// As [`call`](Self::call), for a request that may be applied twice. While the chosen controller is silent, the others get it
    /// too, and one that succeeds is chosen instead.
    ///
    /// # Errors
    /// Those of the chosen controller.
    pub async fn call_hedged<T, F>(
        &self,
        timeout: Duration,
        request: impl Fn(Client) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let chosen = lock(&self.chosen).clone();
        let elsewhere = async {
            // Without one, `call` itself searches.
            let (silent, _) = chosen?;
            tokio::time::sleep(HEDGE_DELAY).await;
            let mut others = self.addresses.clone();
            others.retain(|address| *address != silent);
            let send = |_: String, channel: Channel| {
                let client = Client::new(channel);
                let response = request(client.clone());
                async move { response.await.map(|response| (client, response)) }
            };
            let (address, result) = self.hedge_among(others, timeout, send, |_| false).await;
            let (client, response) = result.ok()?;
            *lock(&self.chosen) = Some((address, client));
            Some(response.into_inner())
        };
        tokio::select! {
            biased;
            result = self.call(timeout, &request) => result,
            Some(response) = Box::pin(elsewhere) => Ok(response),
        }
    }

    /// Tries the controllers until one succeeds or fails with a status that `is_final`. Each has `timeout`, and a slow one
    /// does not delay the next, so several may apply the request. Returns the address and result of the last to finish;
    /// without any address, the result is `INVALID_ARGUMENT`.
    pub async fn call_idempotent<T, F>(
        &self,
        timeout: Duration,
        request: impl Fn(Client) -> F,
        is_final: fn(&Status) -> bool,
    ) -> (String, Result<T, Status>)
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (address, result) = self
            .hedge(timeout, |_, channel| request(Client::new(channel)), is_final)
            .await;
        (address, result.map(Response::into_inner))
    }

    pub(crate) async fn hedge<T, F>(
        &self,
        timeout: Duration,
        request: impl Fn(String, Channel) -> F,
        is_final: fn(&Status) -> bool,
    ) -> (String, Result<T, Status>)
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.hedge_among(self.addresses.clone(), timeout, request, is_final)
            .await
    }

    async fn hedge_among<T, F>(
        &self,
        mut order: Vec<String>,
        timeout: Duration,
        request: impl Fn(String, Channel) -> F,
        is_final: fn(&Status) -> bool,
    ) -> (String, Result<T, Status>)
    where
        F: Future<Output = Result<T, Status>>,
    {
        let preferred = lock(&self.preferred).clone();
        order.sort_by_key(|address| *address != preferred);
        let attempt = |address: &String| {
            let (address, request) = (address.clone(), &request);
            async move {
                let send = async { request(address.clone(), self.connection(&address).await?).await };
                let status = match tokio::time::timeout(timeout, send).await {
                    Ok(Ok(response)) => return Ok((address, response)),
                    Ok(Err(status)) => status,
                    Err(_) => {
                        Status::unavailable(format!("controller {address} did not answer within {timeout:?}"))
                    }
                };
                self.failed(&address, &status);
                Err((address, status))
            }
        };
        match first_success(&order, attempt, |(_, status)| is_final(status)).await {
            Some(Ok((address, response))) => {
                lock(&self.preferred).clone_from(&address);
                lock(&LAST_RESPONDER).clone_from(&address);
                (address, Ok(response))
            }
            Some(Err((address, status))) => (address, Err(status)),
            None => (
                String::new(),
                Err(Status::invalid_argument("no controller is configured")),
            ),
        }
    }

    /// Asks for an agent's endpoints to be moved, because it is about to stop.
    ///
    /// # Errors
    /// No controller has accepted the request.
    pub async fn announce_departure(
        &self,
        timeout: Duration,
        departure: &v1::Departure,
    ) -> Result<v1::DepartureProgress, Status> {
        let send = |_, channel| async move {
            let mut client = v1::agent_departures_client::AgentDeparturesClient::new(channel);
            Ok(client.announce_departure(departure.clone()).await?.into_inner())
        };
        self.hedge(timeout, send, |_| false).await.1
    }

    /// Asks which files of stopped computes an agent may keep. An older release gives no verdicts.
    ///
    /// # Errors
    /// No controller has accepted the request.
    pub async fn check_kept_files(
        &self,
        timeout: Duration,
        request: &v1::KeptTimelines,
    ) -> Result<v1::KeptVerdicts, Status> {
        let send = |_, channel| async move {
            let mut client = v1::kept_files_client::KeptFilesClient::new(channel);
            match client.check_kept_files(request.clone()).await {
                // An error would close the connection.
                Err(status) if status.code() == Code::Unimplemented => Ok(v1::KeptVerdicts::default()),
                response => response.map(Response::into_inner),
            }
        };
        self.hedge(timeout, send, |_| false).await.1
    }

    /// Reports the timelines on which a gateway has parked sessions. The caller limits the time.
    ///
    /// # Errors
    /// No controller has accepted the report.
    pub async fn report_parked(&self, report: &v1::ParkedSessions) -> Result<(), Status> {
        let send = |_, channel| async move {
            let mut client = v1::branch_lifetimes_client::BranchLifetimesClient::new(channel);
            match client.report_parked_sessions(report.clone()).await {
                // An older release has no use for it, and an error would close the connection.
                Err(status) if status.code() == Code::Unimplemented => Ok(()),
                response => response.map(drop),
            }
        };
        self.hedge(Duration::MAX, send, |_| false).await.1
    }

    fn failed(&self, address: &str, status: &Status) {
        match needs_reconnect(status) {
            true => self.channels.close(address),
            false => self.channels.failed(address, status),
        }
    }

    async fn connection(&self, address: &str) -> Result<Channel, Status> {
        self.channels.get(address).await.map_err(|error| {
            let mut status = Status::unavailable(format!(
                "cannot connect to controller {address} (is it running?): {}",
                with_causes(&*error)
            ));
            status.set_source(error);
            status
        })
    }
}

fn is_outage(status: &Status) -> bool {
    use Code::{Cancelled, Internal, Unavailable, Unknown};
    matches!(status.code(), Unavailable | Unknown | Cancelled | Internal)
}

/// Credentials belong to a connection and may have been renewed, and the server may not be a controller at all.
fn needs_reconnect(status: &Status) -> bool {
    use Code::{PermissionDenied, Unauthenticated, Unimplemented};
    matches!(status.code(), Unauthenticated | PermissionDenied | Unimplemented)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
