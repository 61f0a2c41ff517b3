//! Gives the wrapped tenant keys to the nodes, collects what the nodes report, and ends encryptions and rotations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use lakebed_keys::{KeyRecord, MAX_KEYS_PER_REQUEST};
use lakebed_placement::encryption::{Encryption, EncryptionChange};
use lakebed_placement::index::Agenda;
use lakebed_placement::{Change, ShardPlacement, State, Tenant};
use lakebed_proto::v1::tenant_keys_client::TenantKeysClient;
use lakebed_proto::v1::{self, KeyState};
use lakebed_types::{NodeId, TenantId, TimelineId};
use tokio::time::{sleep, timeout};

use crate::base::controller::Controller;
use crate::base::controller::work::Reports;
use crate::base::wire;
use crate::lock;
use crate::work::reconciler::CallError;
use crate::work::reconciler::keys::NODE_TIMEOUT;

/// Pause between rounds, and the same while an encryption or rotation is in progress.
const PAUSE: Duration = Duration::from_secs(2);

const SHORT_PAUSE: Duration = Duration::from_millis(500);

/// Tenants whose key all holders have are checked less often, so many for each round on average.
const CHECKS_PER_ROUND: usize = 256;

/// The most rounds between two such checks. A node forgets a key without data after ten minutes.
const MAX_ROUNDS: usize = 100;

/// Nodes that are called at a time.
pub(crate) const AT_A_TIME: usize = 16;

/// Where a tenant's data is. Counts of plaintext are comparable only while it stays the same.
#[derive(PartialEq)]
struct Layout(Vec<ShardPlacement>, BTreeSet<NodeId>, Vec<TimelineId>);

impl Layout {
    fn of(tenant: &Tenant) -> Layout {
        let timelines = tenant.timelines.keys().copied().collect();
        Layout(tenant.shards.clone(), tenant.holders(), timelines)
    }
}

/// Those of these tenants that have a key.
fn encrypted<'a>(
    state: &'a State,
    ids: impl IntoIterator<Item = &'a TenantId>,
) -> impl Iterator<Item = (TenantId, &'a Tenant, &'a Encryption)> {
    let tenants = ids.into_iter().filter_map(|id| state.tenants.get_key_value(id));
    tenants.filter_map(|(id, tenant)| Some((*id, tenant, tenant.encryption.as_ref()?)))
}

pub(super) async fn run(controller: Arc<Controller>) {
    lock(&controller.keys.reports).clear();
    tokio::join!(record_backups(&controller), distribute(&controller));
}

async fn propose(controller: &Controller, change: EncryptionChange) {
    if let Err(status) = controller.change(Change::Encryption(change)).await {
        tracing::debug!(error = status.message(), "cannot record a step of encryption");
    }
}

/// Records which keys have reached the bucket. No data may depend on a key before that.
async fn record_backups(controller: &Controller) {
    let mut agenda = Agenda::default();
    loop {
        let (state_version, unstored) = {
            let state = controller.raft.applied();
            let unstored_key = |tenant: &Tenant| {
                tenant
                    .encryption
                    .as_ref()
                    .filter(|key| key.stored_version < key.version)
                    .map(|key| key.version)
            };
            let unstored = agenda
                .select(state.parts(), |_, tenant| unstored_key(tenant).is_some())
                .into_iter();
            let unstored: Vec<_> = unstored
                .filter_map(|(id, tenant)| Some((id, unstored_key(tenant)?)))
                .collect();
            (state.version().cloned(), unstored)
        };
        if let Some(wanted) = state_version.filter(|_| !unstored.is_empty()) {
            controller.backed_up().await;
            let stored = controller.backup.borrow().stored.clone();
            if stored.is_some_and(|stored| stored == wanted || stored.is_after(&wanted)) {
                for (tenant, version) in unstored {
                    propose(controller, EncryptionChange::Stored { tenant, version }).await;
                }
                controller.keys.stored.notify_one();
            }
        }
        let _ = timeout(PAUSE, controller.keys.unstored.notified()).await;
    }
}

