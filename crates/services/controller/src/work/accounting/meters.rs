//! Reads the meters of all safekeepers, pageservers and agents.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use lakebed_controller_core::inventory::role_name;
use lakebed_controller_core::roster::name;
use lakebed_meter::HOUR_MICROS;
use lakebed_proto::v1;
use lakebed_proto::v1::meters_client::MetersClient;
use lakebed_types::{NodeId, TenantId};

use super::{MAX_RESPONSE_BYTES, failure};
use crate::base::accounting::activity::{Activity, Source};
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::lock;
use crate::work::status::cluster_status;

const TIMEOUT: Duration = Duration::from_secs(5);

const AT_A_TIME: usize = 64;

/// The nodes that have a meter, with their addresses unless they are down. Notes those that have left since the last call.
pub(crate) fn nodes(controller: &Arc<Controller>) -> BTreeMap<(Source, String), Option<String>> {
    let (status, mut nodes) = (cluster_status(controller, true).0, BTreeMap::new());
    for node in status.nodes.iter().filter(|node| !node.lost) {
        let place = node.node.clone().unwrap_or_default();
        let address = (!controller.condition(NodeId(place.node_id)).is_down()).then_some(place.address);
        nodes.insert(
            (Source::Storage, name(role_name(node.role()), place.node_id)),
            address,
        );
    }
    let agents = controller.core().agents.list();
    for agent in agents {
        nodes.insert(
            (Source::Agent, name("agent", agent.name)),
            agent.alive.then_some(agent.address),
        );
    }
    if !controller.core().agents.is_new() {
        let mut roster = lock(&controller.accounting.roster);
        let before = std::mem::replace(&mut roster.present, nodes.keys().cloned().collect());
        let departed = before.into_iter().filter(|node| !nodes.contains_key(node));
        roster
            .departed
            .extend(departed.map(|(source, node)| (source, (node, unix_micros()))));
    }
    nodes
}

/// The activity of these tenants, or without any of all, in the present hour and so many before it.
pub(crate) async fn read(controller: &Arc<Controller>, tenants: &[TenantId], hours: u32) -> Activity {
    let mut activity = Activity::since((unix_micros() / HOUR_MICROS - i64::from(hours)) * HOUR_MICROS);
    let nodes = nodes(controller);
    let sources: BTreeSet<_> = nodes.keys().map(|(source, _)| *source).collect();
    if controller.core().agents.is_new() {
        activity.add_gap(
            Source::Agent,
            i64::MAX,
            "the leader is new, and may not know all agents yet",
        );
    } else if !sources.contains(&Source::Agent) {
        activity.add_gap(
            Source::Agent,
            i64::MAX,
            "only agents count it, and none is running",
        );
    }
    for (source, (node, time)) in &lock(&controller.accounting.roster).departed {
        activity.add_gap(*source, *time, &format!("{node} has left the cluster"));
    }
    let mut request = v1::ReadMeterRequest::default();
    request.tenants = tenants.iter().map(|id| id.0.to_vec().into()).collect();
    request.since_unix_micros = activity.since;
    let mut calls = Vec::new();
    for ((source, node), address) in nodes {
        let call = read_one(controller, source, address, request.clone());
        calls.push(async move { (source, node, call.await) });
    }
    let mut readings = futures::stream::iter(calls).buffered(AT_A_TIME);
    while let Some((source, node, reading)) = readings.next().await {
        match reading {
            Ok(reading) => activity.add(source, &node, &reading),
            Err(reason) => activity.add_gap(source, i64::MAX, &format!("{node} {reason}")),
        }
    }
    activity
}

async fn read_one(
    controller: &Controller,
    source: Source,
    address: Option<String>,
    request: v1::ReadMeterRequest,
) -> Result<v1::MeterReading, &'static str> {
    let connections = match source {
        Source::Storage => &controller.nodes,
        Source::Agent => &controller.endpoints.connections,
    };
    let call = async |channel| {
        MetersClient::new(channel)
            .max_decoding_message_size(MAX_RESPONSE_BYTES)
            .read_meter(request)
            .await
    };
    let address = address.ok_or("is down")?;
    connections
        .call(&address, TIMEOUT, call)
        .await
        .map_err(|error| failure(&error))
}
