//! The manifest: what a shard's timeline consists of, as a small immutable object.
//!
//! An object is the CRC32C of the rest as eight hexadecimal digits, a line feed, and JSON. The JSON is a whole [`Manifest`], or
//! ([`Object::Following`]) its difference from an earlier one of the same generation, so that a commit costs what it changes
//! and not what there is. The first object of a generation is whole.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lakebed_layer::{LayerId, LayerMap};
use lakebed_types::{Generation, Lsn, PageKey, PgVersion, TimelineId};
use serde::{Deserialize, Serialize};

use crate::paths;

pub mod change;

use change::Change;

/// The format that this version usually writes. 3: leases; 4: differences.
pub const FORMAT: u32 = 4;
/// The format of a branch with a newer Postgres version than its parent. It has the
/// fields of format 4, whose readers would replay the parent's records as the wrong version.
pub const UPGRADE_FORMAT: u32 = 5;
/// The format of a timeline whose map is [trimmed](LayerMap::trimmed), and the newest that this version reads.
pub const TRIM_FORMAT: u32 = 6;
/// Oldest format that this version reads.
const OLDEST_FORMAT: u32 = 2;

/// The WAL's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// `system_identifier` of the control file.
    pub system_identifier: u64,
    /// Major version of Postgres.
    pub postgres_major: PgVersion,
    /// Bytes of a WAL segment.
    pub wal_segment_bytes: u32,
    /// Its pages carry checksums. An attachment from before there was this field is of a cluster without.
    #[serde(default)]
    pub data_checksums: bool,
}

/// Where a branch hangs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The parent timeline.
    pub timeline: TimelineId,
    /// The branch point: a record boundary of the parent.
    pub lsn: Lsn,
}

/// A layer that this manifest does not name and that earlier ones did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Gone {
    /// The layer.
    pub layer: LayerId,
    /// Generation and sequence of the first manifest without it: once all before that are deleted, it may be too.
    pub since: (Generation, u64),
}

/// A shard's timeline as object storage knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// [`FORMAT`], [`UPGRADE_FORMAT`] or [`TRIM_FORMAT`].
    pub format: u32,
    /// Whose WAL it is.
    pub cluster: Cluster,
    /// Parent of a branch.
    pub parent: Option<Parent>,
    /// First LSN of the timeline's own history.
    pub start: Lsn,
    /// First LSN that may be read, when that is after the start.
    pub consistent: Lsn,
    /// Everything up to here is in the layers.
    pub disk_consistent: Lsn,
    /// Its layers: the timeline's own map, not a copy, since there may be many and most manifests change few.
    #[serde(with = "shared_map")]
    pub map: Arc<LayerMap>,
    /// Layers whose objects are still to be deleted.
    pub gone: Vec<Gone>,
    /// Branches that hang here, and where: these LSNs stay readable.
    pub branches: BTreeMap<TimelineId, Lsn>,
    /// Below this LSN only single LSNs can be read.
    pub horizon: Lsn,
    /// LSNs below it that somebody may read as long as the lease is renewed.
    #[serde(default)]
    pub leases: Vec<KeptLease>,
    /// While a branch is being detached: the layers have a base of every page below this one, so that nothing of them is
    /// read from the parent any more. Not written where it is none.
    #[serde(
        with = "lakebed_layer::key_text::maybe",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub based: Option<PageKey>,
}

/// A map that is held by several, as text: as if it were one's own.
mod shared_map {
    use std::sync::Arc;

    use lakebed_layer::LayerMap;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(map: &Arc<LayerMap>, out: S) -> Result<S::Ok, S::Error> {
        map.as_ref().serialize(out)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Arc<LayerMap>, D::Error> {
        LayerMap::deserialize(input).map(Arc::new)
    }
}

/// A lease of an LSN below the horizon. Others need not be remembered: nothing they need was given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeptLease {
    /// The LSN.
    pub lsn: Lsn,
    /// Who reads there.
    pub holder: String,
}

/// Generation and sequence: the order of manifests.
pub type Version = (Generation, u64);

/// A manifest as its difference from another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Following {
    /// The other.
    pub follows: Version,
    /// The whole one in the end.
    pub whole: Version,
    /// The difference.
    pub change: Change,
}

/// Why an object yields no manifest.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// The object is whole, and one that it builds on is not.
    #[error("manifest {path} builds on {base}, which is not there or is corrupt: restore that object")]
    BaseLost {
        /// The object.
        path: String,
        /// Name of the other one, in the same directory.
        base: String,
    },
    /// The object is not what it should be.
    #[error("manifest {path}: {reason}")]
    Damaged {
        /// The object.
        path: String,
        /// What is wrong.
        reason: String,
    },
}

/// Whether it is a fence and no manifest.
pub fn is_fence((_, sequence): Version) -> bool {
    sequence == paths::FENCE
}

/// What an object holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Object {
    /// A manifest.
    Whole(Box<Manifest>),
    /// What it has other than another one.
    Following(Box<Following>),
}

