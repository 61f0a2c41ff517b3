//! `lakebed recover`: a cluster from its object store.
//!
//! ```text
//!  newest backup + running nodes ─► adapt ─► survey WAL and layers ─► restore WAL ─► store the new state ─► controllers
//! ```
//!
//! Nothing changes until the survey has found everything usable. Each later step can be repeated, and the new state is
//! stored last, so an interrupted recovery is completed by the next.

mod rivals;
mod survey;
mod wal;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use lakebed_blobstore::{BlobStore, file_address};
use lakebed_control_client::controller::{Client, version_from_wire, version_to_wire};
use lakebed_control_client::{backups, listing};
use lakebed_placement::recovery::{self, Obstacle};
use lakebed_placement::{Node, NodeRole, State, StateVersion};
use lakebed_proto::v1;
use lakebed_types::{NodeId, TenantId, TimelineId};
use serde_json::json;

use crate::cli::RecoverArgs;
use crate::client::{controller, status, table, told};
use crate::names;
use crate::progress::{Progress, during};
use survey::{Source, Survey};

const POLL: Duration = Duration::from_millis(500);
/// Every running node has sent a heartbeat after this long.
const HEARTBEATS: Duration = Duration::from_millis(2500);
const SURVEY: &str = "finding the last LSN of each branch";

type Name = (TenantId, TimelineId);

/// Recovers the cluster, or shows what that would do.
pub async fn run(args: RecoverArgs, as_json: bool) -> anyhow::Result<()> {
    // Opening it would create it.
    ensure!(
        file_address::directory(&args.from).is_none_or(|directory| directory.is_dir()),
        "{} does not exist",
        args.from
    );
    let store = BlobStore::open(&args.from)?;
    let (newest, mut backup) = read_backup(&store, &args).await?;
    for name in &args.without {
        let found = backup
            .find_tenant(name)
            .or_else(|| backup.find_deleted_tenant(name));
        let id = found
            .with_context(|| format!("--without: the backup has no tenant '{name}'"))?
            .0;
        eprintln!("warning: tenant {name} is left out; its objects stay in tenants/{id}");
        backup.tenants.remove(&id);
    }
    if args.dry_run
        && let Err(error) = controller(&args.client).await
    {
        eprintln!("no controller is reachable, so this shows what the object store alone holds ({error:#})");
        let all = backup
            .tenants
            .iter()
            .flat_map(|(id, tenant)| tenant.timelines.keys().map(|timeline| (*id, *timeline)))
            .collect();
        let survey = during(SURVEY, survey::run(&store, backup, &all)).await?;
        report(&survey, &newest, "dry_run", as_json);
        return Ok(());
    }
    let Some((mut client, adapted, restored)) = meet_nodes(&args, &newest, &backup).await? else {
        eprintln!(
            "the controllers already manage this cluster, and their state is current; nothing was changed"
        );
        if as_json {
            println!(
                "{}",
                json!({ "cluster": newest.cluster, "result": "not_needed", "branches": [] })
            );
        }
        return Ok(());
    };
    rivals::check_safekeepers(&backup, &adapted, &restored).await?;
    let survey = during(SURVEY, survey::run(&store, adapted, &restored)).await?;
    rivals::check_controllers(&store, &newest.cluster).await?;
    if args.dry_run {
        report(&survey, &newest, "dry_run", as_json);
        return Ok(());
    }
    let progress = Progress::reading("restoring WAL on the safekeepers", &store);
    wal::restore(&store, &backup, &survey).await?;
    drop(progress);
    let version = survey.state.version().context("the backup has no version")?;
    let written = backups::write(&store, version, &survey.state.encode()?).await;
    written.context("cannot store the recovered state; if another recovery is running, let it finish")?;
    let request = v1::RecoverRequest {
        store: args.from.clone(),
        state: Some(version_to_wire(version)),
    };
    client.recover(request).await.map_err(told)?;
    report(&survey, &newest, "recovered", as_json);
    Ok(())
}

