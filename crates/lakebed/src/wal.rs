//! `lakebed wal restore`: a timeline's WAL from object storage alone, and a safekeeper that goes on with it.
//!
//! Object storage has WAL up to at most one upload interval before the loss. Layers may be newer than that: pageservers
//! store what they took in on their own schedule. Pages from the future would be wrong, so this command looks for them
//! and says so, or takes the manifests that name them back (`--rewind-layers`). It never restores less than object storage
//! has into a safekeeper: what it left out would be taken for uploaded.
//!
//! A branch that was made of the timeline beyond the end has lost what it was made of, and all branches of it with it:
//! those are named, to be deleted.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, bail};
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_control_client::recoveries::ControlListing;
use lakebed_input::rfc3339;
use lakebed_keys::BucketKeys;
use lakebed_pageserver::manifest::{self, Parent, Place};
use lakebed_placement::State;
use lakebed_placement::recovery::relocation;
use lakebed_proto::v1::create_branch_request::At;
use lakebed_safekeeper::backup::archive::Archive;
use lakebed_safekeeper::backup::restore::{Restored, restore, restore_for_safekeeper};
use lakebed_safekeeper::backup::{BackupError, times};
use lakebed_safekeeper::control_file::ControlFile;
use lakebed_safekeeper::data_dir::{DataDir, DataDirError};
use lakebed_types::{Epoch, Lsn, NodeId, TenantId, TimelineId};
use serde_json::json;

use crate::cli::{WalCommand, WalRestoreArgs};
use crate::client::point;
use crate::names::Stored;
use crate::progress::Progress;
use crate::roles::safekeeper::incarnation_path;

/// Runs a command.
pub async fn run(command: WalCommand, as_json: bool) -> anyhow::Result<()> {
    match command {
        WalCommand::Restore(args) => restore_wal(args, as_json).await,
    }
}

async fn restore_wal(args: WalRestoreArgs, as_json: bool) -> anyhow::Result<()> {
    let at = point::optional(args.at.as_deref())?;
    let store = crate::store::open_existing(&args.from, Default::default())?;
    let mut names = Stored::new(&store);
    let (tenant, branch) = crate::client::join(args.tenant.as_deref(), &args.timeline)?;
    let tenant = names.tenant(&tenant).await?;
    let (timeline, period) = match at {
        Some(At::AtUnixMicros(micros)) => names.timeline_at(tenant, &branch, micros).await?,
        _ => (names.timeline(tenant, &branch).await?, None),
    };
    let safekeeper = match &args.safekeeper {
        Some(name) => Some(names.safekeeper(tenant, name).await?),
        None => None,
    };
    // A tenant without encryption is restored even if the backups are unreadable.
    let keys = BucketKeys::load(&store).await.unwrap_or_else(|error| {
        eprintln!("warning: {error:#}");
        BucketKeys::default()
    });
    let keyring = keys.keyring(Some(tenant)).await;
    keyring.check(tenant)?;
    let (wal_epoch, layer_epoch) = epochs(&store, &mut names, (tenant, timeline)).await?;
    let (wal_epoch, layers) = (
        args.epoch.map_or(wal_epoch, Epoch::new),
        store.in_epoch(layer_epoch),
    );
    let archive = Archive::new(store.in_epoch(wal_epoch), (tenant, timeline)).with_keyring(keyring);
    let progress = Progress::reading("restoring WAL", &store);
    let restored = match safekeeper {
        None => {
            make_empty(&args.to)?;
            let until = match at {
                None | Some(At::AtHead(_)) => None,
                Some(At::AtLsn(lsn)) => Some(Lsn(lsn)),
                Some(At::AtUnixMicros(micros)) => {
                    let lsn = lsn_at(&archive, timeline, micros).await?;
                    Some(period.map_or(Ok(lsn), |period| period.point(lsn))?)
                }
            };
            restore(&archive, &args.to, until).await?
        }
        Some(node_id) => {
            let recovered = match layer_epoch {
                Epoch::ORIGINAL => None,
                _ => Some(names.cluster_of(tenant).await?),
            };
            as_safekeeper(&archive, &keys, &args, (tenant, timeline), node_id, recovered).await?
        }
    };
    progress.set("comparing layers with the restored WAL");
    let end = restored.state.commit;
    let (ahead, emptied) = match safekeeper {
        Some(_) => {
            let objects = layers.list(&paths::shards(tenant)).await?;
            manifests_beyond(&layers, &objects, timeline, end).await?
        }
        None => (Vec::new(), Vec::new()),
    };
    let lost = match safekeeper {
        Some(_) => lost_branches(&parents(&layers, tenant).await?, timeline, end),
        None => Vec::new(),
    };
    if let (Some(shard), true) = (emptied.first(), args.rewind_layers) {
        bail!(
            "WAL was restored up to {end}, but layers cannot be rewound that far: all manifests in {shard} \
             are newer, because WAL upload lagged by more than `rewind_s`. Nothing was removed"
        );
    }
    if args.rewind_layers {
        layers
            .delete_all(ahead.iter().map(|beyond| beyond.path.clone()).collect())
            .await?;
    }
    drop(progress);
    report(&args, &restored, (&ahead, &lost), as_json);
    if !ahead.is_empty() && !args.rewind_layers {
        let furthest = ahead.iter().map(|beyond| beyond.reached).max().unwrap_or(end);
        bail!(
            "WAL was restored up to {end}, but layers reach {furthest}, so pages would be newer than the \
             WAL. Before starting any service, stop the tenant's pageservers, empty their data \
             directories, remove {} and run this command again with --rewind-layers",
            args.to.display()
        );
    }
    Ok(())
}

