//! How far a branch's WAL has come, from its compute to object storage.

use axum::Json;
use axum::extract::{Path, State};
use lakebed_proto::v1::{self, EndpointMode};
use lakebed_types::Lsn;
use serde::Serialize;
use utoipa::ToSchema;

use super::inspect::Inspected;
use super::problem::Problem;
use super::values::BranchPath;
use super::{Answer, Api};
use crate::base::wire::values::text;

super::rules::routes! {
    get_wal: GetSafekeepers,
}

/// The steps of a branch's WAL. The nodes are asked at slightly different moments, so a lag is approximate under load.
#[derive(Serialize, ToSchema)]
struct Wal {
    /// Null unless the primary endpoint runs.
    compute: Option<WalCompute>,
    /// What is committed; its lag is behind the compute.
    quorum: WalStep,
    safekeepers: Vec<WalSafekeeper>,
    shards: Vec<WalShard>,
    /// The WAL in object storage; its lag is behind the quorum.
    uploaded: WalStep,
}

/// How far one step is. A field is null if a node did not respond.
#[derive(Serialize, ToSchema)]
struct WalStep {
    lsn: Option<String>,
    lag_bytes: Option<u64>,
}

impl WalStep {
    fn behind(ahead: Option<u64>, lsn: Option<u64>) -> WalStep {
        WalStep {
            lsn: lsn.map(|lsn| Lsn(lsn).to_string()),
            lag_bytes: ahead.zip(lsn).map(|(ahead, lsn)| ahead.saturating_sub(lsn)),
        }
    }
}

/// The compute that writes the WAL.
#[derive(Serialize, ToSchema)]
struct WalCompute {
    endpoint: String,
    /// The end of the WAL that Postgres has generated.
    insert_lsn: Option<String>,
    error: Option<String>,
}

/// One safekeeper's part.
#[derive(Serialize, ToSchema)]
struct WalSafekeeper {
    id: u64,
    /// What is on its disk; the lag is behind the quorum.
    flushed: WalStep,
    error: Option<String>,
}

/// One shard's part.
#[derive(Serialize, ToSchema)]
struct WalShard {
    index: u32,
    /// Its pageserver.
    node: u64,
    /// What it can serve; the lag is behind the quorum.
    ingested: WalStep,
    /// Its layers in object storage; the lag is behind what it has ingested.
    uploaded: WalStep,
    error: Option<String>,
}

/// Show how far a branch's WAL has come: compute, quorum, shards and object storage.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}/wal", tag = "branches", params(BranchPath), responses((status = 200, description = "Its WAL", body = Wal)))]
async fn get_wal(State(api): State<Api>, Path(path): Path<BranchPath>) -> Answer<Wal> {
    let branch = api.branch(path).await?;
    let endpoints = api.running_endpoints(&branch).await?;
    let primary = endpoints
        .first()
        .filter(|first| first.mode() == EndpointMode::Primary);
    // The compute is the slowest to respond. The others follow together, so that their LSNs are comparable.
    let compute = match primary {
        Some(primary) => Some((
            primary.name.clone(),
            api.inspect_compute(primary, Vec::new()).await,
        )),
        None => None,
    };
    let safekeepers = async {
        let request = v1::GetSafekeepersRequest {
            tenant: branch.tenant_name.clone(),
            branch: branch.name.clone(),
        };
        Ok::<_, Problem>(api.client().await?.get_safekeepers(request).await?.into_inner())
    };
    let timeline = branch.timeline.clone().unwrap_or_default();
    let shards = api.inspect_shards(&timeline, &branch.shards, v1::InspectShardRequest::default());
    let (safekeepers, shards) = tokio::join!(safekeepers, shards);
    Ok(Json(steps(compute, safekeepers?.safekeepers, shards)))
}

