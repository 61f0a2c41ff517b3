//! Stores the state in object storage whenever it changes, and notices when the store has a newer one. The leader also
//! leaves a pulse there, which keeps a recovery from taking over a cluster that is running.

mod chain;

use std::sync::Arc;
use std::time::Duration;

use lakebed_blobstore::{BlobError, BlobStore};
use lakebed_control_client::backups;
use lakebed_control_client::recoveries::{ControlListing, Incumbent};
use lakebed_controller_core::standing::{SUPERSEDED, foreign_backup, newer_backup};
use lakebed_placement::index::Agenda;
use lakebed_placement::{Change, StateVersion, Tenant, TimelineState};
use tokio::time::{Instant, sleep, timeout};

use crate::base::controller::Controller;
use crate::base::controller::work::BackupStatus;
use chain::Chain;

/// A leader waits this long for its first check. The cluster must be manageable while the store is unavailable.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A request waits this long for its change to be stored.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

const RETRY: Duration = Duration::from_secs(2);

/// How often the nodes' reports are searched for a store.
const LOOK: Duration = Duration::from_secs(1);

impl Controller {
    /// The cluster's object store, as far as it is known.
    fn backup_store(&self) -> Option<String> {
        self.config
            .store
            .clone()
            .or_else(|| self.decide(|core, state| core.nodes.store(state)))
    }

    /// The store that `state` records, unless the cluster has moved to another, which it records soon.
    pub(crate) fn recorded_store(&self, state: &lakebed_placement::State) -> Option<String> {
        let recorded = state.cluster.as_ref()?.store.clone();
        recorded.filter(|recorded| self.config.store.as_ref().is_none_or(|own| own == recorded))
    }

    /// Waits until the present state is backed up, unless there is no working store or that takes too long.
    pub(crate) async fn backed_up(&self) {
        let Some(version) = self.raft.state().version().cloned() else {
            return;
        };
        let mut backup = self.backup.subscribe();
        let done = backup.wait_for(|backup| {
            let is_stored = backup
                .stored
                .as_ref()
                .is_some_and(|stored| *stored == version || stored.is_after(&version));
            is_stored || backup.store.is_none() || backup.error.is_some()
        });
        if timeout(STORE_TIMEOUT, done).await.is_err() {
            let error = format!("the backup of the controllers' state is taking more than {STORE_TIMEOUT:?}");
            self.backup.send_modify(|backup| backup.error = Some(error));
        }
    }

    /// Waits until no recovery can return to a state before the present one. Returns false if that takes too long.
    pub(crate) async fn is_irrevocable(&self) -> bool {
        let version = match &self.raft.state().cluster {
            Some(cluster) if cluster.store.is_some() => cluster.version.clone(),
            // There is no backup to return to.
            _ => return true,
        };
        let is_binding = |backup: &BackupStatus| {
            let binding = backup.binding.as_ref();
            binding.is_some_and(|binding| *binding == version || binding.is_after(&version))
        };
        let mut backup = self.backup.subscribe();
        let known = backup.wait_for(|backup| is_binding(backup) || backup.error.is_some());
        matches!(timeout(STORE_TIMEOUT, known).await, Ok(Ok(backup)) if is_binding(&backup))
    }

    /// Waits for the first check of a store that a node has just named.
    pub(crate) async fn store_checked(&self) {
        let (store, mut backup) = (self.backup_store(), self.backup.subscribe());
        if backup.borrow().store != store {
            self.backup.send_modify(|backup| backup.nudges += 1);
        }
        let _ = timeout(
            2 * CHECK_TIMEOUT,
            backup.wait_for(|backup| backup.store == store && backup.checked),
        )
        .await;
    }

    /// Compares the store with a state that a recovery has just installed.
    pub(crate) fn check_store_again(&self) {
        self.backup
            .send_modify(|backup| (backup.objection, backup.nudges) = (None, backup.nudges + 1));
    }
}

/// The store in use.
struct Opened {
    address: String,
    store: BlobStore,
    incumbent: Incumbent,
    chain: Chain,
    /// The tenants whose nodes have yet to delete data.
    deleting: Agenda,
}