/// The newest version in the store, and the newest state that can be read.
async fn read_backup(store: &BlobStore, args: &RecoverArgs) -> anyhow::Result<(StateVersion, State)> {
    let mut versions = backups::list(store).await?;
    ensure!(
        !versions.is_empty(),
        "{} has no backup of the controllers' state: check the bucket and prefix. The first release made none; restore its controller's directory instead",
        args.from
    );
    let is_id = |wanted: &String| versions.iter().any(|version| version.cluster == *wanted);
    let (id, tenant) = match &args.cluster {
        Some(wanted) if is_id(wanted) => (Some(wanted), None),
        other => (None, other.as_ref()),
    };
    versions.retain(|version| id.is_none_or(|id| *id == version.cluster));
    let mut found = Vec::new();
    for of_cluster in versions.chunk_by(|a, b| a.cluster == b.cluster) {
        let state = newest_readable(store, of_cluster).await?;
        found.extend(of_cluster.last().cloned().map(|newest| (newest, state)));
    }
    found.retain(|(_, state)| tenant.is_none_or(|name| state.find_tenant(name).is_some()));
    ensure!(
        !found.is_empty(),
        "{} has no cluster with that ID or tenant",
        args.from
    );
    found.retain(|(_, state)| !state.tenants.is_empty());
    if found.len() > 1 {
        let describe = |(version, state): &(StateVersion, State)| {
            let names: Vec<&str> = state
                .tenants
                .values()
                .take(5)
                .map(|tenant| tenant.name.as_str())
                .collect();
            format!("\n  {}: {}", version.cluster, names.join(", "))
        };
        bail!(
            "{} holds several clusters; choose one with --cluster:{}",
            args.from,
            found.iter().map(describe).collect::<String>()
        );
    }
    found.pop().with_context(|| {
        format!(
            "the cluster in {} has no tenants, so there is nothing to recover",
            args.from
        )
    })
}

async fn newest_readable(store: &BlobStore, versions: &[StateVersion]) -> anyhow::Result<State> {
    for version in versions.iter().rev() {
        match backups::read(store, version).await {
            Err(error)
                if error.downcast_ref() == Some(&lakebed_storage_format::control::BackupError::Corrupt) =>
            {
                eprintln!("warning: {error:#}; using the one before, which lacks the last changes");
            }
            read => return read,
        }
    }
    bail!("every backup of the controllers' state is corrupt")
}

/// Adapts the backup to the nodes that contact the controllers. None if they need no recovery.
async fn meet_nodes(
    args: &RecoverArgs,
    newest: &StateVersion,
    backup: &State,
) -> anyhow::Result<Option<(Client, State, BTreeSet<Name>)>> {
    let lost = args
        .lost
        .iter()
        .map(|name| names::safekeeper(backup, name).map(NodeId));
    let (began, lost) = (Instant::now(), lost.collect::<anyhow::Result<_>>()?);
    let _progress = Progress::begin("waiting for the controllers and nodes");
    let mut listening_since = None;
    loop {
        let obstacle = match find_leader(args).await {
            Ok((mut client, status)) => {
                if !is_needed(&mut client, &status, newest).await? {
                    return Ok(None);
                }
                let (mut state, has_heard_all) = (
                    backup.clone(),
                    listening_since.get_or_insert_with(Instant::now).elapsed() >= HEARTBEATS,
                );
                let running = running_nodes(&status);
                let is_complete = backup
                    .nodes
                    .iter()
                    .all(|(id, node)| node.lost || running.contains_key(id));
                match recovery::adapt(&mut state, &running, &lost, newest.epoch + 1) {
                    Ok(restored) if is_complete || has_heard_all => {
                        return Ok(Some((client, state, restored)));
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

fn report(survey: &Survey, version: &StateVersion, result: &str, as_json: bool) {
    let (mut rows, mut out) = (Vec::new(), table(&["TENANT", "BRANCH", "LAST LSN", "WAL"]));
    for branch in &survey.branches {
        let (source, words) = match branch.source {
            Source::Safekeepers => ("safekeepers", "intact on its safekeepers"),
            Source::Store => ("object_store", "from object storage"),
            Source::Lost => (
                "lost",
                "LOST: it starts after the last uploaded WAL of its parent",
            ),
        };
        let lsn = (branch.source != Source::Lost).then_some(branch.last_lsn);
        rows.push(json!({ "tenant": branch.tenant, "branch": branch.name, "timeline": branch.id.1, "deleted": branch.deleted, "last_lsn": lsn, "wal": source }));
        let name = if branch.deleted {
            format!("{} (deleted)", branch.name)
        } else {
            branch.name.clone()
        };
        out.add_row([
            branch.tenant.clone(),
            name,
            lsn.map(|lsn| lsn.to_string()).unwrap_or_default(),
            words.to_owned(),
        ]);
    }
    match as_json {
        true => println!(
            "{}",
            json!({ "cluster": version.cluster, "result": result, "branches": rows })
        ),
        false => println!("{out}"),
    }
    if survey
        .branches
        .iter()
        .any(|branch| branch.source == Source::Store)
    {
        eprintln!("commits after these LSNs were not uploaded; without the safekeepers' disks they are lost");
    }
    match result {
        "dry_run" => eprintln!("dry run of cluster {}: nothing was changed", version.cluster),
        _ => eprintln!(
            "cluster {} is recovered; check `lakebed status`, then start the computes",
            version.cluster
        ),
    }
}