/// The end of the last archived transaction at or before a time.
async fn lsn_at(archive: &Archive, timeline: TimelineId, micros: i64) -> anyhow::Result<Lsn> {
    let found = times::find(archive, micros..lakebed_input::unix_micros("now")?).await?;
    let Some((lsn, time)) = found.last else {
        let first = found
            .next
            .map(|next| format!("; its first is at {}", rfc3339::format(next)));
        bail!(
            "the archived WAL of timeline {timeline} has no transaction at or before {}{}. Earlier WAL has expired, or belongs to its parent",
            rfc3339::format(micros),
            first.unwrap_or_default()
        );
    };
    if found.next.is_none() {
        eprintln!(
            "warning: the last archived transaction is at {}; later ones may not have been uploaded",
            rfc3339::format(time)
        );
    }
    Ok(lsn)
}

/// The epochs of a timeline's WAL and layers. The backup lacks tenants that are left out, and may be unreadable.
async fn epochs(
    store: &BlobStore,
    names: &mut Stored<'_>,
    name: (TenantId, TimelineId),
) -> anyhow::Result<(Epoch, Epoch)> {
    if let Ok(state) = names.cluster_of(name.0).await
        && let Some(wal) = relocation::wal_epoch(state, name)
    {
        return Ok((wal, relocation::layer_epoch(&state.tenants[&name.0])));
    }
    let (mut wal, mut layers) = (Epoch::ORIGINAL, Epoch::ORIGINAL);
    for (epoch, record) in ControlListing::read(store).await?.records(store, None).await? {
        if let Some(ends) = record?.moved.get(&name.0) {
            layers = epoch;
            if ends.get(&name.1).is_some_and(Option::is_some) {
                wal = epoch;
            }
        }
    }
    Ok((wal, layers))
}

fn report(
    args: &WalRestoreArgs,
    restored: &Restored,
    (ahead, lost): (&[Beyond], &[TimelineId]),
    as_json: bool,
) {
    let state = &restored.state;
    let rewound = if args.rewind_layers { ahead.len() } else { 0 };
    if as_json {
        println!(
            "{}",
            json!({
                "start_lsn": state.truncate,
                "end_lsn": state.commit,
                "term": state.term.0,
                "objects": restored.objects,
                "stored_bytes": restored.stored_bytes,
                "manifests_beyond": ahead.len(),
                "manifests_rewound": rewound,
                "lost_branches": lost.iter().map(ToString::to_string).collect::<Vec<_>>(),
            })
        );
    } else {
        println!(
            "restored WAL from {} to {} of {} objects, {} bytes, into {}",
            state.truncate,
            state.commit,
            restored.objects,
            restored.stored_bytes,
            args.to.display()
        );
        if rewound > 0 {
            println!(
                "removed {rewound} manifests of layers newer than {}",
                state.commit
            );
        }
        for timeline in lost {
            println!(
                "lost: the branch with timeline {timeline} starts after the end of the restored WAL; \
                 delete it instead of restoring it"
            );
        }
    }
}