/// Runs while this member leads.
pub(super) async fn run(controller: Arc<Controller>) {
    let (mut applied, mut status) = (controller.raft.status(), controller.backup.subscribe());
    let mut opened: Option<Opened> = None;
    // The store and state of the last attempt, and when it is repeated without a change.
    let (mut attempted, mut retry, mut next_pulse) = (None, None, Instant::now());
    loop {
        let (address, nudges) = (controller.backup_store(), status.borrow().nudges);
        let attempt = Some((address.clone(), controller.raft.state().version().cloned()));
        if attempt != attempted || retry.is_some_and(|at| Instant::now() >= at) {
            attempted = attempt;
            controller.backup.send_modify(|backup| {
                if backup.store != address {
                    // Only a cluster that has yet to record its store can find another cluster there.
                    let checked = backup.checked && backup.stored.is_some();
                    *backup = BackupStatus {
                        store: address.clone(),
                        checked,
                        nudges: backup.nudges,
                        ..BackupStatus::default()
                    };
                }
                backup.checked |= address.is_none();
            });
            if let Some(address) = address {
                let is_done = attempt_backup(&controller, &address, &mut opened, &mut next_pulse).await;
                retry = Some(if is_done {
                    next_pulse
                } else {
                    Instant::now() + RETRY
                });
            }
        }
        tokio::select! {
            Ok(()) = applied.changed() => {}
            _ = async { status.wait_for(|status| status.nudges != nudges).await.is_ok() } => {}
            () = sleep(LOOK) => {}
        }
    }
}

/// Returns whether the store is up to date.
async fn attempt_backup(
    controller: &Controller,
    address: &str,
    opened: &mut Option<Opened>,
    next_pulse: &mut Instant,
) -> bool {
    let epoch = controller.raft.state().epoch();
    let work = async {
        let current = match opened.take().filter(|known| known.address == address) {
            Some(known) => known,
            None => Opened {
                address: address.to_owned(),
                store: controller.open_store(address)?,
                incumbent: Incumbent::default(),
                chain: Chain::default(),
                deleting: Agenda::default(),
            },
        };
        let opened = opened.insert(current);
        let objection = synchronize(controller, opened).await?;
        if objection.is_none() && Instant::now() >= *next_pulse {
            let version = controller.raft.state().version().cloned();
            if let Some(version) = version.filter(|_| controller.core().nodes.objection().is_none()) {
                backups::pulse(&opened.store, &version.cluster).await?;
            }
            *next_pulse = Instant::now() + backups::PULSE;
        }
        Ok(objection)
    };
    let overdue = async {
        sleep(CHECK_TIMEOUT).await;
        controller
            .backup
            .send_if_modified(|backup| !std::mem::replace(&mut backup.checked, true));
        std::future::pending().await
    };
    let result: anyhow::Result<Option<String>> =
        tokio::select! { result = work => result, never = overdue => never };
    controller.metrics.backup_failing.set(result.is_err().into());
    let is_done = matches!(result, Ok(None));
    controller.backup.send_modify(|backup| {
        backup.checked = true;
        if is_done && backup.stored.is_some() {
            backup.confirmed = Some(Instant::now());
        }
        match result {
            Ok(objection) => (backup.objection, backup.error) = (objection.zip(Some(epoch)), None),
            Err(error) => {
                let error = format!("cannot back up the controllers' state to {address}: {error:#}");
                if backup.error.is_none() {
                    tracing::warn!("{error}");
                }
                backup.error = Some(error);
            }
        }
    });
    is_done
}

