//! Adding and removing controllers, and giving them a recovered state.

use std::time::Duration;

use lakebed_admin::Health;
use lakebed_auth::Principal;
use lakebed_control_client::controller::{Client, version_from_wire};
use lakebed_control_client::{backups, recoveries};
use lakebed_controller_core::standing::Standing;
use lakebed_placement::replicated::Replicated;
use lakebed_placement::{Change, Member, Rejection};
use lakebed_proto::v1;
use lakebed_storage_format::recovery::Scope;
use lakebed_types::Epoch;
use tonic::Status;

use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::raft_node::MemberChange;
use crate::base::{Result, wire};
use crate::work::Log;

/// Time to replicate a recovered state.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

async fn change_members(controller: &Controller, change: MemberChange) -> Result<()> {
    controller
        .raft
        .change_members(change, PROPOSE_TIMEOUT)
        .await
        .map(drop)
        .map_err(wire::not_proposed)
}

pub async fn add_controller(
    controller: &Controller,
    request: v1::AddControllerRequest,
) -> Result<v1::AddControllerResponse> {
    let id = request.node_id;
    let member = Member {
        address: wire::address(&request.address)?,
        zone: wire::zone(&request.zone)?,
    };
    // Also while a recovery is needed, so that the recovered state is replicated from the start. The revision of an
    // outdated state must not rise, however.
    if let Standing::NeedsRecovery(reason) = controller.checked_standing().await?
        && !controller.raft.state().tenants.is_empty()
    {
        return Err(Status::failed_precondition(reason));
    }
    let _alone = controller.changing_members.lock().await;
    let (format, is_initialized) = {
        let state = controller.raft.state();
        (controller.raft.tables().format(&state), state.cluster.is_some())
    };
    if !is_initialized {
        return Err(wire::rejected(&Rejection::UpgradeIncomplete));
    }
    if request.state_format < format {
        return Err(Status::failed_precondition(format!(
            "controller {id} cannot read state format {format}; upgrade it"
        )));
    }
    let found = controller.probe(&member.address).await;
    let found = found.map_err(|error| {
        Status::failed_precondition(format!("the leader cannot reach controller {id}: {error}"))
    })?;
    if id == 0 || found.node_id != id || !found.empty {
        return Err(Status::failed_precondition(format!(
            "{} is not an empty controller with node_id {id}",
            member.address
        )));
    }
    let status = controller.raft_status();
    if status.voters.contains(&id) || status.learners.contains(&id) {
        let former = controller
            .member(id)
            .map(|former| former.address)
            .unwrap_or_default();
        if controller
            .probe(&former)
            .await
            .is_ok_and(|former| former.node_id == id && !former.empty)
        {
            return Err(Status::failed_precondition(format!(
                "controller {id} is running at {former}; give this one another node_id"
            )));
        }
        // It has lost its directory, and with it its votes and what it had acknowledged.
        change_members(controller, MemberChange::Remove(id)).await?;
    }
    controller.peers.forget(id);
    controller
        .change(Change::SetController {
            id,
            member: Some(member),
        })
        .await?;
    change_members(controller, MemberChange::AddLearner(id)).await?;
    Ok(v1::AddControllerResponse {})
}

pub async fn remove_controller(
    controller: &Controller,
    request: v1::RemoveControllerRequest,
) -> Result<v1::RemoveControllerResponse> {
    let (id, own) = (request.node_id, controller.config.node_id);
    controller.active().await?;
    let alone = controller.changing_members.lock().await;
    let status = controller.raft_status();
    let others: Vec<u64> = status
        .voters
        .iter()
        .copied()
        .filter(|voter| *voter != id)
        .collect();
    let reachable = others
        .iter()
        .filter(|voter| **voter == own || controller.is_working(**voter))
        .count();
    if 2 * reachable <= others.len() {
        return Err(Status::failed_precondition(format!(
            "without controller {id}, {reachable} of {} controllers would be running, which is no majority",
            others.len()
        )));
    }
    if id == own {
        drop(alone);
        let successor = controller
            .hand_over()
            .await
            .and_then(|leader| controller.member(leader));
        let successor = successor
            .ok_or_else(|| Status::unavailable("no other controller took over the leadership; try again"))?;
        let channel = controller.peers.connections.channel(&successor.address).await;
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        return Ok(Client::new(channel)
            .remove_controller(request)
            .await?
            .into_inner());
    }
    if status.voters.contains(&id) || status.learners.contains(&id) {
        change_members(controller, MemberChange::Remove(id)).await?;
    }
    controller.peers.forget(id);
    controller
        .change(Change::SetController { id, member: None })
        .await?;
    Ok(v1::RemoveControllerResponse {})
}

