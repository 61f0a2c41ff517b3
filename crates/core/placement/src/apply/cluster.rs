//! Commands about the cluster and its nodes, and the dispatch of all commands of format 4.

use std::collections::BTreeMap;

use lakebed_types::{NodeId, TenantId, TimelineId};

use super::{Applied, JOIN_DEADLINE_SECONDS, JOIN_WITHIN_BYTES, MAX_TEXT_BYTES, changed, skip_generations};
use crate::change::Change;
use crate::cluster::{Cluster, MAX_CONTROLLERS, Member, StateVersion};
use crate::command::{Command, Outcome, Rejection};
use crate::index::Draft;
use crate::state::{Evacuation, Node, RequestTag};

/// Far more generations than one append to the Raft log can issue for a shard.
const SKIPPED_GENERATIONS: u64 = 4096;

fn set<T: PartialEq>(place: &mut T, value: T) -> Applied {
    let differs = *place != value;
    *place = value;
    Ok(changed(differs))
}

impl Draft<'_> {
    pub(super) fn initialize(&mut self, id: String) -> Applied {
        if self.cluster.is_some() {
            return Ok(Outcome::Unchanged);
        }
        self.cluster = Some(Cluster {
            version: StateVersion {
                cluster: id.clone(),
                epoch: 0,
                revision: 0,
            },
            group: id,
            store: None,
            controllers: BTreeMap::new(),
            rebalancing: false,
            tokens: Default::default(),
            audit: Default::default(),
            lake: Default::default(),
        });
        self.add_default_endpoints(None, None);
        Ok(Outcome::Applied)
    }

    pub(super) fn change(&mut self, change: Change) -> Applied {
        let now = self.clock_unix_micros;
        let cluster = self.cluster_mut().ok_or(Rejection::UpgradeIncomplete)?;
        match change {
            Change::SetStore { store } => set(&mut cluster.store, Some(store)),
            Change::SetController { id, member } => set_controller(cluster, id, member),
            Change::Recover { state } => super::recovery::apply(self, &mut Default::default(), &state),
            Change::SkipGenerations => {
                self.tenants
                    .values_mut()
                    .for_each(|tenant| skip_generations(tenant, SKIPPED_GENERATIONS));
                Ok(changed(!self.tenants.is_empty()))
            }
            Change::SetZone { node, zone } => set(&mut self.node_mut(node)?.zone, zone),
            Change::Evacuate { node, evacuation } => self.evacuate(node, evacuation),
            Change::RemoveNode { node } => self.remove_node(node),
            Change::SetRebalancing { rebalancing } => {
                let outcome = set(&mut cluster.rebalancing, rebalancing)?;
                if rebalancing && outcome == Outcome::Applied {
                    self.tenants.values_mut().for_each(|tenant| tenant.pinned = false);
                }
                Ok(outcome)
            }
            Change::SetSecondaries { tenant, wanted } => {
                let secondaries = &mut self.tenant_to_stay(tenant)?.secondaries;
                let new = wanted.then(|| secondaries.clone().unwrap_or_default());
                set(secondaries, new)
            }
            Change::MoveShards { moves } => self.move_shards(&moves),
            Change::PlaceSecondaries { secondaries } => self.place_secondaries(&secondaries),
            Change::ReplaceSafekeeper {
                tenant,
                timeline,
                generation,
                safekeepers,
            } => {
                let until = self
                    .clock_unix_micros
                    .saturating_add(i64::from(JOIN_DEADLINE_SECONDS) * 1_000_000);
                self.let_join(
                    tenant,
                    timeline,
                    generation,
                    safekeepers,
                    (JOIN_WITHIN_BYTES, until),
                )
            }
            Change::Protect {
                tenant,
                branch: None,
                protected,
            } => set(&mut self.tenant_to_stay(tenant)?.protected, protected),
            Change::Protect {
                tenant,
                branch: Some(name),
                protected,
            } => {
                let timeline = super::branches::named(self.tenant(tenant)?, &name)?;
                set(&mut self.timeline_mut(tenant, timeline)?.protected, protected)
            }
            Change::SoftDeleteTenant {
                tenant,
                purge_unix_micros,
            } => self.soft_delete_tenant(tenant, purge_unix_micros),
            Change::SoftDeleteBranch {
                tenant,
                timeline,
                purge_unix_micros,
            } => self.soft_delete_branch(tenant, timeline, purge_unix_micros),
            Change::UndeleteTenant { tenant, name } => self.undelete_tenant(tenant, name),
            Change::UndeleteBranch {
                tenant,
                timeline,
                name,
            } => self.undelete_branch(tenant, timeline, name),
            Change::Purge {
                tenant,
                timeline,
                purge_unix_micros,
            } => self.purge(tenant, timeline, purge_unix_micros),
            Change::Token(change) => cluster.tokens.change(change, now),
            Change::Audit(change) => {
                cluster.audit.change(change, now);
                Ok(Outcome::Applied)
            }
            Change::Endpoint(change) => self.change_endpoint(change),
            Change::Lake(change) => self.change_lake(change),
            Change::Encryption(change) => self.change_encryption(change),
            Change::ResetBranch {
                restore,
                discard,
                purge_unix_micros,
            } => self.reset_branch(*restore, discard.then_some(purge_unix_micros)),
            Change::Tagged { tag, command } => self.tagged(tag, *command),
        }
    }

    /// Notes that an operator has placed a tenant's shards, or a timeline, by hand.
    pub(super) fn pin(
        &mut self,
        tenant: TenantId,
        timeline: Option<TimelineId>,
        outcome: Outcome,
    ) -> Applied {
        if self.cluster.is_some() && outcome == Outcome::Applied {
            match timeline {
                Some(timeline) => self.timeline_mut(tenant, timeline)?.pinned = true,
                None => self.tenant_mut(tenant)?.pinned = true,
            }
        }
        Ok(outcome)
    }

    fn node_mut(&mut self, id: NodeId) -> Result<&mut Node, Rejection> {
        self.nodes.get_mut(&id).ok_or(Rejection::UnknownNode(id))
    }

    fn evacuate(&mut self, id: NodeId, evacuation: Option<Evacuation>) -> Applied {
        let node = self.node_mut(id)?;
        if node.lost && evacuation.is_none() {
            return Err(Rejection::Lost(id));
        }
        let draining = evacuation.is_some();
        let new = Node {
            draining,
            evacuation,
            ..node.clone()
        };
        set(node, new)
    }

    fn remove_node(&mut self, id: NodeId) -> Applied {
        let node = self.node_mut(id)?;
        // A lost safekeeper stays on record, so that it cannot come back with its old WAL.
        if node.lost || node.evacuation != Some(Evacuation::Decommission) {
            return Err(Rejection::Invalid("the node is not being decommissioned"));
        }
        if self.loads().get(&id) != Some(&0) {
            return Err(Rejection::NotEmpty);
        }
        self.nodes.remove(&id);
        for secondaries in self
            .tenants
            .values_mut()
            .filter_map(|tenant| tenant.secondaries.as_mut())
        {
            secondaries.retain(|_, node| *node != id);
        }
        Ok(Outcome::Applied)
    }

    fn tagged(&mut self, tag: RequestTag, command: Command) -> Applied {
        let (Command::CreateBranch { tenant, timeline, .. }
        | Command::RestoreBranch { tenant, timeline, .. }) = command
        else {
            return Err(Rejection::Invalid(
                "only creating or restoring a branch takes a request ID",
            ));
        };
        if tag.id.is_empty() || tag.id.len() > MAX_TEXT_BYTES {
            return Err(Rejection::Invalid("a request ID must have 1 to 255 bytes"));
        }
        if self.tenant(tenant)?.requested(&tag.id).is_some() {
            return Ok(Outcome::Unchanged);
        }
        let outcome = self.execute(command)?;
        self.timeline_mut(tenant, timeline)?.request = Some(tag);
        Ok(outcome)
    }
}

fn set_controller(cluster: &mut Cluster, id: u64, member: Option<Member>) -> Applied {
    let controllers = &mut cluster.controllers;
    let Some(member) = member else {
        return Ok(changed(controllers.remove(&id).is_some()));
    };
    if !controllers.contains_key(&id) && controllers.len() >= MAX_CONTROLLERS {
        return Err(Rejection::Invalid(
            "a cluster has at most 7 controllers; remove one first",
        ));
    }
    Ok(changed(controllers.insert(id, member.clone()) != Some(member)))
}
