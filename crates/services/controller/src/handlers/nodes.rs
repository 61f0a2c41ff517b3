//! Heartbeats, and what operators do to safekeepers and pageservers.

use lakebed_blobstore::address::is_same_store;
use lakebed_control_client::controller::{version_from_wire, version_to_wire};
use lakebed_controller_core::balance::shards::preview;
use lakebed_controller_core::health::Process;
use lakebed_controller_core::inventory::role_name;
use lakebed_controller_core::nodes::protocol_in_use;
use lakebed_controller_core::roster;
use lakebed_controller_core::standing::Standing;
use lakebed_placement::versions::POSTGRES_19_FORMAT;
use lakebed_placement::{Change, Command, Evacuation, NodeRole, Rejection};
use lakebed_proto::v1;
use lakebed_transport::version::{OLDEST_PROTOCOL, POSTGRES_19_PROTOCOL, PROTOCOL, negotiate};
use lakebed_types::NodeId;
use tonic::Status;

use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::environment::unix_micros;
use crate::base::{Result, wire};
use crate::work::{Log, Views};

/// The longest store address or problem in a heartbeat.
const MAX_TEXT_BYTES: usize = 2048;

pub async fn register_node(
    controller: &Controller,
    mut report: v1::RegisterNodeRequest,
) -> Result<v1::RegisterNodeResponse> {
    let log = Log::of(controller);
    if report.node_id == 0 {
        return Err(Status::invalid_argument("node_id is 0"));
    }
    let node = NodeId(report.node_id);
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
    if report.protocol < POSTGRES_19_PROTOCOL && log.format() >= POSTGRES_19_FORMAT {
        return Err(Status::failed_precondition(
            "that build does not support Postgres 19, which this cluster uses; upgrade the node",
        ));
    }
    let seen = report.seen.as_ref().map(version_from_wire);
    // If the store is unreachable, only heartbeats can tell a new leader that it is outdated, before it acts.
    if controller.standing_other_than(&[Standing::Follower]).await? == Standing::Checking {
        controller.decide(|core, state| core.nodes.heartbeat(state, report.clone(), seen.as_ref(), false))?;
        controller.checked_standing().await?;
    }
    let store = controller.backup.borrow().store.clone();
    if let Some(store) =
        store.filter(|store| !report.store.is_empty() && !is_same_store(store, &report.store))
    {
        report.problem = format!(
            "its object store is {}, but the cluster's is {store}; correct its `store`",
            report.store
        );
    }
    let name = roster::name(role_name(report.role()), node);
    let needs_recovery = controller.needs_recovery().is_some();
    let (registration, is_first) = controller.decide(|core, state| {
        let admission = core
            .nodes
            .heartbeat(state, report, seen.as_ref(), needs_recovery)?;
        if !admission.is_impostor {
            core.roster.record(name, vitals, received);
        }
        let is_first = state
            .cluster
            .as_ref()
            .is_none_or(|cluster| cluster.store.is_none());
        Ok::<_, Status>((admission.registration, is_first))
    })?;
    if is_first {
        controller.store_checked().await;
    }
    postpone_if_outdated(controller, controller.judge()).await?;
    if let Some(registration) = registration {
        propose_for_node(controller, registration).await?;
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
        propose_for_node(controller, Change::SetZone { node, zone }.into()).await?;
    }
    let state = controller.raft.state();
    Ok(v1::RegisterNodeResponse {
        protocol: protocol_in_use(&state),
        state: state.version().map(version_to_wire),
    })
}

/// Not a refusal: the node keeps running, and is admitted after the recovery.
async fn postpone_if_outdated(controller: &Controller, standing: Standing) -> Result<()> {
    if let Standing::NeedsRecovery(reason) = standing {
        controller.confirm_leadership().await?;
        return Err(Status::unavailable(reason));
    }
    Ok(())
}

/// [`Log::propose`] would refuse while the published standing lags behind a recovery, and the node would exit.
async fn propose_for_node(controller: &Controller, command: Command) -> Result<()> {
    postpone_if_outdated(controller, controller.checked_standing().await?).await?;
    let proposed = controller.raft.propose(command, PROPOSE_TIMEOUT).await;
    proposed.map(drop).map_err(wire::not_proposed)
}