impl Object {
    /// The manifest that it is to be read with.
    pub fn follows(&self) -> Option<Version> {
        match self {
            Object::Whole(_) => None,
            Object::Following(following) => Some(following.follows),
        }
    }

    /// Everything up to here is in the layers.
    pub fn disk_consistent(&self) -> Lsn {
        match self {
            Object::Whole(manifest) => manifest.disk_consistent,
            Object::Following(following) => following.change.disk_consistent,
        }
    }
}

#[derive(Serialize)]
struct FollowingText<'a> {
    format: u32,
    follows: String,
    whole: String,
    change: &'a Change,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FollowingRead {
    #[serde(rename = "format")]
    _format: u32,
    follows: String,
    whole: String,
    change: Change,
}

/// The error for the object at `path`, which builds on a version that cannot be read.
pub fn lost(path: &str, (generation, sequence): Version) -> FormatError {
    FormatError::BaseLost {
        path: path.to_owned(),
        base: paths::manifest_name(generation, sequence),
    }
}

/// The manifest of a version, from objects among which are all that it follows. `path` is for errors.
///
/// # Errors
/// [`FormatError::BaseLost`], or [`FormatError::Damaged`]: they do not fit each other.
pub fn resolve(
    path: &str,
    version: Version,
    objects: &BTreeMap<Version, Object>,
) -> Result<Manifest, FormatError> {
    let (mut at, mut changes) = (version, Vec::new());
    let whole = loop {
        match objects.get(&at).ok_or_else(|| lost(path, at))? {
            Object::Whole(manifest) => break manifest,
            Object::Following(following) if following.follows < at => {
                changes.push(&following.change);
                at = following.follows;
            }
            Object::Following(following) => return Err(lost(path, following.follows)),
        }
    };
    let mut manifest = Manifest::clone(whole);
    for change in changes.into_iter().rev() {
        let applied = change.clone().apply(manifest);
        manifest = applied.map_err(|reason| FormatError::Damaged {
            path: path.to_owned(),
            reason: format!("it does not fit what it builds on: {reason}"),
        })?;
    }
    Ok(manifest)
}

/// Reads what the object at `path` holds.
///
/// # Errors
/// [`FormatError::Damaged`].
pub fn parse(path: &str, bytes: &[u8]) -> Result<Object, FormatError> {
    let damaged = |reason: String| FormatError::Damaged {
        path: path.to_owned(),
        reason,
    };
    let (crc, json) = bytes
        .split_at_checked(9)
        .ok_or_else(|| damaged("it is too short".to_owned()))?;
    if crc != format!("{:08x}\n", crc32c::crc32c(json)).as_bytes() {
        return Err(damaged("its checksum is wrong".to_owned()));
    }
    #[derive(Deserialize)]
    struct OnlyFormat {
        format: u32,
        follows: Option<String>,
    }
    let OnlyFormat { format, follows } =
        serde_json::from_slice(json).map_err(|error| damaged(error.to_string()))?;
    if format > TRIM_FORMAT {
        return Err(damaged(format!(
            "it has format {format}; this version reads {TRIM_FORMAT}. Use a newer lakebed"
        )));
    }
    if format < OLDEST_FORMAT {
        return Err(damaged(format!(
            "it has the pre-release format {format}; this version reads format {OLDEST_FORMAT} and later: recreate \
             the tenant"
        )));
    }
    if follows.is_some() {
        let read: FollowingRead = serde_json::from_slice(json).map_err(|error| damaged(error.to_string()))?;
        let version = |name: &str| {
            let version = paths::parse_manifest(name);
            version.ok_or_else(|| damaged(format!("'{name}' is not the name of a manifest")))
        };
        return Ok(Object::Following(Box::new(Following {
            follows: version(&read.follows)?,
            whole: version(&read.whole)?,
            change: read.change,
        })));
    }
    let manifest: Manifest = serde_json::from_slice(json).map_err(|error| damaged(error.to_string()))?;
    manifest.map.check().map_err(|error| damaged(error.to_string()))?;
    Ok(Object::Whole(Box::new(manifest)))
}

/// The object for a whole manifest. `path` is for errors.
///
/// # Errors
/// It cannot be written as JSON.
pub fn encode(path: &str, manifest: &Manifest) -> Result<Bytes, FormatError> {
    checksummed(path, manifest)
}

/// The object for a difference. `path` is for errors.
///
/// # Errors
/// It cannot be written as JSON.
pub fn encode_following(path: &str, following: &Following) -> Result<Bytes, FormatError> {
    let text = FollowingText {
        format: FORMAT,
        follows: paths::manifest_name(following.follows.0, following.follows.1),
        whole: paths::manifest_name(following.whole.0, following.whole.1),
        change: &following.change,
    };
    checksummed(path, &text)
}

fn checksummed(path: &str, object: &impl Serialize) -> Result<Bytes, FormatError> {
    let json = serde_json::to_vec(object).map_err(|error| FormatError::Damaged {
        path: path.to_owned(),
        reason: error.to_string(),
    })?;
    let mut bytes = format!("{:08x}\n", crc32c::crc32c(&json)).into_bytes();
    bytes.extend_from_slice(&json);
    Ok(bytes.into())
}