fn make_empty(directory: &Path) -> anyhow::Result<()> {
    let shown = directory.display();
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create {shown}"))?;
    let mut entries = std::fs::read_dir(directory).with_context(|| format!("reading {shown}"))?;
    if entries.next().is_some() {
        bail!("{shown} is not empty: name another directory");
    }
    Ok(())
}

/// A timeline in the data directory of a safekeeper, which the controllers take for the one that was lost.
///
/// After a recovery, the identity of the node and its members come from the `recovered` state: the old site may have rewritten the
/// incarnation in the store, and may have uploaded the newest object.
async fn as_safekeeper(
    archive: &Archive,
    keys: &BucketKeys,
    args: &WalRestoreArgs,
    name: (TenantId, TimelineId),
    node_id: u64,
    recovered: Option<&State>,
) -> anyhow::Result<Restored> {
    let data_dir = DataDir::open(&args.to, node_id)?;
    let place = data_dir.path(name);
    if place.exists() {
        bail!(
            "{} already exists; refusing to overwrite a safekeeper's WAL",
            place.display()
        );
    }
    // The directory's own number is that of a start after the loss, when nothing else is in it.
    let incarnation = args.to.join("incarnation");
    if !incarnation.exists() || data_dir.list()?.is_empty() {
        match recovered {
            None => restore_incarnation(archive.store(), &incarnation, node_id).await?,
            Some(state) => {
                let node = state.nodes.get(&NodeId(node_id));
                let node = node.with_context(|| format!("the cluster has no safekeeper {node_id}"))?;
                lakebed_fs::atomic::replace(&incarnation, format!("{:016x}\n", node.incarnation).as_bytes())?;
            }
        }
    }
    // Beside its place first, so that a restore that was interrupted leaves no half of a timeline.
    let beside = place.with_extension("restoring");
    if beside.exists() {
        std::fs::remove_dir_all(&beside).with_context(|| format!("removing {}", beside.display()))?;
    }
    let mut restored = restore_for_safekeeper(archive, &beside, None).await?;
    if let Some(known) = recovered.and_then(|state| state.tenants.get(&name.0)?.timelines.get(&name.1)) {
        let (members, state) = (known.safekeepers.clone(), &mut restored.state);
        if Epoch::of(members.generation) > Epoch::of(state.membership.generation) {
            state.term = Epoch::of(members.generation).first_term();
            let own = &mut state.membership;
            (own.generation, own.old, own.new) = (members.generation, members.current, members.next);
            ControlFile::open(&beside)?.store(state)?;
        }
    }
    let installed = keys.install(&args.to, name.0);
    installed.with_context(|| format!("storing the tenant's wrapped key in {}", args.to.display()))?;
    data_dir.create::<Moving>(name, |directory| {
        for entry in std::fs::read_dir(&beside)? {
            let entry = entry?;
            std::fs::rename(entry.path(), directory.join(entry.file_name()))?;
        }
        std::fs::File::open(directory)?.sync_all()?;
        Ok(())
    })?;
    std::fs::remove_dir(&beside).with_context(|| format!("removing {}", beside.display()))?;
    Ok(restored)
}

/// Puts the number by which the controllers know a safekeeper's data directory into this file.
async fn restore_incarnation(store: &BlobStore, file: &Path, node_id: u64) -> anyhow::Result<()> {
    let number = match store.get(&incarnation_path(node_id)).await {
        // Object storage was out of reach whenever it registered: what is there may be right.
        Err(BlobError::NotFound(_)) if file.exists() => return Ok(()),
        number => number.with_context(|| {
            format!("cannot read the identity (incarnation) of safekeeper {node_id} from object storage")
        })?,
    };
    std::fs::write(file, &number).with_context(|| format!("writing {}", file.display()))
}

