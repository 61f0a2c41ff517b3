//! The controllers and nodes that are to take the recovered data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use lakebed_blobstore::{address, file_address};
use lakebed_control_client::controller::{Client, version_from_wire};
use lakebed_control_client::listing;
use lakebed_placement::recovery::Obstacle;
use lakebed_placement::versions::POSTGRES_19_FORMAT;
use lakebed_placement::{Node, NodeRole, StateVersion};
use lakebed_proto::v1;
use lakebed_storage_format::recovery::Scope;
use lakebed_transport::version::{BRANCH_VERSION_PROTOCOL, EPOCH_PROTOCOL, POSTGRES_19_PROTOCOL};
use lakebed_types::{NodeId, TenantId};

use super::attempt::Placement;
use super::backup::Backup;
use crate::cli::RecoverArgs;
use crate::client::{controller, status, told};
use crate::names;
use crate::progress::Progress;

const POLL: Duration = Duration::from_millis(500);
/// Every running node has sent a heartbeat after this long.
const HEARTBEATS: Duration = Duration::from_millis(2500);

/// See the module header.
pub struct Site {
    pub leader: Client,
    /// The nodes that have contacted it.
    pub running: BTreeMap<NodeId, Node>,
    pub placement: Placement,
}

/// Fits the backup to the nodes that contact the controllers. None if those need no recovery.
pub async fn meet(
    args: &RecoverArgs,
    backup: &Backup,
    without: &BTreeSet<TenantId>,
) -> anyhow::Result<Option<Site>> {
    let lost = args
        .lost
        .iter()
        .map(|name| names::safekeeper(&backup.state, name).map(NodeId));
    let (began, mut lost) = (Instant::now(), lost.collect::<anyhow::Result<BTreeSet<_>>>()?);
    let _progress = Progress::begin("waiting for the controllers and nodes");
    let mut listening_since = None;
    loop {
        let obstacle = match find_leader(args).await {
            Ok((mut leader, status)) => {
                if backup.scope == Scope::Cluster && !is_needed(&mut leader, &status, &backup.version).await?
                {
                    return Ok(None);
                }
                let running = running_nodes(&status);
                if backup.scope == Scope::Tenants {
                    lost = lost_since(backup, &status, &lost);
                }
                let has_heard_all = listening_since.get_or_insert_with(Instant::now).elapsed() >= HEARTBEATS
                    || backup
                        .state
                        .nodes
                        .iter()
                        .all(|(id, node)| node.lost || running.contains_key(id));
                match Placement::new(backup, without, &running, &lost) {
                    Ok(mut placement) if has_heard_all => {
                        let (needed, feature) = match placement.state.has_branch_versions() {
                            _ if backup.tables.format(&backup.state) >= POSTGRES_19_FORMAT => {
                                (POSTGRES_19_PROTOCOL, "Postgres 19")
                            }
                            true => (BRANCH_VERSION_PROTOCOL, "branches of another Postgres version"),
                            false => (0, ""),
                        };
                        ensure!(
                            status.waiting_nodes.iter().all(|node| node.protocol >= needed),
                            "a node's release does not support this cluster's {feature}; upgrade all nodes. Nothing was changed"
                        );
                        let store = check_nodes(&args.from, &status, !placement.restored.is_empty())?;
                        placement
                            .state
                            .cluster
                            .iter_mut()
                            .for_each(|cluster| cluster.store = Some(store.clone()));
                        return Ok(Some(Site {
                            leader,
                            running,
                            placement,
                        }));
                    }
                    Ok(_) => None,
                    Err(
                        obstacle @ (Obstacle::Silent(_)
                        | Obstacle::NoPageserver
                        | Obstacle::TooFewSafekeepers(_)),
                    ) => Some(obstacle.into()),
                    Err(obstacle) => bail!("{obstacle}. Nothing was changed"),
                }
            }
            Err(error) => Some(error),
        };
        if let Some(obstacle) = obstacle.filter(|_| began.elapsed().as_secs() >= args.wait) {
            bail!("{obstacle:#}. Nothing was changed");
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The safekeepers of tenants that were left out, which are `declared` lost or which the cluster no longer has.
fn lost_since(
    backup: &Backup,
    status: &v1::ControllerStatus,
    declared: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let members = status.nodes.iter().filter(|node| !node.lost);
    let members: BTreeSet<_> = members
        .filter_map(|node| Some((node.node.as_ref()?.node_id, node.incarnation)))
        .collect();
    let former = backup.state.nodes.iter().filter(|(id, node)| {
        node.role == NodeRole::Safekeeper
            && (declared.contains(id) || !members.contains(&(id.0, node.incarnation)))
    });
    former.map(|(id, _)| *id).collect()
}

pub fn is_same_store(a: &str, b: &str) -> bool {
    let directory = |address| file_address::directory(address)?.canonicalize().ok();
    address::is_same_store(a, b) || directory(a).is_some_and(|a| Some(a) == directory(b))
}

/// Refuses a site that would write to another store, or not find the recovered objects. Returns its own address for the store.
fn check_nodes(from: &str, status: &v1::ControllerStatus, moves: bool) -> anyhow::Result<String> {
    let nodes = status
        .waiting_nodes
        .iter()
        .map(|node| (format!("node {}", node.node_id), &node.store));
    for (user, store) in nodes.chain([("the controller".to_owned(), &status.store)]) {
        ensure!(
            store.is_empty() || is_same_store(store, from),
            "{user} uses the object store {store}, but --from is {from}; correct one of them. Nothing was changed"
        );
    }
    if let Some(old) = status
        .waiting_nodes
        .iter()
        .find(|node| moves && node.protocol < EPOCH_PROTOCOL)
    {
        bail!(
            "node {} runs an earlier release, which would not find the recovered objects; upgrade it. Nothing was changed",
            old.node_id
        );
    }
    Ok(if status.store.is_empty() {
        from
    } else {
        &status.store
    }
    .to_owned())
}

async fn find_leader(args: &RecoverArgs) -> anyhow::Result<(Client, v1::ControllerStatus)> {
    let (_, mut client) = controller(&args.client).await?;
    let status = status::get(&mut client).await?;
    let problem = status
        .problems
        .first()
        .map_or("the controllers have no leader", |problem| &problem.what);
    ensure!(status.leader_id == status.node_id, "{problem}");
    Ok((client, status))
}

/// Whether the controllers are empty or outdated. Refuses to replace a state that the backup does not supersede.
async fn is_needed(
    client: &mut Client,
    status: &v1::ControllerStatus,
    newest: &StateVersion,
) -> anyhow::Result<bool> {
    let own = status.state.as_ref().map(version_from_wire);
    if own.as_ref().is_some_and(|own| newest.is_after(own)) {
        return Ok(true);
    }
    let is_same_cluster = own.as_ref().is_some_and(|own| own.cluster == newest.cluster);
    if !status.needs_recovery.is_empty() {
        ensure!(
            !own.is_some_and(|own| own.is_after(newest)),
            "the newest backup in this store is older than the controllers' own state; check that --from is the store in use. Nothing was changed"
        );
        return Ok(true);
    }
    if is_same_cluster {
        return Ok(false);
    }
    let mut is_empty = true;
    for deleted in [false, true] {
        match listing::tenants(client, deleted).await {
            Ok(tenants) => is_empty &= tenants.is_empty(),
            // It has found out meanwhile.
            Err(refusal) if refusal.code() == tonic::Code::FailedPrecondition => return Ok(true),
            Err(error) => return Err(told(error)),
        }
    }
    ensure!(
        is_empty,
        "these controllers manage another cluster; check --connect and --from. Nothing was changed"
    );
    Ok(true)
}

fn running_nodes(status: &v1::ControllerStatus) -> BTreeMap<NodeId, Node> {
    let node = |report: &v1::RegisterNodeRequest| Node {
        role: if report.role() == v1::NodeRole::Safekeeper {
            NodeRole::Safekeeper
        } else {
            NodeRole::Pageserver
        },
        address: report.address.clone(),
        incarnation: report.incarnation,
        draining: false,
        lost: false,
        zone: report.zone.clone(),
        evacuation: None,
    };
    status
        .waiting_nodes
        .iter()
        .map(|report| (NodeId(report.node_id), node(report)))
        .collect()
}
