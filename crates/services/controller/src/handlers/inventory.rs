//! The processes of the cluster with their vitals: the input of `lakebed doctor`, service discovery and the cluster's metrics.

use lakebed_admin::vitals;
use lakebed_controller_core::inventory::{processes, safekeeper_groups};
use lakebed_controller_core::roster;
use lakebed_controller_core::standing::Standing;
use lakebed_proto::v1;

use crate::base::controller::Controller;
use crate::base::environment::unix_micros;

/// Asks the other controllers for their vitals, which Raft's messages do not carry.
pub async fn hear_controllers(controller: &Controller, members: &[v1::ControllerMember]) {
    let others = members
        .iter()
        .filter(|member| member.node_id != controller.config.node_id);
    let hear = async |member: &v1::ControllerMember| {
        if let Ok(info) = controller.probe(&member.address).await
            && info.node_id == member.node_id
        {
            controller.core().roster.record(
                roster::name("controller", info.node_id),
                info.vitals,
                unix_micros(),
            );
        }
    };
    let mut asked = Vec::new();
    for member in others {
        asked.push(hear(member));
    }
    futures::future::join_all(asked).await;
}

/// None unless this controller manages the cluster.
pub fn inventory(controller: &Controller, status: &v1::ControllerStatus) -> Option<v1::Inventory> {
    if !matches!(*controller.standing.borrow(), Standing::Active(_)) {
        return None;
    }
    let (own, state) = (vitals::current(), controller.raft.state());
    let (safekeeper_groups, omitted_groups) = safekeeper_groups(&state);
    let mut core = controller.core();
    core.roster
        .record(roster::name("controller", status.node_id), own, unix_micros());
    let (processes, complete) = processes(&mut core, &state, status);
    drop((core, state));
    let backup = controller.backup.borrow().clone();
    Some(v1::Inventory {
        processes,
        safekeeper_groups,
        omitted_groups,
        clock_unix_micros: unix_micros(),
        backup_age_ms: backup.confirmed.map(|at| at.elapsed().as_millis() as u64),
        backup_error: backup.error.unwrap_or_default(),
        complete,
    })
}
