//! What the agent does for lake jobs: it connects workers to computes, and limits the WAL that exports retain.

use std::sync::Arc;
use std::time::Duration;

use lakebed_lake_spec::slot_name;
use lakebed_proto::v1;
use tokio::net::UnixStream;
use tonic::Status;

use super::Agent;
use super::run::Run;

/// Time for an export to receive and confirm the last WAL of a compute that stops. Postgres waits for that.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// How often slots are checked. That continues after a branch's last export, whose worker may learn of the deletion late.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A worker's connection to a compute.
pub(super) struct Connection {
    pub stream: UnixStream,
    pub link: v1::LakeLink,
    pub run: Arc<Run>,
}

/// None if the compute does not run and is not to be woken.
pub(super) async fn connect(
    agent: &Arc<Agent>,
    name: &str,
    request: v1::LakeTunnel,
) -> Result<Option<Connection>, Status> {
    let run = if request.wake {
        Some(agent.wake(name, Run::touched).await?)
    } else {
        agent.run_of(name).filter(|run| !run.process.is_stopping())
    };
    let Some(run) = run else { return Ok(None) };
    let endpoint = run.endpoint();
    if endpoint.id != request.endpoint_id {
        return Err(Status::failed_precondition(format!(
            "endpoint {name} was deleted and created again"
        )));
    }
    // Not as root: `peer` authentication looks at the user, and Postgres could replace its socket by a link.
    let stream = run.process.access.connect_as_owner().await;
    Ok(Some(Connection {
        stream: stream
            .map_err(|error| Status::unavailable(format!("cannot connect to the compute: {error}")))?,
        link: v1::LakeLink {
            suspended: false,
            role: run.options().admin_role,
            timeline: endpoint.timeline,
        },
        run,
    }))
}

/// Returns when workers must lose their connections, so that a frozen one does not delay the compute's stop.
pub(super) async fn drained(run: &Run) {
    tokio::select! {
        () = run.process.stopping() => {}
        () = run.over.cancelled() => {}
    }
    tokio::time::sleep(DRAIN_TIME).await;
}

/// Drops the slots of exports that retain too much WAL or no longer exist. Never returns.
pub(super) async fn limit_slots(run: Arc<Run>) {
    let (mut changes, mut has_warned) = (run.awake.subscribe(), false);
    loop {
        let endpoint = changes.borrow_and_update().endpoint.clone().unwrap_or_default();
        let is_primary = endpoint.mode() == v1::EndpointMode::Primary;
        let Some(limits) = endpoint.lake_slots.as_ref().filter(|_| is_primary) else {
            // `run` holds the sender.
            let _ = changes.changed().await;
            continue;
        };
        match check_slots(&run, limits).await {
            Ok(()) => has_warned = false,
            Err(_) if has_warned || run.process.is_stopping() => {}
            Err(error) => {
                has_warned = true;
                let error = format!("{error:#}");
                tracing::warn!(
                    endpoint = endpoint.name,
                    error,
                    "cannot check the slots of exports; retrying"
                );
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn check_slots(run: &Run, limits: &v1::LakeSlots) -> anyhow::Result<()> {
    let role = run.options().admin_role;
    for (slot, retained_bytes) in run.monitor.slots(&role).await? {
        if let Some(reason) = reason_to_drop(&slot, retained_bytes, limits) {
            run.monitor.drop_slot(&role, &slot).await?;
            let endpoint = run.endpoint().name;
            tracing::warn!(
                endpoint,
                slot,
                retained_bytes,
                reason,
                "dropped the slot of an export"
            );
        }
    }
    Ok(())
}

fn reason_to_drop(slot: &str, retained_bytes: u64, limits: &v1::LakeSlots) -> Option<&'static str> {
    let job = slot.rsplit_once('_')?.1.parse().ok();
    let job = job.filter(|job| slot_name(*job) == slot)?;
    match limits.max_wal_bytes.get(&job) {
        Some(limit) => (retained_bytes > *limit).then_some("it retains more WAL than its job allows"),
        // A job with a higher ID is newer than `limits`.
        None => (job < limits.next_job).then_some("its job no longer exists on this branch"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_excessive_and_orphaned_slots_of_exports_are_dropped() {
        let limits = v1::LakeSlots {
            max_wal_bytes: [(2, 100)].into(),
            next_job: 4,
        };
        for (slot, retained_bytes, is_dropped) in [
            ("lakebed_lake_2", 100, false),
            ("lakebed_lake_2", 101, true),
            ("lakebed_lake_3", 0, true),
            ("lakebed_lake_4", 101, false),
            ("lakebed_lake_03", 101, false),
            ("lakebed_laketmp_3", 101, false),
            ("standby_3", 101, false),
            ("standby", 101, false),
        ] {
            let reason = reason_to_drop(slot, retained_bytes, &limits);
            assert_eq!(reason.is_some(), is_dropped, "{slot} with {retained_bytes} bytes");
        }
    }
}