fn steps(
    compute: Option<(String, Result<v1::ComputeInspection, String>)>,
    mut safekeepers: Vec<v1::SafekeeperInfo>,
    shards: Vec<Inspected>,
) -> Wal {
    let known = |lsn: u64| (lsn != 0).then_some(lsn);
    safekeepers.retain(|safekeeper| !safekeeper.leaving);
    let highest = |lsn: fn(&v1::SafekeeperInfo) -> u64| safekeepers.iter().map(lsn).max().and_then(known);
    let seen = compute.as_ref().and_then(|(_, seen)| seen.as_ref().ok());
    let (inserted, acknowledged) = seen.map_or((None, None), |seen| {
        (known(seen.insert_lsn), known(seen.commit_lsn))
    });
    let commit = highest(|safekeeper| safekeeper.commit_lsn).max(acknowledged);
    let shard = |Inspected { index, node, result }| {
        let figures = result.as_ref().ok().and_then(|seen| seen.timelines.first());
        let ingested = figures.map(|figures| figures.last_record_lsn);
        let stopped = figures.and_then(|figures| text(figures.stopped.clone()));
        WalShard {
            index,
            node,
            ingested: WalStep::behind(commit, ingested),
            uploaded: WalStep::behind(ingested, figures.map(|figures| figures.uploaded_lsn)),
            error: result.err().or(stopped),
        }
    };
    let safekeeper = |safekeeper: &v1::SafekeeperInfo| WalSafekeeper {
        id: safekeeper.node.as_ref().map_or(0, |node| node.node_id),
        flushed: WalStep::behind(commit, known(safekeeper.flush_lsn)),
        error: text(safekeeper.error.clone()),
    };
    Wal {
        quorum: WalStep {
            // Both LSNs are the compute's, from the same moment.
            lag_bytes: WalStep::behind(inserted, acknowledged).lag_bytes,
            ..WalStep::behind(None, commit)
        },
        safekeepers: safekeepers.iter().map(safekeeper).collect(),
        shards: shards.into_iter().map(shard).collect(),
        uploaded: WalStep::behind(commit, highest(|safekeeper| safekeeper.backup_lsn)),
        compute: compute.map(|(endpoint, seen)| WalCompute {
            endpoint,
            // What is committed by now has been generated.
            insert_lsn: inserted.map(|lsn| Lsn(lsn.max(commit.unwrap_or(0))).to_string()),
            error: seen.map_or_else(Some, |seen| text(seen.error)),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_lags_behind_the_one_before_and_a_silent_node_has_no_lag() {
        let compute = v1::ComputeInspection {
            insert_lsn: 1000,
            commit_lsn: 900,
            ..Default::default()
        };
        let safekeeper = |commit_lsn, flush_lsn, backup_lsn| v1::SafekeeperInfo {
            commit_lsn,
            flush_lsn,
            backup_lsn,
            ..Default::default()
        };
        let figures = v1::TimelineFigures {
            last_record_lsn: 700,
            uploaded_lsn: 400,
            ..Default::default()
        };
        let seen = v1::ShardInspection {
            timelines: vec![figures],
            ..Default::default()
        };
        let shard = |result| Inspected {
            index: 0,
            node: 101,
            result,
        };
        let wal = steps(
            Some(("main".to_owned(), Ok(compute))),
            vec![
                safekeeper(880, 950, 500),
                safekeeper(0, 0, 0),
                safekeeper(850, 850, 100),
            ],
            vec![shard(Ok(seen)), shard(Err("down".to_owned()))],
        );
        assert_eq!(
            (wal.quorum.lag_bytes, wal.uploaded.lag_bytes),
            (Some(100), Some(400))
        );
        let flushed: Vec<_> = wal.safekeepers.iter().map(|it| it.flushed.lag_bytes).collect();
        assert_eq!(flushed, [Some(0), None, Some(50)]);
        let shards: Vec<_> = wal
            .shards
            .iter()
            .map(|it| (it.ingested.lag_bytes, it.uploaded.lag_bytes))
            .collect();
        assert_eq!(shards, [(Some(200), Some(300)), (None, None)]);
    }
}
