//! Imports the output of `pg_upgrade --link` as a branch that shares the linked files' pages with its parent.
//!
//! ```text
//!  BeginBranchImport ─► ImportTimeline on every shard ─► FinishBranchImport ─► branch is ACTIVE
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail};
use lakebed_proto::v1::branch_imports_client::BranchImportsClient;
use lakebed_proto::v1::pageserver_client::PageserverClient;
use lakebed_proto::{connect, convert, v1};
use lakebed_types::data_directory::{FileKind, classify};
use lakebed_types::{Lsn, RelTag};

use crate::bootstrap::{DataDirectory, ImportTarget};
use crate::controller::told;

const ABORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit of one database's list of forks: several million.
const MAX_LIST_BYTES: usize = 128 << 20;

/// The start of the notice with which the upgrade worker of an earlier release keeps the controller from starting the new branch.
pub const NOT_STARTED: &str = "the new branch is not started";

/// The branch to create.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BranchImport {
    /// Name or ID of the tenant.
    pub tenant: String,
    /// Name of the new branch.
    pub name: String,
    /// Name of the branch that was upgraded.
    pub parent: String,
    /// The record boundary at which it was upgraded.
    pub parent_lsn: Lsn,
    /// Forks that keep the parent's pages and sizes. Their files are not read.
    pub inherited: BTreeSet<RelTag>,
    /// All forks of the parent. If absent they are listed, which needs the permission to read it.
    pub parent_forks: Option<BTreeSet<RelTag>>,
    /// When the branch expires; 0 is never.
    pub ttl_seconds: u64,
}

impl BranchImport {
    /// A branch that inherits no fork and does not expire.
    pub fn new(tenant: &str, name: &str, parent: &str, parent_lsn: Lsn) -> Self {
        BranchImport {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            parent: parent.to_owned(),
            parent_lsn,
            inherited: BTreeSet::new(),
            parent_forks: None,
            ttl_seconds: 0,
        }
    }
}

/// Imports `directory`, and returns the branch once it is active.
///
/// # Errors
/// A node refuses or fails. An unfinished branch is then deleted; if this call is cancelled, it expires.
pub async fn import_branch(
    controller: &str,
    import: &BranchImport,
    directory: DataDirectory,
) -> anyhow::Result<v1::BranchInfo> {
    let mut client = BranchImportsClient::new(connect(controller).await?);
    let begin = v1::BeginBranchImportRequest {
        tenant: import.tenant.clone(),
        name: import.name.clone(),
        parent: import.parent.clone(),
        parent_lsn: import.parent_lsn.0,
    };
    let branch = client
        .begin_branch_import(begin)
        .await
        .map_err(told)?
        .into_inner();
    let (tenant, timeline) = convert::timeline(branch.timeline.as_ref())?;
    let target = ImportTarget {
        tenant,
        timeline: timeline.0.to_vec().into(),
        shards: branch.shards.clone(),
    };
    let finished = async {
        let first = branch.shards.first().context("the tenant has no shards")?;
        let forks = match import.parent_forks.clone() {
            Some(forks) => forks,
            None => parent_forks(&branch, first)
                .await
                .context("listing the parent's relations")?,
        };
        if let Some(rel) = import.inherited.difference(&forks).next() {
            bail!(
                "cannot inherit {rel}: branch '{}' does not have it at {}",
                import.parent,
                import.parent_lsn
            );
        }
        let (directory, imported) = directory.without(&import.inherited);
        let dropped = &(&forks - &import.inherited) | &imported;
        let parent = v1::ImportParent {
            timeline: branch.parent.clone(),
            lsn: branch.start_lsn,
            last_record_start: branch.last_record_start,
            inherited: import
                .inherited
                .iter()
                .copied()
                .map(convert::relation_to_wire)
                .collect(),
            dropped: dropped.into_iter().map(convert::relation_to_wire).collect(),
        };
        let finish = v1::FinishBranchImportRequest {
            tenant: tenant.to_string(),
            timeline_id: target.timeline.clone(),
            imported: Some(directory.import_onto(&target, Some(parent)).await?),
            shards: first.count,
            generation: first.generation,
            ttl_seconds: import.ttl_seconds,
        };
        Ok(client
            .finish_branch_import(finish)
            .await
            .map_err(told)?
            .into_inner())
    }
    .await;
    if finished.is_err() {
        let abort = client.abort_branch_import(v1::AbortBranchImportRequest {
            tenant: tenant.to_string(),
            timeline_id: target.timeline,
        });
        if !matches!(tokio::time::timeout(ABORT_TIMEOUT, abort).await, Ok(Ok(_))) {
            tracing::warn!(
                branch = import.name,
                "could not delete the unfinished branch; it will expire"
            );
        }
    }
    finished
}

/// Every fork that the parent has at the branch point.
async fn parent_forks(
    branch: &v1::BranchInfo,
    first: &v1::ShardLocation,
) -> anyhow::Result<BTreeSet<RelTag>> {
    let address = &first.node.as_ref().context("shard 0 has no pageserver")?.address;
    let mut client = PageserverClient::new(connect(address).await?).max_decoding_message_size(MAX_LIST_BYTES);
    let parent = branch.timeline.clone().map(|own| v1::TimelineRef {
        timeline: branch.parent.clone(),
        ..own
    });
    // A base backup has every directory that holds a relation.
    let backup = v1::BasebackupRequest {
        timeline: parent.clone(),
        lsn: branch.start_lsn,
        last_record_start: branch.last_record_start,
        slru_on_demand: true,
        ..Default::default()
    };
    let mut chunks = client.basebackup(backup).await.map_err(told)?.into_inner();
    let mut places = BTreeSet::new();
    while let Some(chunk) = chunks.message().await.map_err(told)? {
        if let FileKind::Relation { rel, .. } = classify(&format!("{}1", chunk.path)) {
            places.insert((rel.spcnode, rel.dbnode));
        }
    }
    let mut forks = BTreeSet::new();
    for (tablespace, database) in places {
        let request = v1::ListRelationsRequest {
            timeline: parent.clone(),
            at: Some(v1::ReadPoint {
                lsn: branch.start_lsn,
                not_modified_since: branch.start_lsn,
            }),
            tablespace,
            database,
            ..Default::default()
        };
        for listed in client
            .list_relations(request)
            .await
            .map_err(told)?
            .into_inner()
            .relations
        {
            forks.insert(convert::relation(listed.relation.as_ref())?);
        }
    }
    Ok(forks)
}

/// Gives a branch's name and endpoints to a descendant.
///
/// # Errors
/// The branch has WAL that the descendant lacks, or a compute that no agent manages runs on either.
pub async fn switch_branch(
    controller: &str,
    request: v1::SwitchBranchRequest,
) -> anyhow::Result<v1::RestoreBranchResponse> {
    let mut client = BranchImportsClient::new(connect(controller).await?);
    Ok(client.switch_branch(request).await.map_err(told)?.into_inner())
}
