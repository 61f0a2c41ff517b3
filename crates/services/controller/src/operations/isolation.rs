//! A branch's pageserver ties its activation to its name, so an operation that moves a name also moves the activation.

use lakebed_controller_core::inheritance::options_of;
use lakebed_controller_core::operations::Report;
use lakebed_page_client::configuration::{Stored, is_active};
use lakebed_placement::Name;
use lakebed_placement::records::BranchRef;
use lakebed_types::{TenantId, TimelineId};

use super::journal::Journal;
use crate::service::{Result, Views};

const PRELOADED: &str = "shared_preload_libraries";

/// The pageserver refuses a write if another has followed this read. So with the term confirmed, none can undo a later leader's.
async fn read(journal: Journal<'_>, tenant: TenantId, timeline: TimelineId) -> Result<Stored> {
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