async fn distribute(controller: &Controller) {
    // The tenants without plaintext in the previous round. One round is not enough: a node that counts late may have
    // uploaded plaintext after another one counted.
    let mut clean = BTreeMap::new();
    let (mut agenda, mut nodes) = (Agenda::default(), Vec::new());
    for round in 0.. {
        // A node that returns may have missed a rotation.
        let running = controller.decide(|core, state| {
            let running = state
                .nodes
                .keys()
                .filter(|id| !core.nodes.condition(**id).is_down());
            Vec::from_iter(running.copied())
        });
        if std::mem::replace(&mut nodes, running) != nodes {
            agenda = Agenda::default();
        }
        let due = agenda.take(&controller.raft.applied().index, round, usize::MAX);
        let (mut requests, mut layouts) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        {
            let state = controller.raft.state();
            for (id, tenant, key) in encrypted(&state, &due).filter(|(.., key)| key.stored_version > 0) {
                for node in tenant.holders() {
                    let is_down = controller.condition(node).is_down();
                    if let Some(address) = state.address(node).filter(|_| !is_down) {
                        let records = requests.entry((node, address.to_owned())).or_default();
                        records.push(KeyRecord::of(id, key));
                    }
                }
                if !key.required && controller.is_attached(id, tenant) {
                    layouts.insert(id, Layout::of(tenant));
                }
            }
        }
        let mut calls = Vec::new();
        for ((node, address), records) in requests {
            calls.push(async move { (node, send(controller, &address, &records).await) });
        }
        let answers = futures::stream::iter(calls).buffer_unordered(AT_A_TIME);
        let mut reports = BTreeMap::<TenantId, Reports>::new();
        for (node, held) in answers.collect::<Vec<_>>().await {
            for (tenant, held) in held {
                reports.entry(tenant).or_default().insert(node, held);
            }
        }
        let pause = {
            let mut known = lock(&controller.keys.reports);
            due.iter().for_each(|tenant| drop(known.remove(tenant)));
            known.extend(reports);
            (known.len() / CHECKS_PER_ROUND).clamp(1, MAX_ROUNDS) as i64
        };

        let (mut changes, mut is_busy) = (Vec::new(), false);
        {
            let (state, was_clean) = (controller.raft.state(), std::mem::take(&mut clean));
            for (tenant, found, key) in encrypted(&state, &due) {
                let is_changing = wire::encryption_phase(key) != v1::EncryptionPhase::Encrypted;
                let obstacle = controller.rotation_obstacle(&state, tenant, found, key);
                is_busy |= is_changing;
                agenda.add_at(
                    tenant,
                    round
                        + if is_changing || obstacle.is_some() {
                            1
                        } else {
                            pause
                        },
                );
                if key.settled_version < key.version && obstacle.is_none() {
                    let version = key.version;
                    changes.push(EncryptionChange::Settled { tenant, version });
                }
                let layout = layouts.remove(&tenant).filter(|layout| {
                    *layout == Layout::of(found)
                        && controller.plaintext_obstacle(&state, tenant, found).is_none()
                });
                match layout {
                    Some(layout) if was_clean.get(&tenant) == Some(&layout) => {
                        tracing::info!(%tenant, "all data of the tenant is encrypted");
                        changes.push(EncryptionChange::Finish { tenant });
                    }
                    layout => clean.extend(layout.map(|layout| (tenant, layout))),
                }
            }
        }
        for change in changes {
            propose(controller, change).await;
        }
        if is_busy {
            sleep(SHORT_PAUSE).await;
        } else {
            let _ = timeout(PAUSE, controller.keys.stored.notified()).await;
        }
    }
}

async fn send(
    controller: &Controller,
    address: &str,
    records: &[KeyRecord],
) -> Vec<(TenantId, v1::HeldTenantKey)> {
    let mut held = Vec::new();
    for records in records.chunks(MAX_KEYS_PER_REQUEST) {
        let keys = records.iter().map(KeyRecord::to_wire).collect();
        let request = v1::SetTenantKeysRequest { keys };
        let answer = controller.nodes.call(address, NODE_TIMEOUT, async |channel| {
            TenantKeysClient::new(channel).set_tenant_keys(request).await
        });
        match answer.await {
            Ok(answer) => held.extend(records.iter().map(|record| record.tenant).zip(answer.keys)),
            Err(error) => {
                tracing::debug!(%error, "cannot send the tenants' keys to a node");
                break;
            }
        }
    }
    held
}

/// The worst condition that any node reports, with that node's ID in the reason.
fn worst(reports: &Reports) -> Option<v1::KeyCondition> {
    let conditions = reports.iter().rev();
    let conditions = conditions.filter_map(|(node, held)| Some((node, held.condition.as_ref()?)));
    let (node, worst) = conditions.max_by_key(|(_, condition)| condition.state)?;
    let reason = match worst.state() {
        KeyState::Available => String::new(),
        _ => format!("node {node}: {}", worst.reason),
    };
    Some(v1::KeyCondition {
        state: worst.state,
        reason,
    })
}

