//! Carries out an [expiry](lakebed_placement::expiry) or a purge that is due.

use anyhow::{Context, anyhow, ensure};
use lakebed_controller_core::expiry::{self, Due};
use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::expiry::ExpiryChange;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Command, Outcome};
use lakebed_types::{TenantId, TimelineId};

use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::in_use::Members;
use crate::work::Log;
use crate::work::deletion::purge_time;

/// Takes the next step, if there is one and a second clock can `confirm` that it is due.
pub(super) async fn advance(
    controller: &Controller,
    due: &Due,
    confirm: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let (log, tenant) = (Log::of(controller), due.tenant);
    let (usable, is_expiry) = (
        due.must_be_unused(&log.state()),
        matches!(due.command, Command::ExpireBranch { .. }),
    );
    let outcome = if let Some(timeline) = usable {
        expire(controller, (tenant, timeline), confirm).await?
    } else {
        confirm.await?;
        match due.timeline.filter(|_| !is_expiry && log.has_tables()) {
            Some(timeline) => {
                log.propose_table(TableChange::Ancestry(
                    tenant,
                    timeline,
                    // Its last live child may have been deleted since this became due.
                    AncestryChange::PurgeKeepingChildren(due.unix_micros),
                ))
                .await?
            }
            None => log.propose(due.command.clone()).await?,
        }
    };
    if outcome == Outcome::Applied {
        let details = due.timeline.map(|timeline| format!("timeline={timeline}"));
        let (action, message) = match is_expiry {
            true => ("ExpireBranch", "deleting an expired branch"),
            false => ("Purge", "purging what was deleted"),
        };
        tracing::info!(%tenant, timeline = due.timeline.map(tracing::field::display), "{message}");
        controller
            .audit_own(action, &details.unwrap_or_default(), Some(tenant))
            .await;
    }
    Ok(())
}

/// The outcome says whether the branch was deleted.
async fn expire(
    controller: &Controller,
    (tenant, timeline): (TenantId, TimelineId),
    confirm: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Outcome> {
    let log = Log::of(controller);
    let step = {
        let (state, tables) = (log.state(), controller.raft.tables());
        let until = purge_time(&controller.config, &state, false).unwrap_or_else(unix_micros);
        let core = &mut controller.core();
        expiry::next_step(core, (&state, &tables), (tenant, timeline), until).map(|step| {
            core.leftovers
                .shorten(step, (&state, tables.owners()), (tenant, timeline), unix_micros())
        })
    };
    let Some(step) = step else {
        return Ok(Outcome::Unchanged);
    };
    confirm.await?;
    // A writer needs no controller to keep running.
    let members = Members::find(&log.state(), tenant, timeline).context("it is deleted")?;
    let is_written = members.have_proposer(&controller.nodes).await;
    ensure!(
        !is_written.map_err(|reasons| anyhow!(reasons))?,
        "a compute is connected"
    );
    ensure!(
        log.begin_tables_if_possible().await?,
        "not every controller is upgraded"
    );
    let is_last = step != ExpiryChange::Announce;
    let outcome = log
        .propose_table(TableChange::Expiry(tenant, timeline, step))
        .await?;
    Ok(if is_last { outcome } else { Outcome::Unchanged })
}
