//! Keeps the passwords that were set through an endpoint when a reset or restore gives it another timeline.
//!
//! Postgres has the only durable copy, so that a later `ALTER ROLE` is never undone. The agent reads the verifiers
//! before the move, and the first start after it writes them before any gateway is attached.

use std::sync::Arc;
use std::time::Duration;

use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_passwords_server::EndpointPasswords;
use tonic::{Request, Response, Status};

use super::monitor::{Monitor, Verifiers};
use super::run::Run;
use super::service::Service;
use super::{Agent, Slot, detached};
use crate::computes::{Key, Process};
use crate::lock;

/// A branch that does not start must still be restorable.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The progress of an endpoint's last move.
#[derive(Default)]
pub(super) enum Handover {
    #[default]
    None,
    /// The endpoint before the move, and its verifiers or why they are unknown.
    Saved(Box<v1::EndpointInfo>, Result<Verifiers, String>),
    Applied,
    Failed(String),
}

impl Handover {
    pub(super) fn notice(&self) -> Option<String> {
        // A failure to save is no loss yet: the reset may be refused.
        let Handover::Failed(cause) = self else {
            return None;
        };
        Some(format!(
            "the reset or restore could not keep passwords from `lakebed endpoint password`: {cause}"
        ))
    }

    /// Notes a password that was just set, possibly while a reset is under way.
    pub(super) fn note_set(&mut self, role: String, verifier: String) {
        match self {
            Handover::Saved(_, Ok(verifiers)) => drop(verifiers.insert(role, Some(verifier))),
            Handover::Failed(_) | Handover::Saved(_, Err(_)) => *self = Handover::None,
            _ => {}
        }
    }

    /// What was saved, if the endpoint has since moved to another timeline and has not run elsewhere.
    fn take_for(&mut self, now: &v1::EndpointInfo) -> Option<Result<Verifiers, String>> {
        let Handover::Saved(before, verifiers) = self else {
            return None;
        };
        if (before.id, before.generation) == (now.id, now.generation) && verifiers.is_ok() {
            return None;
        }
        let has_moved =
            before.id == now.id && before.generation + 1 == now.generation && before.timeline != now.timeline;
        let saved = has_moved.then(|| verifiers.clone());
        *self = Handover::None;
        saved
    }
}

async fn read(run: &Run) -> Result<Verifiers, String> {
    let verifiers = run
        .monitor
        .issued_passwords(&run.options().admin_role, run.endpoint().id)
        .await;
    verifiers.map_err(|error| format!("{error:#}"))
}

impl Agent {
    async fn save_passwords(self: Arc<Self>, name: String) -> Result<u64, Status> {
        let slot = self.slot(&name);
        let _changing = slot.changing.lock().await;
        let endpoint = self.controllers.resolve(&name).await?;
        let mut start = std::pin::pin!(self.ensure_running(&name, &slot, None));
        let started = loop {
            match tokio::time::timeout(START_TIMEOUT, &mut start).await {
                Ok(started) => break started,
                Err(_) => self.computes.cancel_start(&Key::of(&endpoint)),
            }
        };
        let verifiers = match started {
            Ok(run) => read(&run).await,
            // Those of the previous move may still be waiting for a start.
            Err(status) => lock(&slot.state)
                .passwords
                .take_for(&endpoint)
                .unwrap_or_else(|| Err(status.message().to_owned())),
        };
        let roles = verifiers.as_ref().map(|verifiers| verifiers.len() as u64);
        let roles = roles.map_err(Status::failed_precondition);
        lock(&slot.state).passwords = Handover::Saved(Box::new(endpoint), verifiers);
        roles
    }

    /// Called at every start. The caller holds `slot.changing`.
    pub(super) async fn write_saved_passwords(
        &self,
        slot: &Slot,
        endpoint: &v1::EndpointInfo,
        process: &Process,
    ) {
        let Some(saved) = lock(&slot.state).passwords.take_for(endpoint) else {
            return;
        };
        let written = match saved {
            Ok(verifiers) if !verifiers.is_empty() => {
                let monitor = Monitor::new(process.directory.clone(), process.port, self.owner);
                let written = monitor.reissue_passwords(&process.options.admin_role, endpoint.id, verifiers);
                written.await.map_err(|error| format!("{error:#}"))
            }
            saved => saved.map(drop),
        };
        lock(&slot.state).passwords = written.map_or_else(Handover::Failed, |()| Handover::Applied);
    }

    async fn apply_passwords(self: Arc<Self>, name: String) -> Result<(), Status> {
        let slot = self.slot(&name);
        let _changing = slot.changing.lock().await;
        if slot.run().is_none() {
            self.ensure_running(&name, &slot, None).await?;
            // An activation or a change of settings may follow, and takes effect only at a start.
            self.stop_run(&slot).await;
        }
        match &lock(&slot.state).passwords {
            Handover::Applied => Ok(()),
            Handover::Failed(cause) => Err(Status::failed_precondition(cause)),
            _ => Err(Status::failed_precondition("the agent no longer has them")),
        }
    }
}

#[tonic::async_trait]
impl EndpointPasswords for Service {
    async fn save_passwords(
        &self,
        request: Request<v1::EndpointRef>,
    ) -> Result<Response<v1::SavePasswordsResponse>, Status> {
        let roles = detached(self.0.clone().save_passwords(request.into_inner().name)).await?;
        Ok(Response::new(v1::SavePasswordsResponse { roles }))
    }

    async fn apply_passwords(
        &self,
        request: Request<v1::EndpointRef>,
    ) -> Result<Response<v1::ApplyPasswordsResponse>, Status> {
        detached(self.0.clone().apply_passwords(request.into_inner().name)).await?;
        Ok(Response::new(v1::ApplyPasswordsResponse {}))
    }
}
