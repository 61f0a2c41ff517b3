//! Heartbeats, and what operators do to safekeepers and pageservers.

use lakebed_blobstore::address::is_same_store;
use lakebed_control_client::controller::version_to_wire;
use lakebed_placement::repair::rebalance_preview;
use lakebed_placement::{Change, Command, Evacuation, Node, NodeRole, Rejection};
use lakebed_proto::v1;
use lakebed_transport::version::{EPOCH_PROTOCOL, OLDEST_PROTOCOL, PROTOCOL, negotiate};
use lakebed_types::NodeId;
use tonic::Status;

use super::Service;
use super::inventory::role_name;
use crate::heartbeats::{self, MAX_NODES};
use crate::leader::Standing;
use crate::raft_node::unix_micros;
use crate::{lock, roster, wire};

/// The longest store address or problem in a heartbeat.
const MAX_TEXT_BYTES: usize = 2048;

impl Service {
    pub(super) async fn register_node(
        &self,
        mut report: v1::RegisterNodeRequest,
    ) -> Result<v1::RegisterNodeResponse, Status> {
        if report.node_id == 0 {
            return Err(Status::invalid_argument("node_id is 0"));
        }
        let (node, incarnation) = (NodeId(report.node_id), report.incarnation);
        let (vitals, received) = (report.vitals.take(), unix_micros());
        let (role, address, zone) = (
            wire::role(report.role)?,
            wire::address(&report.address)?,
            wire::zone(&report.zone)?,
        );
        if report.store.len() > MAX_TEXT_BYTES || report.version.len() > MAX_TEXT_BYTES {
            return Err(Status::invalid_argument(format!(
                "a store address or version has at most {MAX_TEXT_BYTES} bytes"
            )));
        }
        report
            .problem
            .truncate(report.problem.floor_char_boundary(MAX_TEXT_BYTES));
        if negotiate(report.oldest_protocol, report.protocol).is_none() {
            return Err(Status::failed_precondition(format!(
                "it speaks protocol versions {} to {}, and the controllers {OLDEST_PROTOCOL} to {PROTOCOL}; upgrade the controllers first, one release at a time",
                report.oldest_protocol, report.protocol
            )));
        }
        let controller = &self.0;
        controller.checked_standing().await?;
        if report.protocol < EPOCH_PROTOCOL
            && heartbeats::protocol_in_use(&controller.raft.state()) >= EPOCH_PROTOCOL
        {
            return Err(Status::failed_precondition(
                "a recovery has moved this cluster's objects to where that release does not look; upgrade the node",
            ));
        }
        // Not a refusal: it is admitted once the other process has fallen silent.
        if let Some(rival) = controller.heartbeats.rival(&report) {
            return Err(Status::unavailable(format!(
                "the pageserver at {rival} also has node_id {node}; give each node its own"
            )));
        }
        let (objection, is_known, is_impostor, is_first) = {
            let state = controller.raft.state();
            let known = state.nodes.get(&node);
            let is_same = |known: &Node| {
                (known.role, &known.address, known.incarnation) == (role, &address, incarnation)
            };
            let is_other = |known: &Node| {
                known.lost
                    || known.role != role
                    || role == NodeRole::Safekeeper && known.incarnation != incarnation
            };
            (
                heartbeats::objection(&state, &report),
                known.is_some_and(is_same) && !state.shares_address(node),
                known.is_some_and(is_other),
                state
                    .cluster
                    .as_ref()
                    .is_none_or(|cluster| cluster.store.is_none()),
            )
        };
        let store = controller.backup.borrow().store.clone();
        if let Some(store) =
            store.filter(|store| !report.store.is_empty() && !is_same_store(store, &report.store))
        {
            report.problem = format!(
                "its object store is {}, but the cluster's is {store}; correct its `store`",
                report.store
            );
        }
        // A node that is about to be refused must not keep the real one alive.
        let is_counted = !is_impostor || objection.is_some() || controller.needs_recovery().is_some();
        if is_counted && !controller.heartbeats.record(&report, objection) {
            return Err(Status::resource_exhausted(format!(
                "a cluster has at most {MAX_NODES} nodes"
            )));
        }
        if !is_impostor {
            lock(&controller.roster).record(roster::name(role_name(report.role()), node), vitals, received);
        }
        if is_first {
            controller.store_checked().await;
        }
        // Not a refusal: the node keeps running, and is admitted after the recovery.
        if let Standing::NeedsRecovery(reason) = controller.judge() {
            return Err(Status::unavailable(reason));
        }
        if !is_known {
            self.propose(Command::RegisterNode {
                node,
                role,
                address: address.clone(),
                incarnation,
            })
            .await?;
            tracing::info!(%node, ?role, address, "node registered");
            controller
                .audit_own(
                    "RegisterNode",
                    &format!("node_id={node} role={role:?} address={address:?}"),
                    None,
                )
                .await;
        }
        controller.finish_upgrade().await?;
        let has_moved = {
            let state = controller.raft.state();
            state.cluster.is_some() && state.zone(node) != zone
        };
        if has_moved {
            self.propose(Change::SetZone { node, zone }).await?;
        }
        let state = controller.raft.state();
        Ok(v1::RegisterNodeResponse {
            protocol: heartbeats::protocol_in_use(&state),
            state: state.version().map(version_to_wire),
        })
    }

