//! Starts the successor in a handover, and undoes as few changes of the branch's configuration files as that takes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_pghost::supervision::{Revert, Scope};
use lakebed_proto::reason::Reason;
use lakebed_proto::v1;
use tonic::{Code, Status};

use super::checks::login_refusal;
use crate::computes::{Attempt, Computes, Process};
use crate::endpoints::Slot;
use crate::lock;

/// How long a failed move may take to return.
const RETURN_TIME: Duration = Duration::from_secs(600);
/// For this long after a compute has run here, a failed start is left to the handover's rollback.
const BLAMELESS_TIME: Duration = Duration::from_secs(60);

/// What the agent knows of the compute that a handover has stopped.
#[derive(Clone)]
pub(super) struct Rollback {
    pub stopped: Instant,
    pub timeline: Option<v1::TimelineRef>,
    /// The role as which the agent could log in.
    pub admin_role: Option<String>,
    /// `None` if the files have not changed since its start.
    pub revert: Option<Revert>,
    pub size: crate::size::Size,
    /// The new options have yet to be tried. The files stay as they are meanwhile.
    pub is_first_start: bool,
}

/// Calls `start` once, or more often after a handover. The caller holds `slot.changing`.
pub(in crate::endpoints) async fn start<F: Future<Output = Result<Arc<Process>, Status>>>(
    computes: &Computes,
    slot: &Slot,
    endpoint: &v1::EndpointInfo,
    start: impl Fn(Attempt) -> F,
) -> Result<Arc<Process>, Status> {
    let rollback = lock(&slot.state).succession.rollback.clone();
    let applies = |own: &Rollback| own.timeline == endpoint.timeline && own.stopped.elapsed() < RETURN_TIME;
    let Some(rollback) = rollback.filter(applies) else {
        return start(Attempt::default()).await;
    };
    let size = match rollback.is_first_start {
        true => Some(computes.size_of(endpoint)),
        false => lock(&slot.state)
            .succession
            .fallback
            .as_ref()
            .map(|_| rollback.size),
    };
    let start = move |revert| start(Attempt { revert, size });
    let role = rollback.admin_role.as_deref();
    let failure = match admitting(computes, role, start(None).await).await {
        Err(failure) if !matches!(Reason::of(&failure), Reason::EndpointMoved | Reason::KeyRevoked) => {
            failure
        }
        result => return result,
    };
    // Blaming the host would move the endpoint to an agent that cannot roll it back.
    let failure = match rollback.is_first_start || rollback.stopped.elapsed() < BLAMELESS_TIME {
        true => Reason::Unspecified.attach(failure),
        false => failure,
    };
    let Some(mut revert) = rollback.revert.filter(|_| !rollback.is_first_start) else {
        return Err(failure);
    };
    for scope in [Scope::Suspects, Scope::Certificates, Scope::Settings] {
        revert.scope = scope;
        if let Ok(process) = admitting(computes, role, start(Some(revert.clone())).await).await {
            lock(&slot.state).has_reverted_files = true;
            return Ok(process);
        }
    }
    Err(failure)
}

/// A compute that admits no session has failed too.
async fn admitting(
    computes: &Computes,
    role: Option<&str>,
    started: Result<Arc<Process>, Status>,
) -> Result<Arc<Process>, Status> {
    let process = started?;
    if let Some(role) = role
        && let Some(refusal) = login_refusal(&process.access, role, &[]).await
    {
        computes.stop(&process.key, Some(&process)).await;
        return Err(
            Reason::BranchNeedsRepair.status(Code::Aborted, format!("Postgres refuses logins: {refusal}"))
        );
    }
    Ok(process)
}
