//! A branch's pageserver ties its activation to its name, so an operation that moves a name also moves the activation.

use lakebed_controller_core::inheritance::options_of;
use lakebed_controller_core::operations::Report;
use lakebed_page_client::configuration::{Stored, is_active};
use lakebed_placement::operation::{Effect, Kind};
use lakebed_placement::records::BranchRef;
use lakebed_placement::{Command, Name, State, TimelineState};
use lakebed_proto::v1::BranchState;
use lakebed_types::{TenantId, TimelineId};

use super::journal::Journal;
use crate::base::Result;
use crate::base::controller::Controller;
use crate::work::{Log, Views};

const PRELOADED: &str = "shared_preload_libraries";

/// The pageserver refuses a write if another has followed this read. So with the term confirmed, none can undo a later leader's.
pub(super) async fn read(journal: Journal<'_>, tenant: TenantId, timeline: TimelineId) -> Result<Stored> {
    let stored = Views::of(journal.controller)
        .stored_configuration(&tenant.to_string(), &timeline.to_string())
        .await?;
    journal.confirm().await?;
    Ok(stored)
}

pub(super) async fn activate(
    journal: Journal<'_>,
    tenant: TenantId,
    timeline: TimelineId,
    name: &Name,
) -> Result<()> {
    // An earlier attempt may be visible without being durable, so it is always written.
    match read(journal, tenant, timeline)
        .await?
        .activate_as(name.as_str())
        .await
    {
        // An earlier leader's attempt has finished, and a compute has started.
        Err(status) if status.code() == tonic::Code::Aborted => {
            let now = read(journal, tenant, timeline).await?;
            is_active(name.as_str(), &now.configuration)
                .then_some(())
                .ok_or(status)
        }
        result => result,
    }
}

/// Before a rename: a branch may once have been activated under its new name.
pub(super) async fn keep(journal: Journal<'_>, branch: &BranchRef, name: &Name) -> Result<Report> {
    let stored = read(journal, branch.tenant, branch.timeline).await?;
    let [is_active, would_be_active] =
        [&branch.name, name].map(|name| is_active(name.as_str(), &stored.configuration));
    if would_be_active && !is_active {
        stored.change(&[], &[], Some(true)).await?;
    }
    let of_endpoint = options_of(&journal.controller.raft.state(), branch.tenant, branch.timeline)
        .settings
        .remove(PRELOADED);
    let in_files = stored
        .settings()
        .0
        .into_iter()
        .find(|setting| setting.name == PRELOADED);
    let libraries = of_endpoint.or(in_files.map(|setting| setting.value));
    Ok(Report::Isolation {
        is_active,
        loads_cron: libraries.is_some_and(|list| list.contains("pg_cron")),
    })
}

/// Before a switch, so that it takes effect with the name. Returns whether the branch is active.
pub(super) async fn copy(journal: Journal<'_>, branch: &BranchRef, target: TimelineId) -> Result<bool> {
    let name = branch.name.as_str();
    let is_active = is_active(
        name,
        &read(journal, branch.tenant, branch.timeline).await?.configuration,
    );
    read(journal, branch.tenant, target)
        .await?
        .activate_as(if is_active { name } else { "" })
        .await?;
    Ok(is_active)
}

/// The branch that a tenant's import creates, if it would be isolated without an activation.
fn isolated_import(state: &State, tenant: TenantId) -> Option<BranchRef> {
    // Pageservers of the first release store no activation.
    let found = state.tenants.get(&tenant).filter(|_| state.cluster.is_some())?;
    let (name, &timeline) = found.branches.first_key_value()?;
    let first = found.timelines.get(&timeline)?;
    let is_import = first.state == TimelineState::Importing && first.parent.is_none();
    (is_import && !is_active(name.as_str(), &Default::default())).then(|| BranchRef {
        tenant,
        name: name.clone(),
        timeline,
    })
}

/// Proposes the end of a tenant's import, so that its first branch is active before any endpoint starts.
pub(crate) async fn finish_import(controller: &Controller, tenant: TenantId, finish: Command) -> Result<()> {
    let log = Log::of(controller);
    let find = || log.look(|state| Ok(isolated_import(state, tenant)));
    if let Some(branch) = find().await? {
        let mut operation = super::new(branch.clone(), Kind::Activation, None)?;
        (operation.is_changed, operation.activate_as) = (true, Some(branch.name));
        let effect = Effect::of(finish.clone());
        let begun = Journal::of(controller).begin(operation, Some(effect)).await;
        // Otherwise a repetition of the request has come first.
        if begun.is_ok() || find().await?.is_some() {
            return begun.map(drop);
        }
    }
    log.propose(finish).await.map(drop)
}

/// Keeps a deleted branch from becoming active by the name under which it is undeleted. Returns whether a new name leaves it isolated.
pub(crate) async fn before_undeletion(
    views: Views<'_>,
    tenant: TenantId,
    timeline: TimelineId,
    name: &Name,
) -> Result<bool> {
    let deleted = views.timeline_info(tenant, timeline).await?;
    if deleted.name == name.as_str() || deleted.state() != BranchState::Active {
        return Ok(false);
    }
    let stored = views
        .stored_configuration(&tenant.to_string(), &timeline.to_string())
        .await?;
    if stored.is_isolated() && is_active(name.as_str(), &stored.configuration) {
        stored.change(&[], &[], Some(true)).await?;
    }
    Ok(stored.is_isolated() || !is_active(name.as_str(), &stored.configuration))
}
