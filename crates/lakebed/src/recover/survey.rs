//! Finds where each branch ends, on its safekeepers or in object storage. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use lakebed_blobstore::{BlobStore, paths};
use lakebed_crypto::Keyring;
use lakebed_keys::BucketKeys;
use lakebed_placement::{SafekeeperSet, State, TimelineState, recovery};
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect, convert, v1};
use lakebed_safekeeper::backup::archive::{Archive, Reader};
use lakebed_storage_format::wal_objects::{covered, last_run_start};
use lakebed_types::{Generation, Lsn, NodeId, TenantId, TimelineId};

use super::Name;
use crate::wal::manifests_beyond;

/// Timelines that are looked at or restored at a time.
pub const AT_A_TIME: usize = 16;
const SAFEKEEPER_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a branch's WAL comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Safekeepers,
    Store,
    Lost,
}

/// A branch for the report.
pub struct Found {
    pub id: Name,
    pub tenant: String,
    pub name: String,
    pub deleted: bool,
    pub source: Source,
    pub last_lsn: Lsn,
}

/// The end of a timeline's WAL.
pub struct End {
    pub lsn: Lsn,
    /// The terms that wrote it; empty if the timeline has no WAL of its own.
    pub history: Vec<v1::TermStart>,
    membership: Option<SafekeeperSet>,
}

/// What a recovery does.
pub struct Survey {
    /// The state to install.
    pub state: State,
    pub branches: Vec<Found>,
    /// The timelines to create on their safekeepers.
    pub restored: BTreeMap<Name, End>,
}

/// Surveys every timeline; those in `restored` have only object storage left.
pub async fn run(store: &BlobStore, mut state: State, restored: &BTreeSet<Name>) -> anyhow::Result<Survey> {
    let mut branches = list(&state, restored);
    let keyring = match restored.is_empty() {
        true => Keyring::default(),
        false => BucketKeys::of_state(&state).keyring(None).await,
    };
    let ends = stream::iter(&branches).map(async |branch| {
        let end = match branch.source {
            Source::Store => end_in_store(store, &keyring, branch.id, branch.last_lsn).await,
            _ => end_on_safekeepers(&state, branch.id, branch.last_lsn).await,
        };
        anyhow::Ok((
            branch.id,
            end.with_context(|| format!("{}: branch {}", unusable(&branch.tenant), branch.name))?,
        ))
    });
    let mut ends: BTreeMap<Name, End> = ends.buffer_unordered(AT_A_TIME).try_collect().await?;
    let mut lost = BTreeSet::new();
    for (name, end) in &mut ends {
        let timeline = state
            .tenants
            .get_mut(&name.0)
            .and_then(|tenant| tenant.timelines.get_mut(&name.1));
        if let Some((timeline, membership)) = timeline.zip(end.membership.take()) {
            recovery::adopt_membership(timeline, membership);
        }
        if restored.contains(name) {
            lost.extend(recovery::end_at(&mut state, *name, end.lsn));
        }
    }
    for branch in &mut branches {
        branch.last_lsn = ends[&branch.id].lsn;
        if lost.contains(&branch.id.1) {
            branch.source = Source::Lost;
        }
    }
    ends.retain(|name, _| restored.contains(name) && !lost.contains(&name.1));
    // Fails before anything is changed, if the layers cannot be rewound.
    layers_beyond(store, &state, &ends).await?;
    Ok(Survey {
        state,
        branches,
        restored: ends,
    })
}

/// The branches that have WAL, each with its start as its last LSN.
fn list(state: &State, restored: &BTreeSet<Name>) -> Vec<Found> {
    let mut found = Vec::new();
    for (&id, tenant) in &state.tenants {
        let live = tenant
            .branches
            .iter()
            .map(|(name, timeline)| (*timeline, name, false));
        let deleted = tenant
            .deleted_branches()
            .map(|(timeline, deleted)| (timeline, &deleted.name, true));
        for (timeline, name, deleted) in live.chain(deleted) {
            let known = &tenant.timelines[&timeline];
            if known.state != TimelineState::Importing {
                found.push(Found {
                    id: (id, timeline),
                    tenant: tenant.name.to_string(),
                    name: name.to_string(),
                    deleted: deleted || tenant.is_restorable(),
                    source: if restored.contains(&(id, timeline)) {
                        Source::Store
                    } else {
                        Source::Safekeepers
                    },
                    last_lsn: known.start_lsn,
                });
            }
        }
    }
    found.sort_by(|a, b| (&a.tenant, &a.name).cmp(&(&b.tenant, &b.name)));
    found
}