/// Stores the state unless the store objects to it; returns the objection.
async fn synchronize(controller: &Controller, opened: &mut Opened) -> anyhow::Result<Option<String>> {
    let (address, store, incumbent) = (opened.address.as_str(), &opened.store, &mut opened.incumbent);
    let listing = ControlListing::read(store).await?;
    let versions = listing.backups();
    let (own, recorded) = {
        let state = controller.raft.state();
        (
            state.version().cloned(),
            state.cluster.as_ref().and_then(|cluster| cluster.store.clone()),
        )
    };
    let is_own = |version: &&StateVersion| own.as_ref().is_some_and(|own| own.cluster == version.cluster);
    for newest in backups::newest(&versions) {
        if let Some(objection) = own.as_ref().and_then(|own| newer_backup(own, newest)) {
            return Ok(Some(objection));
        }
        if recorded.is_none() && !is_own(&newest) {
            // A backup that cannot be read may well be this cluster's.
            let other = backups::read(store, newest).await;
            let other = match other {
                Err(error) if error.is::<BlobError>() => return Err(error),
                other => other.ok(),
            };
            let state = controller.raft.state();
            // A recovery may have installed that very state meanwhile.
            let is_foreign = state.version().is_none_or(|now| now.cluster != newest.cluster);
            if let Some(objection) = foreign_backup(&state, other.as_ref()).filter(|_| is_foreign) {
                return Ok(Some(objection.to_owned()));
            }
        }
    }
    // A controller that the nodes have shown to be outdated is waiting for that very recovery.
    let is_current = controller.core().nodes.objection().is_none();
    if let Some(own) = own.as_ref().filter(|_| is_current)
        && !incumbent.prevails(store, &listing, own).await?
    {
        return Ok(Some(SUPERSEDED.to_owned()));
    }
    controller.backup.send_if_modified(|backup| {
        !std::mem::replace(&mut backup.checked, true) | backup.objection.take().is_some()
    });
    if own.is_none() {
        return Ok(None);
    }
    if recorded.as_deref() != Some(address) {
        controller
            .change(Change::SetStore {
                store: address.to_owned(),
            })
            .await
            .map_err(|status| anyhow::anyhow!("{}", status.message()))?;
    }
    // A change after this look causes another attempt.
    let (deletes, exposed_until) = {
        let (state, tables) = (controller.raft.applied(), controller.raft.tables());
        let deleting = opened.deleting.select(state.parts(), |id, tenant| {
            has_deletions(tenant) || !tables.ancestry().untrimmed_of(&state, id, tenant).is_empty()
        });
        (!deleting.is_empty(), state.mask_keys_exposed_until())
    };
    let (version, pause) = opened
        .chain
        .extend(controller, (address, store), &versions)
        .await?;
    controller
        .backup
        .send_modify(|backup| backup.stored = Some(version.clone()));
    if deletes && is_current {
        if !incumbent
            .prevails(store, &ControlListing::read(store).await?, &version)
            .await?
        {
            return Ok(Some(SUPERSEDED.to_owned()));
        }
        controller
            .backup
            .send_modify(|backup| backup.binding = Some(version.clone()));
    }
    // The backups from before a recovery stay.
    let epoch = own.as_ref().map(|own| own.epoch);
    let own: Vec<&StateVersion> = versions
        .iter()
        .filter(is_own)
        .filter(|known| Some(known.epoch) == epoch)
        .collect();
    let surplus = opened.chain.surplus(&version, own.len());
    let exposing = own
        .partition_point(|known| is_current && **known < version && Some(*known) <= exposed_until.as_ref());
    if exposing > surplus {
        // It may be the only one to remain, so a recovery could not fall back on an earlier one.
        backups::read(store, &version).await?;
    }
    let mut obsolete = own[..surplus.max(exposing)].to_vec();
    obsolete.retain(|known| !opened.chain.needs(known));
    if let Some(last) = obsolete.last() {
        backups::abort_uploads(store, last).await?;
        store
            .delete_all(obsolete.iter().copied().map(backups::path).collect::<Vec<_>>())
            .await?;
    }
    sleep(pause).await;
    Ok(None)
}

/// Whether nodes have yet to delete data.
fn has_deletions(tenant: &Tenant) -> bool {
    let mut timelines = tenant.timelines.values();
    !tenant.former.is_empty()
        || timelines.any(|timeline| timeline.state == TimelineState::Deleting || !timeline.leaving.is_empty())
}

#[cfg(test)]
mod tests;
