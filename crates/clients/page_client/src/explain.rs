//! How a page is reconstructed, as `lakebed explain page` and the HTTP API show it.
//!
//! Doc comments on the types are part of the OpenAPI document.

use anyhow::{Context, ensure};
use lakebed_proto::convert;
use lakebed_proto::v1::{self, PageSource};
use lakebed_types::data_directory::{FileKind, classify};
use lakebed_types::shard::shard_of;
use lakebed_types::{ForkNumber, Lsn, PAGE_SIZE, PageKey, RelTag, ShardCount, ShardIdentity, TimelineId};
use serde::Serialize;
use utoipa::ToSchema;

/// A relation as users name it: `SPC/DB/REL`, or the result of `pg_relation_filepath`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Relation(RelTag);

impl Relation {
    /// One of its pages.
    pub fn page(self, fork: ForkNumber, block: u32) -> PageKey {
        PageKey::Rel {
            rel: self.0.with_fork(fork),
            block,
        }
    }
}

impl std::str::FromStr for Relation {
    type Err = String;

    fn from_str(text: &str) -> Result<Relation, String> {
        if let FileKind::Relation { rel, segment: 0 } = classify(text) {
            return Ok(Relation(rel.with_fork(ForkNumber::Main)));
        }
        let mut parts = text.split('/').map(str::parse::<u32>);
        match (parts.next(), parts.next(), parts.next(), parts.next()) {
            (Some(Ok(spcnode)), Some(Ok(dbnode)), Some(Ok(relnode)), None) => Ok(Relation(RelTag {
                spcnode,
                dbnode,
                relnode,
                fork: ForkNumber::Main,
            })),
            _ => Err(
                "expected the result of `select pg_relation_filepath('TABLE')`, such as base/5/16384"
                    .to_owned(),
            ),
        }
    }
}

/// How a page is reconstructed. It includes none of the page's content.
#[derive(Debug, Serialize, ToSchema)]
pub struct Explanation {
    /// Name of the tenant.
    pub tenant: String,
    /// Name of the branch.
    pub branch: String,
    /// ID of the branch's timeline.
    pub timeline: String,
    /// The shard that stores the page.
    pub shard: String,
    /// Address of that shard's pageserver.
    pub pageserver: String,
    /// Relation, fork and block.
    pub page: String,
    /// The LSN at which it was read.
    pub lsn: String,
    /// Values at or before this LSN predate a truncation or drop.
    pub floor_lsn: String,
    /// The page of which it began as a copy.
    pub copied_from: Option<String>,
    /// LSN of the image at which replay starts; null if it starts from zeros or a copy.
    pub base_lsn: Option<String>,
    /// The number of changes that are replayed.
    pub deltas: usize,
    /// Size of the image and the changes.
    pub stored_bytes: u64,
    /// Microseconds of replay.
    pub redo_us: f64,
    /// Microseconds in total.
    pub us: f64,
    /// The places that were searched, in order.
    pub steps: Vec<ExplainedStep>,
    /// The image and the changes, oldest first.
    pub values: Vec<ExplainedValue>,
}

/// A layer or memory table that was searched for a page.
#[derive(Debug, Serialize, ToSchema)]
pub struct ExplainedStep {
    /// ID of the branch's timeline, or of an ancestor.
    pub timeline: String,
    /// The page, or the one that it was copied from.
    pub page: String,
    /// `memory`, `memory, being stored`, `level 0`, `current` or `history`.
    pub source: &'static str,
    /// Name of the layer.
    pub layer: Option<String>,
    /// The layer's lowest LSN.
    pub first_lsn: Option<String>,
    /// The layer's highest LSN.
    pub last_lsn: Option<String>,
    /// The number of values found.
    pub values: u32,
    /// The layer's filter ruled the page out.
    pub filtered: bool,
    /// Index blocks that were not cached.
    pub index_blocks: u32,
    /// Data blocks that were not cached.
    pub data_blocks: u32,
    /// Microseconds.
    pub us: f64,
}

/// An image of a page, or a change to it.
#[derive(Debug, Serialize, ToSchema)]
pub struct ExplainedValue {
    /// Index of the step that found it.
    pub step: u32,
    /// Its LSN.
    pub lsn: String,
    /// `image`, `base`, `delta`, `vm_clear`, `vm_truncate` or `slru`.
    pub kind: String,
    /// Type of the WAL record, as `pg_waldump` names it.
    pub record: Option<String>,
    /// Its size as stored.
    pub bytes: u32,
    /// Microseconds of its replay.
    pub us: f64,
}

/// A request to explain a page, and where to send it.
#[derive(Debug)]
pub struct Query {
    /// Address of the pageserver that has the page.
    pub address: String,
    /// The request.
    pub request: v1::ExplainPageRequest,
    names: (String, String),
    timeline: TimelineId,
    shard: ShardIdentity,
    key: PageKey,
}

