//! How a daemon tells the controllers that it is there, and goes on telling.
//!
//! A registration is repeated every second as a heartbeat, with the node's health. The *incarnation* tells processes and data directories apart: see [`fresh_incarnation`]
//! and [`stored_incarnation`].

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use lakebed_fs::atomic;
use lakebed_proto::v1;
use lakebed_proto::v1::RegisterNodeRequest;
use lakebed_transport::Backoff;
use lakebed_transport::version::{OLDEST_PROTOCOL, PROTOCOL};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::controller::{Client, version_from_wire};
use crate::controllers::Controllers;
use crate::random;

/// The pause between two registrations.
const REPEAT: Duration = Duration::from_secs(1);
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// How long a controller may take.
const TIMEOUT: Duration = Duration::from_secs(15);

/// What a daemon tells about itself.
#[derive(Clone, Debug)]
pub struct Registration {
    /// Addresses of the controllers, `host:port`; each is tried in turn.
    pub controllers: Vec<String>,
    /// Unique over safekeepers and pageservers, not zero.
    pub node_id: u64,
    /// What it does.
    pub role: v1::NodeRole,
    /// `host:port` at which others reach its gRPC service.
    pub address: String,
    /// Safekeeper: [`stored_incarnation`]. Pageserver: [`fresh_incarnation`].
    pub incarnation: u64,
}

/// What a heartbeat carries besides the [`Registration`].
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Version of the program.
    pub version: String,
    /// Failure domain; empty for none.
    pub zone: String,
    /// Address of the node's object store; empty for none.
    pub store: String,
    /// Why the node should get nothing new.
    pub problem: Option<String>,
    /// Timelines that it holds.
    pub timelines: u64,
    /// Committed WAL that a pageserver has yet to ingest, or a safekeeper to upload, on its slowest timeline.
    pub lag_bytes: u64,
    /// What the process has measured about itself.
    pub vitals: Option<v1::Vitals>,
}

/// Why a registration cannot succeed, however often it is repeated: the daemon should stop.
#[derive(Debug, thiserror::Error)]
#[error("the controllers refuse node {node_id}: {reason}")]
pub struct Refused {
    /// The node.
    pub node_id: u64,
    /// What a controller said.
    pub reason: String,
}

/// A number for one start of a pageserver.
///
/// # Errors
/// The operating system gave no random numbers.
pub fn fresh_incarnation() -> io::Result<u64> {
    random::number()
}

