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
/// As many as an agent runs at a time, so that the second run of a switch is not kept waiting.
const MAX_PER_AGENT: usize = 4;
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
    /// Each with the name of its agent.
    known: Mutex<VecDeque<(Arc<Upgrade>, String)>>,
    sealed: Mutex<BTreeSet<TimelineId>>,
}

/// Keeps a timeline sealed until it is dropped.
pub(crate) struct Seal<'a>(&'a Upgrades, TimelineId);

impl Seal<'_> {
    pub fn timeline(&self) -> TimelineId {
        self.1
    }
}

impl Drop for Seal<'_> {
    fn drop(&mut self) {
        lock(&self.0.sealed).remove(&self.1);
    }
}

impl Upgrades {
    /// A tenant has one running upgrade at most, so that it cannot occupy an agent.
    pub fn add(&self, upgrade: Arc<Upgrade>, agent: &str) -> Result<(), Status> {
        let (mut known, is_running) = (lock(&self.known), |other: &Upgrade| lock(&other.progress).running);
        if let Some((other, _)) = known
            .iter()
            .find(|(other, _)| other.tenant == upgrade.tenant && is_running(other))
        {
            return Err(Status::failed_precondition(format!(
                "upgrade {} of this tenant is still running",
                other.view().id
            )));
        }
        if known
            .iter()
            .filter(|(other, on)| on == agent && is_running(other))
            .count()
            >= MAX_PER_AGENT
        {
            return Err(Status::resource_exhausted(format!(
                "agent {agent} is running {MAX_PER_AGENT} upgrades; try again later"
            )));
        }
        if known.len() >= MAX_KEPT {
            let finished = known.iter().position(|(other, _)| !is_running(other));
            known.remove(
                finished
                    .ok_or_else(|| Status::resource_exhausted(format!("{MAX_KEPT} upgrades are running")))?,
            );
        }
        known.push_back((upgrade, agent.to_owned()));
        Ok(())
    }

    pub fn find(&self, tenant: TenantId, id: &str) -> Option<Arc<Upgrade>> {
        let known = lock(&self.known);
        known
            .iter()
            .map(|(found, _)| found)
            .find(|found| found.tenant == tenant && lock(&found.progress).id == id)
            .cloned()
    }

    /// Makes [`check_unsealed`](Self::check_unsealed) fail.
    pub fn seal(&self, timeline: TimelineId) -> Result<Seal<'_>, Status> {
        if !lock(&self.sealed).insert(timeline) {
            return Err(Status::failed_precondition(
                "another switch of this branch is running",
            ));
        }
        Ok(Seal(self, timeline))
    }

    /// Refuses a writer of a timeline that is being switched.
    pub fn check_unsealed(&self, timeline: TimelineId) -> Result<(), Status> {
        match lock(&self.sealed).contains(&timeline) {
            true => Err(Status::unavailable("the branch is being upgraded; try again")),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_has_one_running_upgrade_and_an_agent_four() {
        let upgrades = Upgrades::default();
        let add = |tenant, source, agent| {
            let upgrade = Arc::new(Upgrade {
                tenant: TenantId([tenant; 16]),
                source: TimelineId([source; 16]),
                abort: CancellationToken::new(),
                progress: Mutex::default(),
            });
            lock(&upgrade.progress).running = true;
            upgrades.add(upgrade.clone(), agent).map(|()| upgrade)
        };
        let running = [1, 2, 3, 4].map(|n| add(n, n, "a").unwrap());
        assert!(add(1, 9, "b").is_err() && add(5, 5, "a").is_err());
        assert!(add(5, 5, "b").is_ok());
        lock(&running[0].progress).running = false;
        assert!(add(1, 9, "a").is_ok());
    }
}
