//! Takes snapshots, and follows [their schedules](lakebed_controller_core::snapshots).

use std::time::Duration;

use futures::{StreamExt, stream};
use lakebed_controller_core::snapshots::{has_work, surplus_in};
use lakebed_placement::index::Agenda;
use lakebed_placement::records::snapshots::{NewSnapshot, Period};
use lakebed_placement::records::{BranchRef, RecordChange};
use lakebed_placement::{Name, Outcome, Tenant};
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::deletion::purge_time;
use super::{BranchPoints, Log};
use crate::base::branch_point::At;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::{Result, random_id, wire};
use crate::rfc3339;

const DAY_MICROS: i64 = 86_400_000_000;

const INTERVAL: Duration = Duration::from_secs(1);

/// Snapshots that are taken or pruned at a time.
const AT_A_TIME: usize = 8;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);

/// `BRANCH-KIND-TIMESTAMP`, numbered if a script has taken that name within the second.
pub(crate) fn generated_name(tenant: &Tenant, branch: &Name, kind: &str) -> Name {
    let time = rfc3339::format(unix_micros()).replace(|c: char| !c.is_ascii_alphanumeric(), "");
    let numbers = std::iter::once(String::new()).chain((2..=u32::MAX).map(|number| format!("-{number}")));
    numbers
        .map(|number| {
            branch
                .with_suffix(&format!("-{kind}-{time}{number}"))
                .expect("the suffix is valid")
        })
        .find(|name| !tenant.branches.contains_key(name))
        .expect("a tenant has fewer branches")
}

/// Records a snapshot of everything that is committed. Returns none if its rule is no longer due.
pub(crate) async fn take_snapshot(
    log: Log<'_>,
    points: BranchPoints<'_>,
    branch: BranchRef,
    name: Option<Name>,
    period: Option<Period>,
) -> Result<Option<(Name, TimelineId)>> {
    let (tenant, scheduled) = (branch.tenant, period.map(|period| (period, unix_micros())));
    let found = log.look(|state| {
        let (_, found) = wire::tenant(state, &tenant.to_string())?;
        let kind = period.map_or("snapshot", Period::as_str);
        let name = name.unwrap_or_else(|| generated_name(found, &branch.name, kind));
        Ok((state.lineage(tenant, branch.timeline), name))
    });
    let (lineage, name) = found.await?;
    let point = points.find(&lineage, tenant, branch.timeline, At::Head).await?;
    let timeline = TimelineId(random_id()?);
    let new = NewSnapshot {
        name: name.clone(),
        timeline,
        lsn: point.lsn,
        last_record: point.last_record,
        safekeepers: points.safekeepers(tenant, branch.timeline).await?,
        scheduled,
    };
    let outcome = log.commit_record(RecordChange::Snapshot(branch, new)).await?;
    Ok((outcome == Outcome::Applied).then_some((name, timeline)))
}

async fn take_scheduled(controller: &Controller, (branch, period): (BranchRef, Period)) {
    let (tenant, timeline) = (branch.tenant, branch.timeline);
    let taken = tokio::time::timeout(
        ATTEMPT_TIMEOUT,
        take_snapshot(
            Log::of(controller),
            BranchPoints::of(controller),
            branch,
            None,
            Some(period),
        ),
    )
    .await;
    let taken = taken.unwrap_or_else(|_| Err(Status::deadline_exceeded("it timed out")));
    let failure = taken.as_ref().err().map(|status| wire::bounded(status.message()));
    controller
        .core()
        .snapshots
        .finished((timeline, period), unix_micros(), failure);
    match taken {
        Ok(Some((name, _))) => {
            controller
                .audit_own("CreateSnapshot", &format!("name=\"{name}\""), Some(tenant))
                .await
        }
        Ok(None) => {}
        Err(status) => {
            tracing::warn!(%tenant, %timeline, error = status.message(), "cannot take a snapshot")
        }
    }
}

async fn prune(controller: &Controller, (tenant, timeline): (TenantId, TimelineId)) {
    let purge_unix_micros = purge_time(&controller.config, &controller.raft.state(), false);
    match Log::of(controller)
        .commit_record(RecordChange::Prune {
            tenant,
            timeline,
            purge_unix_micros,
        })
        .await
    {
        Ok(Outcome::Applied) => {
            controller
                .audit_own("DeleteSnapshot", &format!("timeline={timeline}"), Some(tenant))
                .await
        }
        Ok(Outcome::Unchanged) => {}
        Err(status) => {
            tracing::warn!(%tenant, %timeline, error = status.message(), "cannot prune a snapshot")
        }
    }
}

/// Runs while this member manages the cluster.
pub async fn follow_schedules(controller: &Controller) {
    let (mut agenda, mut day) = (Agenda::default(), None);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let now = unix_micros();
        // Every period begins at midnight.
        if day.replace(now / DAY_MICROS) != Some(now / DAY_MICROS) {
            agenda = Agenda::default();
        }
        let tenants: Vec<_> = {
            let state = controller.raft.applied();
            let selected = agenda.select(state.parts(), |id, tenant| has_work(&state, (id, tenant), now));
            selected.iter().map(|(id, _)| *id).collect()
        };
        let due = controller.decide(|core, state| core.snapshots.due_in(state, &tenants, now));
        stream::iter(due)
            .for_each_concurrent(AT_A_TIME, |due| take_scheduled(controller, due))
            .await;
        let surplus = surplus_in(&controller.raft.state(), &tenants, now);
        stream::iter(surplus)
            .for_each_concurrent(AT_A_TIME, |snapshot| prune(controller, snapshot))
            .await;
    }
}