pub async fn report_health(controller: &Controller, report: v1::HealthReport) -> Result<v1::HealthOrders> {
    let process = Process::parse(&report.role, &report.id);
    let process = process.ok_or_else(|| Status::invalid_argument("the report has no valid role and ID"))?;
    controller.active().await?;
    Ok(controller.core().health.report(&process, report))
}

pub async fn drain_safekeeper(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::DrainSafekeeperRequest,
) -> Result<v1::DrainSafekeeperResponse> {
    let v1::DrainSafekeeperRequest {
        node_id,
        draining,
        lost,
    } = request;
    let node = NodeId(node_id);
    if lost {
        views.check_silent(node).await?;
    }
    log.commit(Command::DrainSafekeeper { node, draining, lost })
        .await?;
    tracing::info!(%node, draining, lost, "safekeeper decommissioning state changed");
    Ok(v1::DrainSafekeeperResponse {})
}

pub async fn drain_node(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::DrainNodeRequest,
) -> Result<v1::RegisteredNode> {
    let evacuation = request.draining.then_some(Evacuation::Drain);
    evacuate(log, views, NodeId(request.node_id), evacuation).await
}

pub async fn decommission_node(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::DecommissionNodeRequest,
) -> Result<v1::RegisteredNode> {
    let node = NodeId(request.node_id);
    let role = log
        .look(|state| Ok(state.nodes.get(&node).map(|known| known.role)))
        .await?;
    if request.lost {
        views.check_silent(node).await?;
        if role == Some(NodeRole::Safekeeper) {
            log.propose(Command::DrainSafekeeper {
                node,
                draining: true,
                lost: true,
            })
            .await?;
        }
    }
    evacuate(log, views, node, Some(Evacuation::Decommission)).await
}

async fn evacuate(
    log: Log<'_>,
    views: Views<'_>,
    node: NodeId,
    evacuation: Option<Evacuation>,
) -> Result<v1::RegisteredNode> {
    log.propose(Change::Evacuate { node, evacuation }).await?;
    tracing::info!(%node, ?evacuation, "a node's evacuation state changed");
    let nodes = {
        let state = log.state();
        views.node_reports(&state).list(&state, true)
    };
    let found = nodes
        .into_iter()
        .find(|known| known.node.as_ref().is_some_and(|at| at.node_id == node.0));
    log.backed_up().await;
    found.ok_or_else(|| wire::rejected(&Rejection::UnknownNode(node)))
}

pub async fn rebalance(
    log: Log<'_>,
    views: Views<'_>,
    request: v1::RebalanceRequest,
) -> Result<v1::RebalanceResponse> {
    let moves = log.look(|state| {
        let planned = preview(&views.shard_loads(), state, &views.conditions(state)).into_iter();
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
        log.propose(Change::SetRebalancing { rebalancing: true }).await?;
    }
    Ok(v1::RebalanceResponse { moves })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ControllerConfig;

    #[tokio::test]
    async fn a_node_is_not_refused_between_a_recovery_and_the_leaders_new_standing() {
        let home = tempfile::tempdir().unwrap();
        let mut config = ControllerConfig::new(1, home.path().join("c"), "127.0.0.1:0".parse().unwrap());
        config.raft_tick_ms = 1;
        let controller = Controller::open(config).unwrap();
        controller
            .raft
            .status()
            .wait_for(|status| status.in_charge)
            .await
            .unwrap();
        controller.initialize().await.unwrap();
        controller
            .change(Change::SetStore {
                store: "memory:".to_owned(),
            })
            .await
            .unwrap();
        let report = v1::RegisterNodeRequest {
            node_id: 1,
            role: v1::NodeRole::Safekeeper.into(),
            address: "127.0.0.1:1".to_owned(),
            incarnation: 1,
            protocol: PROTOCOL,
            oldest_protocol: OLDEST_PROTOCOL,
            ..Default::default()
        };
        controller
            .standing
            .send_replace(Standing::NeedsRecovery("outdated".to_owned()));
        let postponed = register_node(&controller, report.clone()).await.unwrap_err();
        assert_eq!(
            (postponed.code(), postponed.message()),
            (tonic::Code::Unavailable, "outdated")
        );
        controller.standing.send_replace(Standing::Active(0));
        register_node(&controller, report).await.unwrap();
        assert!(controller.raft.state().nodes.contains_key(&NodeId(1)));
    }
}