impl Controller {
    fn is_attached(&self, id: TenantId, tenant: &Tenant) -> bool {
        let observed = self.observed.borrow();
        let mut shards = tenant.shards_in_force();
        shards.all(|(shard, placed)| observed.is_attached(id, shard, &placed))
    }

    fn key_reports(&self, id: TenantId) -> Reports {
        lock(&self.keys.reports).get(&id).cloned().unwrap_or_default()
    }

    /// Why plaintext may be left.
    fn plaintext_obstacle(&self, state: &State, id: TenantId, tenant: &Tenant) -> Option<String> {
        let reports = self.key_reports(id);
        let mut holders = tenant.holders().into_iter().filter(|node| !state.is_lost(*node));
        let of_node = |node| {
            let Some(held) = reports.get(&node) else {
                return Some(format!("node {node} has not reported"));
            };
            let reason = held.condition.as_ref().map_or("", |condition| &condition.reason);
            match held.plaintext_remaining {
                Some(0) => None,
                Some(left) => Some(format!(
                    "node {node} has {left} files and objects left to check or encrypt"
                )),
                None if reason.is_empty() => Some(format!("node {node} has not counted its plaintext")),
                None => Some(format!("node {node}: {reason}")),
            }
        };
        let delay = tenant.delays_encryption().map(str::to_owned);
        delay
            .or_else(|| (!self.is_attached(id, tenant)).then(|| "a shard is not attached".to_owned()))
            .or_else(|| holders.find_map(of_node))
    }

    /// Why an earlier wrapping may still be needed. A node that is down gets the new one when it is back.
    fn rotation_obstacle(
        &self,
        state: &State,
        id: TenantId,
        tenant: &Tenant,
        key: &Encryption,
    ) -> Option<String> {
        if key.stored_version < key.version {
            return Some(CallError::KeyNotStored.to_string());
        }
        let reports = self.key_reports(id);
        let has_it = |held: &v1::HeldTenantKey| {
            let condition = held.condition.as_ref().map(v1::KeyCondition::state);
            held.version >= key.version && condition == Some(KeyState::Available)
        };
        let lacks_it = |node: &NodeId| {
            state.address(*node).is_some()
                && !self.condition(*node).is_down()
                && !reports.get(node).is_some_and(has_it)
        };
        let node = tenant.holders().into_iter().find(lacks_it)?;
        Some(format!("node {node} has not unwrapped the new key"))
    }

    /// A tenant's encryption with what its nodes report.
    pub(crate) fn encryption_info(
        &self,
        state: &State,
        id: TenantId,
        tenant: &Tenant,
    ) -> Option<v1::TenantEncryption> {
        let (key, reports) = (tenant.encryption.as_ref()?, self.key_reports(id));
        let counts = reports.values().filter_map(|held| held.plaintext_remaining);
        let waiting_for = match wire::encryption_phase(key) {
            v1::EncryptionPhase::Encrypting if key.stored_version > 0 => {
                self.plaintext_obstacle(state, id, tenant)
            }
            v1::EncryptionPhase::Encrypted => None,
            _ => self.rotation_obstacle(state, id, tenant, key),
        };
        Some(v1::TenantEncryption {
            condition: worst(&reports),
            plaintext_remaining: match key.required {
                true => Some(0),
                false => counts.reduce(u64::saturating_add),
            },
            waiting_for: waiting_for.unwrap_or_default(),
            ..wire::encryption_to_wire(key)
        })
    }

    /// The keys that some node cannot unwrap, for `lakebed status`.
    pub(crate) fn key_problems(&self, state: &State) -> Vec<v1::Problem> {
        let problem = |(id, tenant, key): (TenantId, &Tenant, &Encryption)| {
            let worst = worst(&self.key_reports(id))?;
            let check = "check the key service and the node's credentials";
            let (what, action) = match worst.state() {
                KeyState::Unspecified | KeyState::Available => return None,
                KeyState::Cached => ("cannot be checked, so the cached key is used", check),
                KeyState::Unavailable => ("is unavailable", check),
                KeyState::Revoked => ("is revoked", "grant access to the key again; no data is lost"),
            };
            Some(v1::Problem {
                what: format!(
                    "the encryption key of tenant {}, {}, {what} ({})",
                    tenant.name, key.key.uri, worst.reason
                ),
                action: action.to_owned(),
            })
        };
        // Revoking the key of a deleted tenant is the usual way to finish with it.
        let live = encrypted(state, state.tenants.keys())
            .filter(|(_, tenant, _)| tenant.purge_unix_micros.is_none());
        live.filter_map(problem).collect()
    }
}