impl Query {
    /// Without an LSN, the page is read at the shard's last record.
    ///
    /// # Errors
    /// The branch has no pageserver for the page.
    pub fn new(branch: &v1::BranchInfo, key: PageKey, lsn: Option<Lsn>) -> anyhow::Result<Query> {
        let (tenant, timeline) = convert::timeline(branch.timeline.as_ref())?;
        let count = u8::try_from(branch.shards.len()).ok().and_then(ShardCount::new);
        let count = count.context("the branch has no shards yet")?;
        let index = shard_of(&key, count);
        let shard = ShardIdentity::new(index, count).context("the branch's shards")?;
        let location = branch.shards.get(usize::from(index));
        let node = location.and_then(|location| location.node.clone());
        let node = node.with_context(|| format!("shard {shard} has no pageserver"))?;
        Ok(Query {
            address: node.address,
            request: v1::ExplainPageRequest {
                shard: Some(convert::shard_ref(tenant, shard)),
                timeline: timeline.0.to_vec().into(),
                at: Some(v1::ReadPoint {
                    lsn: lsn.unwrap_or(Lsn::MAX).0,
                    // The pageserver waits for an explicit LSN.
                    not_modified_since: lsn.map_or(0, |lsn| lsn.0),
                }),
                key: key.encode().to_vec().into(),
            },
            names: (branch.tenant_name.clone(), branch.name.clone()),
            timeline,
            shard,
            key,
        })
    }

    /// Interprets the pageserver's response.
    ///
    /// # Errors
    /// The response is malformed.
    pub fn explanation(self, response: &v1::ExplainPageResponse) -> anyhow::Result<Explanation> {
        ensure!(
            response.page.len() == PAGE_SIZE,
            "the pageserver returned an invalid page of {} bytes",
            response.page.len()
        );
        let values = &response.values;
        let base = values
            .first()
            .filter(|value| matches!(value.kind.as_str(), "image" | "base"));
        let copied_from =
            (!response.copied_from.is_empty()).then(|| convert::page_key(&response.copied_from));
        Ok(Explanation {
            tenant: self.names.0,
            branch: self.names.1,
            timeline: self.timeline.to_string(),
            shard: self.shard.to_string(),
            pageserver: self.address,
            page: self.key.to_string(),
            lsn: Lsn(response.served_lsn).to_string(),
            floor_lsn: Lsn(response.floor_lsn).to_string(),
            copied_from: copied_from.transpose()?.map(|key| key.to_string()),
            base_lsn: base.map(|base| Lsn(base.lsn).to_string()),
            deltas: values.len() - usize::from(base.is_some()),
            stored_bytes: values.iter().map(|value| u64::from(value.bytes)).sum(),
            redo_us: micros(values.iter().map(|value| value.nanoseconds).sum()),
            us: micros(response.nanoseconds),
            steps: response.steps.iter().map(step).collect::<anyhow::Result<_>>()?,
            values: values.iter().map(value).collect(),
        })
    }
}

fn step(step: &v1::ExplainedStep) -> anyhow::Result<ExplainedStep> {
    let is_layer = !step.layer.is_empty();
    Ok(ExplainedStep {
        timeline: TimelineId::from_slice(&step.timeline)?.to_string(),
        page: convert::page_key(&step.key)?.to_string(),
        source: match step.source() {
            PageSource::Memory => "memory",
            PageSource::Frozen => "memory, being stored",
            PageSource::Level0 => "level 0",
            PageSource::Current => "current",
            PageSource::History => "history",
            PageSource::Unspecified => "?",
        },
        layer: is_layer.then(|| step.layer.clone()),
        first_lsn: is_layer.then(|| Lsn(step.first_lsn).to_string()),
        last_lsn: is_layer.then(|| Lsn(step.last_lsn).to_string()),
        values: step.values,
        filtered: step.filtered,
        index_blocks: step.index_blocks,
        data_blocks: step.data_blocks,
        us: micros(step.nanoseconds),
    })
}

fn value(value: &v1::ExplainedValue) -> ExplainedValue {
    ExplainedValue {
        step: value.step,
        lsn: Lsn(value.lsn).to_string(),
        kind: value.kind.clone(),
        record: (!value.record.is_empty()).then(|| value.record.clone()),
        bytes: value.bytes,
        us: micros(value.nanoseconds),
    }
}

fn micros(nanoseconds: u64) -> f64 {
    (nanoseconds / 10) as f64 / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relation_is_named_as_postgres_does() {
        let of = |text: &str| text.parse::<Relation>().map(|relation| relation.0.to_string());
        assert_eq!(of("base/5/16384"), Ok("1663/5/16384".to_owned()));
        assert_eq!(of("global/1262"), Ok("1664/0/1262".to_owned()));
        assert_eq!(of("1663/5/16384"), Ok("1663/5/16384".to_owned()));
        for wrong in ["accounts", "base/5", "base/5/16384.1", "1/2/3/4", ""] {
            assert!(of(wrong).is_err(), "{wrong}");
        }
    }
}