pub async fn recover(controller: &Controller, request: v1::RecoverRequest) -> Result<v1::RecoverResponse> {
    let version = request
        .state
        .as_ref()
        .map(version_from_wire)
        .ok_or_else(|| Status::invalid_argument("the message lacks its field 'state'"))?;
    let is_outdated = matches!(controller.checked_standing().await?, Standing::NeedsRecovery(_));
    {
        let state = controller.raft.state();
        if !is_outdated
            && !state.tenants.is_empty()
            && !state.version().is_some_and(|own| version.is_after(own))
        {
            return Err(Status::failed_precondition(
                "this controller manages tenants and its state is current; nothing was changed",
            ));
        }
    }
    // The caller's address may lead to a copy of the store that this controller would write to.
    let address = controller.backup.borrow().store.clone().unwrap_or(request.store);
    let read = async {
        let store = crate::base::environment::current().open_patient_store(&address)?;
        match recoveries::record(&store, &version.cluster, Epoch::new(version.epoch)).await? {
            Some(record) => Ok((record.scope, Replicated::decode(record.state.as_bytes())?)),
            // The command of an earlier release stores only a backup.
            None => anyhow::Ok((Scope::Cluster, backups::read_whole(&store, &version).await?)),
        }
    };
    let (scope, recovered) = read.await.map_err(|error| {
        Status::failed_precondition(format!(
            "the controller cannot read the recovered state from {address}; check that address and its credentials: {error:#}"
        ))
    })?;
    // A member that is down must not block a recovery. If it is older, it stops at the entry until it is upgraded.
    let (format, status) = (recovered.format(), controller.raft_status());
    let is_older = |id: &&u64| {
        controller.peers.is_reachable(**id) && controller.peers.format(**id).is_some_and(|own| own < format)
    };
    if let Some(id) = status.voters.iter().chain(&status.learners).find(is_older) {
        return Err(Status::failed_precondition(format!(
            "controller {id} cannot read state format {format}; upgrade it, and run this command again"
        )));
    }
    if scope == Scope::Tenants {
        let add = Change::add_recovered(recovered).map_err(|error| Status::internal(error.to_string()))?;
        Log::of(controller).propose(add).await?;
        controller.backed_up().await;
        return Ok(v1::RecoverResponse {});
    }
    let install =
        Change::install_recovered(recovered).map_err(|error| Status::internal(error.to_string()))?;
    controller.initialize().await?;
    controller
        .raft
        .propose(install.into(), RECOVERY_TIMEOUT)
        .await
        .map_err(wire::not_proposed)?;
    tracing::info!(cluster = version.cluster, %version, "the controllers' state was recovered from object storage");
    controller.core().nodes.clear_objections();
    controller.check_store_again();
    let mut standing = controller.standing.subscribe();
    let active = standing.wait_for(|standing| *standing == Standing::Active(version.epoch));
    if tokio::time::timeout(PROPOSE_TIMEOUT, active).await.is_err() {
        return Err(Status::unavailable(
            "the state was recovered, but the controller does not manage the cluster yet; see `lakebed status`",
        ));
    }
    Ok(v1::RecoverResponse {})
}

pub fn get_member(controller: &Controller, reader: &Principal) -> v1::MemberInfo {
    // The last measurement may be old, or stuck on the disk.
    let problem = match controller.health() {
        Health::Ok => String::new(),
        Health::Unavailable(problem) => crate::base::wire::bounded(&problem),
    };
    let vitals = lakebed_admin::vitals::current().map(|vitals| v1::Vitals { problem, ..vitals });
    v1::MemberInfo {
        node_id: controller.config.node_id,
        process: controller.process,
        empty: controller.raft_status().voters.is_empty(),
        leader_id: controller.known_leader(),
        vitals: vitals.filter(|_| reader.sees(None)),
    }
}
