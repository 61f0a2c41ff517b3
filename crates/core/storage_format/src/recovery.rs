//! What a disaster recovery stores about itself.
//!
//! | object | content |
//! |---|---|
//! | `control/<cluster>/claim-<epoch>` | the scope and a random number; reserves the epoch for one attempt |
//! | `control/<cluster>/recovery-<epoch>` | the attempt's outcome: [`CANCELLED`], or a [`Record`] as JSON in the envelope of [`control`] |
//! | `holds/<cluster>-<epoch>` | empty; no archived WAL expires while one exists |
//!
//! Epochs have 16 hexadecimal digits. Claims and outcomes are created with a conditional write, and never changed or deleted.

use std::collections::BTreeMap;

use lakebed_types::{Epoch, Lsn, NodeId, TenantId, Term, TimelineId};
use serde::{Deserialize, Serialize};

use crate::{control, paths, wal_objects};

const FORMAT: u32 = 1;
/// The outcome of an attempt that has no effect.
pub const CANCELLED: &[u8] = b"cancelled\n";
/// Directory of the holds of all clusters.
pub const HOLDS: &str = "holds";

/// What a recovery restores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Scope {
    /// The controllers' whole state.
    #[default]
    Cluster,
    /// Tenants that an earlier recovery left out, while the cluster runs.
    Tenants,
}

impl Scope {
    /// The content of a claim.
    pub fn claim(self, random: u128) -> String {
        match self {
            Scope::Cluster => format!("cluster {random:032x}\n"),
            Scope::Tenants => format!("tenants {random:032x}\n"),
        }
    }

    /// The scope of a claim.
    pub fn of_claim(content: &[u8]) -> Scope {
        match content.starts_with(b"tenants ") {
            true => Scope::Tenants,
            false => Scope::Cluster,
        }
    }
}

/// A recovery that has taken effect, with all that is needed to complete it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Record {
    /// The epoch that it started.
    pub epoch: Epoch,
    /// What it restores.
    pub scope: Scope,
    /// The encoded controller state to install.
    pub state: String,
    /// An encoded controller state with the tenants that were left out, as they were before.
    pub left_out: Option<String>,
    /// The safekeepers' directories whose WAL is obsolete, by node and incarnation.
    pub superseded: BTreeMap<NodeId, u64>,
    /// The tenants whose layers were copied into the epoch, each with the timelines whose earlier WAL no longer counts. A
    /// timeline without an end was discarded.
    pub moved: BTreeMap<TenantId, BTreeMap<TimelineId, Option<End>>>,
    /// The report for the operator.
    pub report: serde_json::Value,
}

/// Where a timeline's earlier epoch ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct End {
    /// The end of its WAL.
    pub lsn: Lsn,
    /// The terms that wrote it, with their first LSNs. Empty if the timeline has no WAL of its own.
    pub terms: Vec<(Term, Lsn)>,
    /// Paths of the manifests that the shards continue from.
    pub manifests: Vec<String>,
}

/// Why an outcome cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the recovery record {path}: {reason}")]
pub struct RecordError {
    path: String,
    reason: String,
}

impl Record {
    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        control::seal(&serde_json::to_vec(&(FORMAT, self)).expect("all keys are strings or numbers"))
    }

    /// Reads the outcome at `path`; none for an attempt that was cancelled.
    pub fn decode(path: &str, object: &[u8]) -> Result<Option<Record>, RecordError> {
        let decode = || -> Result<Record, Box<dyn std::error::Error>> {
            let json = control::open(object)?;
            match serde_json::from_slice::<(u32, serde::de::IgnoredAny)>(json)?.0 {
                FORMAT => Ok(serde_json::from_slice::<(u32, Record)>(json)?.1),
                other => Err(control::BackupError::Newer(other).into()),
            }
        };
        let record = (object != CANCELLED).then(decode).transpose();
        record.map_err(|reason| RecordError {
            path: path.to_owned(),
            reason: reason.to_string(),
        })
    }

    /// The directories of a tenant that this recovery has set aside in every earlier epoch.
    pub fn set_aside(&self, tenant: TenantId) -> Vec<String> {
        let Some(timelines) = self.moved.get(&tenant) else {
            return Vec::new();
        };
        let wal = timelines
            .keys()
            .map(|timeline| wal_objects::directory(tenant, *timeline));
        wal.chain([paths::shards(tenant)]).collect()
    }
}

/// Path of an epoch's claim.
pub fn claim_path(cluster: &str, epoch: Epoch) -> String {
    format!("{}/{cluster}/claim-{:016x}", control::DIRECTORY, epoch.get())
}

/// Path of an epoch's outcome.
pub fn outcome_path(cluster: &str, epoch: Epoch) -> String {
    format!("{}/{cluster}/recovery-{:016x}", control::DIRECTORY, epoch.get())
}

/// Path of a recovery's hold.
pub fn hold_path(cluster: &str, epoch: Epoch) -> String {
    format!("{HOLDS}/{cluster}-{:016x}", epoch.get())
}

/// Cluster and epoch of a claim's path.
pub fn parse_claim(path: &str) -> Option<(&str, Epoch)> {
    parse(path, "/claim-")
}

/// Cluster and epoch of an outcome's path.
pub fn parse_outcome(path: &str) -> Option<(&str, Epoch)> {
    parse(path, "/recovery-")
}

fn parse<'a>(path: &'a str, separator: &str) -> Option<(&'a str, Epoch)> {
    let (cluster, epoch) = path
        .strip_prefix(control::DIRECTORY)?
        .strip_prefix('/')?
        .split_once(separator)?;
    Some((cluster, paths::parse_epoch(epoch)?))
}
