//! The major-version upgrades that this controller runs or has run, and the timelines that they have sealed.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::lock;

/// Finished upgrades are forgotten to stay within this.
const MAX_KEPT: usize = 256;
/// Limits on the steps and on the notices of one, which a tenant's code can influence.
const MAX_LINES: usize = 64;
const MAX_LINE_CHARS: usize = 1000;

pub(crate) struct Upgrade {
    pub tenant: TenantId,
    pub source: TimelineId,
    pub abort: CancellationToken,
    pub progress: Mutex<v1::BranchUpgrade>,
}

impl Upgrade {
    pub fn view(&self) -> v1::BranchUpgrade {
        lock(&self.progress).clone()
    }

    pub fn step(&self, text: &str) {
        append(&mut lock(&self.progress).steps, text);
    }

    /// A switch repeats the notices of its rehearsal.
    pub fn notice(&self, text: &str) {
        let notices = &mut lock(&self.progress).notices;
        if !notices.iter().any(|known| text.starts_with(known.as_str())) {
            append(notices, text);
        }
    }
}

fn append(lines: &mut Vec<String>, text: &str) {
    if lines.len() < MAX_LINES {
        lines.push(
            text.chars()
                .filter(|c| !c.is_control())
                .take(MAX_LINE_CHARS)
                .collect(),
        );
    }
}

#[derive(Default)]
pub(crate) struct Upgrades {
    known: Mutex<VecDeque<Arc<Upgrade>>>,
    sealed: Mutex<BTreeSet<TimelineId>>,
}

/// Keeps a timeline sealed until it is dropped.
pub(crate) struct Seal<'a>(&'a Upgrades, TimelineId);

impl Drop for Seal<'_> {
    fn drop(&mut self) {
        lock(&self.0.sealed).remove(&self.1);
    }
}

impl Upgrades {
    /// A timeline has one running upgrade at most.
    pub fn add(&self, upgrade: Arc<Upgrade>) -> Result<(), Status> {
        let (mut known, is_running) = (lock(&self.known), |other: &Upgrade| lock(&other.progress).running);
        if let Some(other) = known
            .iter()
            .find(|other| other.source == upgrade.source && is_running(other))
        {
            return Err(Status::failed_precondition(format!(
                "upgrade {} of this branch is still running",
                other.view().id
            )));
        }
        if known.len() >= MAX_KEPT {
            let finished = known.iter().position(|other| !is_running(other));
            known.remove(
                finished
                    .ok_or_else(|| Status::resource_exhausted(format!("{MAX_KEPT} upgrades are running")))?,
            );
        }
        known.push_back(upgrade);
        Ok(())
    }

    pub fn find(&self, tenant: TenantId, id: &str) -> Option<Arc<Upgrade>> {
        let known = lock(&self.known);
        known
            .iter()
            .find(|found| found.tenant == tenant && lock(&found.progress).id == id)
            .cloned()
    }

    /// Makes [`check_unsealed`](Self::check_unsealed) fail.
    pub fn seal(&self, timeline: TimelineId) -> Seal<'_> {
        let is_new = lock(&self.sealed).insert(timeline);
        assert!(is_new, "a timeline has two running upgrades");
        Seal(self, timeline)
    }

    /// Refuses a writer of a timeline that is being switched.
    pub fn check_unsealed(&self, timeline: TimelineId) -> Result<(), Status> {
        match lock(&self.sealed).contains(&timeline) {
            true => Err(Status::unavailable("the branch is being upgraded; try again")),
            false => Ok(()),
        }
    }
}