    pub(super) async fn drain_safekeeper(
        &self,
        request: v1::DrainSafekeeperRequest,
    ) -> Result<v1::DrainSafekeeperResponse, Status> {
        let v1::DrainSafekeeperRequest {
            node_id,
            draining,
            lost,
        } = request;
        let node = NodeId(node_id);
        self.0.active().await?;
        if lost {
            self.check_silent(node)?;
        }
        self.commit(Command::DrainSafekeeper { node, draining, lost })
            .await?;
        tracing::info!(%node, draining, lost, "safekeeper decommissioning state changed");
        Ok(v1::DrainSafekeeperResponse {})
    }

    fn check_silent(&self, node: NodeId) -> Result<(), Status> {
        // Another node may have taken over its address.
        let has_address = self.0.raft.state().address(node).is_some();
        let was_heard = self.0.heartbeats.last(node).1.is_some();
        match has_address && was_heard && !self.0.heartbeats.condition(node).is_down() {
            true => Err(Status::failed_precondition(format!(
                "node {node} sent a heartbeat recently, so it is not lost: leave out --lost, or stop it and try again once `lakebed status` shows it as down"
            ))),
            false => Ok(()),
        }
    }

    pub(super) async fn drain_node(
        &self,
        request: v1::DrainNodeRequest,
    ) -> Result<v1::RegisteredNode, Status> {
        self.evacuate(
            NodeId(request.node_id),
            request.draining.then_some(Evacuation::Drain),
        )
        .await
    }

    pub(super) async fn decommission_node(
        &self,
        request: v1::DecommissionNodeRequest,
    ) -> Result<v1::RegisteredNode, Status> {
        let node = NodeId(request.node_id);
        let role = self
            .look(|state| Ok(state.nodes.get(&node).map(|known| known.role)))
            .await?;
        if request.lost {
            self.check_silent(node)?;
            if role == Some(NodeRole::Safekeeper) {
                self.propose(Command::DrainSafekeeper {
                    node,
                    draining: true,
                    lost: true,
                })
                .await?;
            }
        }
        self.evacuate(node, Some(Evacuation::Decommission)).await
    }

    async fn evacuate(
        &self,
        node: NodeId,
        evacuation: Option<Evacuation>,
    ) -> Result<v1::RegisteredNode, Status> {
        self.propose(Change::Evacuate { node, evacuation }).await?;
        tracing::info!(%node, ?evacuation, "a node's evacuation state changed");
        let found = self
            .nodes(&self.0.raft.state())
            .into_iter()
            .find(|known| known.node.as_ref().is_some_and(|at| at.node_id == node.0));
        self.0.backed_up().await;
        found.ok_or_else(|| wire::rejected(&Rejection::UnknownNode(node)))
    }

    pub(super) async fn rebalance(
        &self,
        request: v1::RebalanceRequest,
    ) -> Result<v1::RebalanceResponse, Status> {
        let moves = self.look(|state| {
            let planned = rebalance_preview(state, &self.0.heartbeats.conditions(state)).into_iter();
            let moves = planned.map(|planned| v1::PlannedMove {
                tenant: state
                    .tenants
                    .get(&planned.tenant)
                    .map(|tenant| tenant.name.to_string())
                    .unwrap_or_default(),
                shard: planned.shard.index().into(),
                from: planned.from.0,
                to: planned.to.0,
            });
            Ok(moves.collect())
        });
        let moves = moves.await?;
        if !request.dry_run {
            self.propose(Change::SetRebalancing { rebalancing: true }).await?;
        }
        Ok(v1::RebalanceResponse { moves })
    }
}