async fn end_in_store(store: &BlobStore, keyring: &Keyring, name: Name, start: Lsn) -> anyhow::Result<End> {
    let archive = Archive::new(store.clone(), name).with_keyring(keyring.clone());
    let objects: Vec<_> = archive
        .list()
        .await?
        .into_iter()
        .map(|(object, _)| object)
        .collect();
    let lsn = last_run_start(&objects).map_or(start, |first| covered(first, objects.iter()).max(start));
    let mut history = Vec::new();
    if lsn > start {
        let (uploaded, _) = archive.state_at(&mut Reader::default(), Lsn(lsn.0 - 1)).await?;
        let terms = uploaded.term_history.entries().iter();
        history.extend(terms.map(|(term, start)| v1::TermStart {
            term: term.0,
            start_lsn: start.0,
        }));
    }
    Ok(End {
        lsn,
        history,
        membership: None,
    })
}

/// What a safekeeper has of a timeline; none if it has nothing or does not answer.
pub async fn timeline_status(
    address: &str,
    (tenant, timeline): Name,
) -> Option<v1::SafekeeperTimelineStatus> {
    let ask = async {
        let mut client = SafekeeperClient::new(connect(address).await.ok()?);
        client
            .get_timeline_status(convert::timeline_ref(tenant, timeline))
            .await
            .ok()
    };
    Some(
        tokio::time::timeout(SAFEKEEPER_TIMEOUT, ask)
            .await
            .ok()??
            .into_inner(),
    )
}

async fn end_on_safekeepers(state: &State, (tenant, timeline): Name, start: Lsn) -> anyhow::Result<End> {
    let known = &state.tenants[&tenant].timelines[&timeline];
    let addresses = known.keepers().into_iter().filter_map(|node| state.address(node));
    let answers =
        futures::future::join_all(addresses.map(|address| timeline_status(address, (tenant, timeline))))
            .await;
    let answers: Vec<_> = answers.into_iter().flatten().collect();
    ensure!(
        !answers.is_empty() || known.state == TimelineState::Creating,
        "none of its safekeepers answered; run this command where it can reach them"
    );
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
    let membership = answers
        .iter()
        .filter_map(|status| status.membership.as_ref())
        .max_by_key(|members| members.generation);
    let membership = membership.map(|members| SafekeeperSet {
        generation: Generation(members.generation),
        current: nodes(&members.current),
        next: (!members.next.is_empty()).then(|| nodes(&members.next)),
    });
    Ok(End {
        lsn: answers
            .iter()
            .map(|status| Lsn(status.commit_lsn))
            .fold(start, Lsn::max),
        history: Vec::new(),
        membership,
    })
}

/// The manifests to remove so that no page is newer than the WAL.
pub async fn layers_beyond(
    store: &BlobStore,
    state: &State,
    ends: &BTreeMap<Name, End>,
) -> anyhow::Result<Vec<String>> {
    let mut rewound = Vec::new();
    for tenant in ends.keys().map(|name| name.0).collect::<BTreeSet<TenantId>>() {
        let mut objects: BTreeMap<TimelineId, Vec<String>> = BTreeMap::new();
        let found = &state.tenants[&tenant];
        for (shard, _) in found.shards_in_force() {
            for path in store.list(&paths::shard(tenant, shard)).await? {
                if let Some(timeline) = paths::timeline_in(&path) {
                    objects.entry(timeline).or_default().push(path);
                }
            }
        }
        for (timeline, objects) in objects {
            let Some(end) = ends.get(&(tenant, timeline)) else {
                continue;
            };
            let (beyond, emptied) = manifests_beyond(store, &objects, timeline, end.lsn)
                .await
                .with_context(|| unusable(found.name.as_str()))?;
            if let Some(directory) = emptied.first() {
                bail!(
                    "{}: WAL was uploaded only up to {}, and all manifests in {directory} are newer; the safekeepers had no [safekeeper.backup], or their upload lagged by more than `rewind_s`",
                    unusable(found.name.as_str()),
                    end.lsn
                );
            }
            rewound.extend(beyond.into_iter().map(|beyond| beyond.path));
        }
    }
    Ok(rewound)
}

fn unusable(tenant: &str) -> String {
    format!(
        "cannot recover tenant {tenant}, so nothing was changed (if this persists, --without {tenant} recovers the others)"
    )
}