/// Why files did not get to their place.
#[derive(Debug, thiserror::Error)]
enum Moving {
    #[error("moving the restored files: {0}")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// A manifest of layers that reach beyond the WAL.
struct Beyond {
    path: String,
    reached: Lsn,
}

/// The manifests of a timeline among `objects` that reach beyond `end`, and the directories where no other would be left.
async fn manifests_beyond(
    store: &BlobStore,
    objects: &[String],
    timeline: TimelineId,
    end: Lsn,
) -> Result<(Vec<Beyond>, Vec<String>), BackupError> {
    let (mut beyond, mut within_end) = (Vec::new(), BTreeMap::new());
    let within = format!("/timelines/{timeline}/manifests/");
    for path in objects.iter().cloned() {
        // Not fences.
        if !path.contains(&within) || paths::parse_manifest(&path).is_none() {
            continue;
        }
        let bytes = store.get(&path).await?;
        let reached = manifest::parse(&path, &bytes)
            .map_err(|error| BackupError::NotWal(error.to_string()))?
            .disk_consistent();
        let directory = path
            .rsplit_once('/')
            .map_or(path.as_str(), |(directory, _)| directory);
        let is_within = reached <= end;
        *within_end.entry(directory.to_owned()).or_insert(false) |= is_within;
        if !is_within {
            beyond.push(Beyond { path, reached });
        }
    }
    let emptied = within_end.into_iter().filter(|(_, is_within)| !is_within);
    Ok((beyond, emptied.map(|(directory, _)| directory).collect()))
}

/// Every branch's parent, by what shard 0 has stored last.
async fn parents(store: &BlobStore, tenant: TenantId) -> Result<BTreeMap<TimelineId, Parent>, BackupError> {
    let mut newest: BTreeMap<TimelineId, String> = BTreeMap::new();
    for path in store.list(&format!("tenants/{tenant}/shards")).await? {
        let parts: Vec<&str> = path.split('/').collect();
        // Names sort by generation and sequence.
        if let [_, _, _, shard, "timelines", timeline, "manifests", _] = parts[..]
            && shard.starts_with("0-")
            && let Ok(timeline) = timeline.parse()
            && paths::parse_manifest(&path).is_some()
            && newest.get(&timeline).is_none_or(|other| *other < path)
        {
            newest.insert(timeline, path);
        }
    }
    let mut parents = BTreeMap::new();
    for (timeline, path) in newest {
        let within = path.rsplit_once("/manifests/").map(|(directory, _)| directory);
        let (Some(directory), Some(version)) = (within, paths::parse_manifest(&path)) else {
            continue;
        };
        let place = Place::in_directory(store, timeline, directory.to_owned());
        let manifest = place.read(version).await;
        let manifest = manifest.map_err(|error| BackupError::NotWal(error.to_string()))?;
        parents.extend(manifest.parent.map(|parent| (timeline, parent)));
    }
    Ok(parents)
}

/// Branches of `timeline` from beyond `end`, and all that come from them.
fn lost_branches(parents: &BTreeMap<TimelineId, Parent>, timeline: TimelineId, end: Lsn) -> Vec<TimelineId> {
    let made_beyond = |parent: &Parent| parent.timeline == timeline && parent.lsn > end;
    let mut lost: Vec<TimelineId> = Vec::new();
    loop {
        let next = parents.iter().find(|(branch, parent)| {
            !lost.contains(branch) && (made_beyond(parent) || lost.contains(&parent.timeline))
        });
        match next {
            Some((branch, _)) => lost.push(*branch),
            None => return lost,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn branches_of_what_is_gone_are_lost_with_their_branches() {
        let timeline = |number: u8| TimelineId([number; 16]);
        let table = [
            (2, 1, 50),
            (3, 1, 100),
            (4, 1, 101),
            (5, 4, 7),
            (6, 2, 500),
            (7, 5, 9),
        ];
        let parents = table.map(|(branch, parent, lsn)| {
            let parent = Parent {
                timeline: timeline(parent),
                lsn: Lsn(lsn),
            };
            (timeline(branch), parent)
        });
        let parents = BTreeMap::from(parents);
        let expected = [timeline(4), timeline(5), timeline(7)];
        assert_eq!(lost_branches(&parents, timeline(1), Lsn(100)), expected);
        assert_eq!(lost_branches(&parents, timeline(2), Lsn(500)), []);
    }
}