/// The number of a safekeeper's data directory, kept in the file at `path` inside it. Drawn and made durable when
/// the file is not there.
///
/// # Errors
/// The file cannot be read or made, or it does not hold a number.
pub fn stored_incarnation(path: &Path) -> io::Result<u64> {
    match fs::read_to_string(path) {
        Ok(text) => u64::from_str_radix(text.trim_end(), 16).map_err(|_| {
            let reason = format!("{} does not hold a hexadecimal number", path.display());
            io::Error::new(ErrorKind::InvalidData, reason)
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let number = random::number()?;
            atomic::replace(path, format!("{number:016x}\n").as_bytes())?;
            Ok(number)
        }
        Err(error) => Err(error),
    }
}

/// As [`keep_reporting`], with an empty report.
///
/// # Errors
/// A controller refused the node for good.
pub async fn keep_registered(
    registration: Registration,
    stop: CancellationToken,
    on_registered: impl FnOnce() + Send,
) -> Result<(), Refused> {
    keep_reporting(registration, Report::default, stop, on_registered).await
}

/// Registers, and sends heartbeats until `stop`. Calls `on_registered` after the first success. Unreachable controllers are
/// waited for: nothing on the data path needs them.
///
/// # Errors
/// A controller refused the node for good.
pub async fn keep_reporting(
    registration: Registration,
    report: impl Fn() -> Report + Send,
    stop: CancellationToken,
    on_registered: impl FnOnce() + Send,
) -> Result<(), Refused> {
    keep_negotiating(registration, report, stop, on_registered, |_| {}).await
}

/// As [`keep_reporting`]. After each heartbeat, calls `on_protocol` with the newest protocol version that every node speaks.
///
/// # Errors
/// A controller refused the node for good.
pub async fn keep_negotiating(
    registration: Registration,
    report: impl Fn() -> Report + Send,
    stop: CancellationToken,
    on_registered: impl FnOnce() + Send,
    on_protocol: impl Fn(u32) + Send,
) -> Result<(), Refused> {
    let (node_id, mut on_registered) = (registration.node_id, Some(on_registered));
    let (mut sender, mut backoff, mut trouble) =
        (Sender::new(registration), Backoff::new(FIRST_PAUSE, REPEAT), None);
    loop {
        let Some(sent) = stop.run_until_cancelled(sender.send(report())).await else {
            return Ok(());
        };
        let pause = match sent {
            Ok(protocol) => {
                on_protocol(protocol);
                if trouble.take().is_some() {
                    tracing::info!(node_id, "registered with the controllers again");
                }
                backoff.reset();
                if let Some(tell) = on_registered.take() {
                    tell();
                }
                REPEAT
            }
            Err(status) if is_final(&status) => {
                return Err(Refused {
                    node_id,
                    reason: status.message().to_owned(),
                });
            }
            Err(status) => {
                let error = status.message();
                if trouble.as_deref() != Some(error) {
                    tracing::warn!(node_id, error, "could not register with any controller; retrying");
                }
                trouble = Some(error.to_owned());
                backoff.next_delay()
            }
        };
        stop.run_until_cancelled(tokio::time::sleep(pause)).await;
    }
}

/// Registers once, with the first controller that takes it.
///
/// # Errors
/// What the last controller said. `FailedPrecondition` and `InvalidArgument` are final.
pub async fn register(registration: &Registration) -> Result<(), Status> {
    Sender::new(registration.clone())
        .send(Report::default())
        .await
        .map(drop)
}

fn is_final(status: &Status) -> bool {
    matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument)
}

/// Sends heartbeats over connections that it keeps.
struct Sender {
    registration: Registration,
    controllers: Controllers,
    /// The newest state that a controller has reported. It exposes a controller that was restored from an old copy.
    seen: Option<v1::StateVersion>,
}

impl Sender {
    fn new(registration: Registration) -> Sender {
        Sender {
            controllers: Controllers::new(registration.controllers.clone()),
            registration,
            seen: None,
        }
    }

    async fn send(&mut self, report: Report) -> Result<u32, Status> {
        let registration = &self.registration;
        let request = &RegisterNodeRequest {
            node_id: registration.node_id,
            role: registration.role.into(),
            address: registration.address.clone(),
            incarnation: registration.incarnation,
            protocol: PROTOCOL,
            oldest_protocol: OLDEST_PROTOCOL,
            version: report.version,
            zone: report.zone,
            store: report.store,
            problem: report.problem.unwrap_or_default(),
            timelines: report.timelines,
            lag_bytes: report.lag_bytes,
            seen: self.seen.clone(),
            vitals: report.vitals,
        };
        let register = |mut client: Client| async move { client.register_node(request.clone()).await };
        let (_, result) = self
            .controllers
            .call_idempotent(TIMEOUT, register, is_final)
            .await;
        let response = result?;
        let known = self.seen.as_ref().map(version_from_wire);
        let is_news =
            |told: &v1::StateVersion| known.is_none_or(|known| !known.is_after(&version_from_wire(told)));
        if let Some(told) = response.state.filter(is_news) {
            self.seen = Some(told);
        }
        Ok(response.protocol)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_incarnation_stays_and_damage_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("incarnation");
        let first = stored_incarnation(&path).unwrap();
        assert_eq!(stored_incarnation(&path).unwrap(), first);
        let other = stored_incarnation(&dir.path().join("other")).unwrap();
        assert_ne!(other, first);
        fs::write(&path, "hello\n").unwrap();
        let error = stored_incarnation(&path).unwrap_err().to_string();
        assert!(error.contains("incarnation does not hold"), "{error}");
    }
}
