//! The timeline that replaces a branch's, and the name of its previous state.

use lakebed_placement::operation::Replacement;
use lakebed_placement::records::BranchRef;
use lakebed_placement::{Name, Rejection};
use lakebed_types::TimelineId;

use super::{BranchPoints, Log};
use crate::base::branch_point::At;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::raft_node::Applied;
use crate::base::{Result, random_id, wire};
use crate::work::operations::backup_name;

/// The given name for a branch's previous state, or else a free one.
pub(crate) fn keep_as(state: &Applied<'_>, branch: &BranchRef, given: &str) -> Result<Name> {
    let taken = &wire::tenant(state, &branch.tenant.to_string())?.1.branches;
    let mut time = unix_micros();
    loop {
        let name = if given.is_empty() {
            backup_name(&branch.name, time)?
        } else {
            wire::name(given)?
        };
        if !taken.contains_key(&name) {
            return Ok(name);
        } else if !given.is_empty() {
            return Err(wire::rejected(&Rejection::BranchExists(name)));
        }
        // Scripts may replace a branch twice in one second.
        time += 1_000_000;
    }
}

pub(crate) async fn replacement(
    controller: &Controller,
    branch: &BranchRef,
    (source, at): (TimelineId, At),
    kept: &str,
) -> Result<Replacement> {
    let found = Log::of(controller).look(|state| {
        wire::check_writable(state, branch.timeline)?;
        Ok((
            keep_as(state, branch, kept)?,
            state.lineage(branch.tenant, source),
        ))
    });
    let ((keep_as, lineage), points) = (found.await?, BranchPoints::of(controller));
    let point = points.find(&lineage, branch.tenant, source, at).await?;
    let safekeepers = points.safekeepers(branch.tenant, point.parent).await?;
    let mut new = Replacement::new(
        TimelineId(random_id()?),
        (point.parent, point.lsn, point.last_record),
        safekeepers,
        keep_as,
    );
    if let At::Time(micros) = at {
        new.as_of_unix_micros = Some(micros);
    }
    Ok(new)
}
