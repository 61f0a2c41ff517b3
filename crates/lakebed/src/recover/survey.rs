//! Finds where each branch of a tenant ends, and checks that its objects reach there. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_crypto::Keyring;
use lakebed_placement::recovery::relocation::layer_epoch;
use lakebed_placement::recovery::site_of;
use lakebed_placement::{SafekeeperSet, State, Tenant, Timeline, TimelineState};
use lakebed_safekeeper::backup::archive::Archive;
use lakebed_storage_format::wal_objects::covered;
use lakebed_types::{Epoch, Lsn, TenantId, Term, TimelineId};

use super::archived::ArchivedWal;
use super::layers::{ShardObjects, Sound};
use super::report::{Branch, Source};
use super::{AT_A_TIME, Name, cut, safekeepers};

/// How often a tenant is surveyed or copied while running nodes replace its objects.
pub const ATTEMPTS: usize = 4;

/// What a recovery makes of one branch.
#[derive(Debug)]
pub struct BranchPlan {
    pub report: Branch,
    /// One for each shard that has stored the branch.
    pub manifests: Vec<Sound>,
    /// If it is restored from object storage: the paths of its WAL, and the terms that wrote it.
    pub wal: Vec<String>,
    pub terms: Vec<(Term, Lsn)>,
    /// If it is intact: the newest membership on its safekeepers.
    pub membership: Option<SafekeeperSet>,
    /// Unlike a note, it does not mean that the store is defective.
    pub warning: Option<String>,
}

impl BranchPlan {
    fn lose(&mut self, why: String) {
        (self.report.wal, self.report.last_lsn) = (Source::Lost, None);
        self.report.notes.push(why);
        self.manifests.clear();
        self.wal.clear();
    }
}

pub type TenantPlan = BTreeMap<TimelineId, BranchPlan>;

/// Whether an object was deleted between a listing and its use.
pub fn has_vanished(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(BlobError::NotFound(_)))
}

/// What is surveyed.
pub struct Survey<'a> {
    pub store: &'a BlobStore,
    /// The backup, which says where the objects are.
    pub backup: &'a State,
    /// The same, with the nodes' present addresses.
    pub adapted: &'a State,
    /// The timelines that have only object storage left.
    pub restored: &'a BTreeSet<Name>,
    /// What an earlier recovery has seen in the archives.
    pub archived_lsns: &'a BTreeMap<TimelineId, Lsn>,
    pub keyring: Keyring,
}

impl Survey<'_> {
    /// Whether any timeline of a tenant is restored from object storage.
    pub fn moves(&self, tenant: TenantId) -> bool {
        let all = (tenant, TimelineId([0; 16]))..=(tenant, TimelineId([u8::MAX; 16]));
        self.restored.range(all).next().is_some()
    }

    /// Fails if nothing of the tenant can be recovered.
    pub async fn tenant(&self, id: TenantId) -> anyhow::Result<TenantPlan> {
        for attempt in 1..ATTEMPTS {
            match self.tenant_once(id).await {
                Err(error) if has_vanished(&error) => {}
                // A listing may miss both a part and the object that replaces it.
                Ok(plan) if attempt == 1 && plan.values().any(|branch| branch.report.incomplete) => {}
                surveyed => return surveyed,
            }
        }
        self.tenant_once(id).await
    }

    async fn tenant_once(&self, id: TenantId) -> anyhow::Result<TenantPlan> {
        let tenant = &self.backup.tenants[&id];
        if self.moves(id) {
            self.keyring.check(id)?;
        }
        let surveys = stream::iter(Branch::all_of(tenant)).map(async |branch| {
            let (timeline, context) = (branch.timeline, format!("branch {}", branch.branch));
            anyhow::Ok((timeline, self.branch(id, branch).await.context(context)?))
        });
        let mut plan: TenantPlan = surveys.buffer_unordered(AT_A_TIME).try_collect().await?;
        if self.moves(id) {
            lose_orphans(self.backup, tenant, &mut plan);
        }
        let remains = |id| {
            plan.get(id)
                .is_none_or(|branch| branch.report.wal != Source::Lost)
        };
        let mut branches = plan.values().map(|branch| &branch.report);
        if let Some(cause) = branches.find(|branch| branch.incomplete && branch.wal == Source::Lost) {
            ensure!(
                tenant.branches.values().any(remains),
                "branch {}: {}",
                cause.branch,
                cause.notes.join("; ")
            );
        }
        Ok(plan)
    }

    async fn wal(&self, name: Name) -> anyhow::Result<ArchivedWal> {
        let known = &self.backup.tenants[&name.0].timelines[&name.1];
        let archive = Archive::new(self.store.in_epoch(Epoch::of(known.safekeepers.generation)), name);
        ArchivedWal::list(archive.with_keyring(self.keyring.clone())).await
    }

    /// Where the archive of each branch ends. Needs no key.
    pub async fn archive_ends(&self, id: TenantId) -> anyhow::Result<BTreeMap<TimelineId, Lsn>> {
        let ends = stream::iter(Branch::all_of(&self.backup.tenants[&id]))
            .map(async |branch| anyhow::Ok((branch.timeline, self.wal((id, branch.timeline)).await?.reach)));
        ends.buffer_unordered(AT_A_TIME).try_collect().await
    }

    async fn branch(&self, id: TenantId, report: Branch) -> anyhow::Result<BranchPlan> {
        let (tenant, name) = (&self.backup.tenants[&id], (id, report.timeline));
        let known = &tenant.timelines[&name.1];
        let is_upgrade = self.backup.branch_lsn(name.1, known) < known.start_lsn;
        let layers = self.store.in_epoch(layer_epoch(tenant));
        let directories = tenant
            .shards_in_force()
            .map(|(shard, _)| paths::timeline(id, shard, name.1));
        let mut shards =
            try_join_all(directories.map(|directory| ShardObjects::read(&layers, directory))).await?;
        let wal = self.wal(name).await?;
        let mut plan = BranchPlan {
            report,
            manifests: Vec::new(),
            wal: Vec::new(),
            terms: Vec::new(),
            membership: None,
            warning: None,
        };
        if self.restored.contains(&name) {
            if let Some(seen) = self.archived_lsns.get(&name.1).filter(|seen| **seen > wal.reach) {
                plan.report.incomplete = true;
                plan.report.notes.push(format!(
                    "its archive reached {seen} when the tenant was left out, but that WAL has been deleted since"
                ));
            }
            in_store(known, is_upgrade, &mut shards, wal, &mut plan).await?;
            if plan.report.incomplete {
                try_join_all(shards.iter().map(|shard| shard.check_unchanged(&layers))).await?;
            }
            return Ok(plan);
        }
        // After the listings, since computes may be running.
        let stored = shards.iter().map(ShardObjects::reach).fold(wal.reach, Lsn::max);
        let held = safekeepers::held(self.adapted, name, stored).await?;
        (plan.report.last_lsn, plan.membership) = (Some(held.commit), Some(held.membership));
        match current_manifests(known, is_upgrade, shards, &wal, held.local_start) {
            Ok(manifests) => plan.manifests = manifests,
            Err(error) if self.moves(id) => return Err(error),
            // The recovery does not touch this tenant's objects, and its pageservers may have the only copy.
            Err(error) => {
                plan.report.incomplete = true;
                plan.report.notes.push(error.to_string());
            }
        }
        Ok(plan)
    }
}

/// The manifests of a timeline whose safekeepers have the WAL from `local_start` on.
fn current_manifests(
    known: &Timeline,
    is_upgrade: bool,
    shards: Vec<ShardObjects>,
    wal: &ArchivedWal,
    local_start: Lsn,
) -> anyhow::Result<Vec<Sound>> {
    let mut manifests = Vec::new();
    for mut shard in shards {
        let newest = shard.candidates.len().checked_sub(1);
        let sound = newest.and_then(|newest| shard.check(newest, known.parent.is_some()));
        if let Some(why) =
            shard.rejection_after(sound.as_ref().map(|sound| sound.version).unwrap_or_default())
        {
            bail!("{why}");
        }
        let Some(sound) = sound else {
            ensure!(
                known.state == TimelineState::Creating && !is_upgrade,
                "{} has no manifest",
                shard.location
            );
            continue;
        };
        let reached = covered(sound.manifest.disk_consistent, wal.objects.iter());
        ensure!(
            reached >= local_start,
            "the WAL at {reached} is neither archived nor on the safekeepers"
        );
        manifests.push(sound);
    }
    Ok(manifests)
}

/// Plans the restore of a timeline from object storage. Each round rejects an object, or ends.
async fn in_store(
    known: &Timeline,
    is_upgrade: bool,
    shards: &mut [ShardObjects],
    mut wal: ArchivedWal,
    plan: &mut BranchPlan,
) -> anyhow::Result<()> {
    let (start, has_parent) = (known.start_lsn, known.parent.is_some());
    // A shard without a manifest creates the branch again from its parent, unless it was imported.
    let lsns = |shard: &ShardObjects| match shard.candidates.is_empty() && has_parent && !is_upgrade {
        true => vec![start],
        false => shard.candidates.iter().map(|(_, lsn)| *lsn).collect(),
    };
    let cut = loop {
        let Some(cut) = cut::last_sound(start, &wal.objects, &shards.iter().map(lsns).collect::<Vec<_>>())
        else {
            plan.report.incomplete = true;
            plan.lose(why_unsound(shards, &wal));
            return Ok(());
        };
        let chosen = shards.iter_mut().zip(&cut.manifests);
        let chosen = chosen.filter(|(shard, _)| !shard.candidates.is_empty());
        if let Some(manifests) = chosen.map(|(shard, at)| shard.check(*at, has_parent)).collect()
            && wal.check(cut.read_from..cut.wal.end).await?
        {
            plan.manifests = manifests;
            if wal.may_end_in_late_upload(cut.wal.end, known.safekeepers.generation)
                && !check_sites(known, shards, &mut wal, &cut, plan).await?
            {
                continue;
            }
            break cut;
        }
    };
    let (end, report) = (cut.wal.end, &mut plan.report);
    (plan.wal, plan.terms) = (wal.paths(&cut.wal), wal.terms(end));
    assert!(
        end == start || !plan.terms.is_empty(),
        "the last object was checked"
    );
    (report.wal, report.last_lsn) = (Source::ObjectStore, Some(end));
    let reach = shards.iter().map(ShardObjects::reach).fold(wal.reach, Lsn::max);
    report.discarded_to_lsn = (reach > end).then_some(reach);
    report.notes.append(&mut wal.rejected);
    let runs = cut::runs(&wal.objects);
    if wal.reach > end {
        let resumes = runs.iter().map(|run| run.start).find(|begin| *begin > end);
        report.incomplete = true;
        report.notes.push(format!(
            "the archive has a gap from {end} to {}, so the commits from {end} to {reach} cannot be recovered",
            resumes.unwrap_or(wal.reach)
        ));
    }
    // Even a branch without a commit has an object.
    if wal.reach == Lsn::INVALID && reach > end {
        report.incomplete = true;
        report.notes.push(format!(
            "none of its WAL is archived, although its layers reach {reach}"
        ));
    }
    if runs.iter().any(|run| !run.is_empty() && run.end < cut.wal.start) {
        report.notes.push(format!(
            "the archive has a gap before {}; no row is affected, but replication slots cannot read earlier WAL",
            cut.wal.start
        ));
    }
    for (shard, at) in shards.iter().zip(cut.manifests) {
        match shard.candidates.get(at) {
            Some((version, lsn)) => report.notes.extend(shard.rejection_after(*version).map(|why| {
                format!("{why}; the pages are rebuilt from WAL, but configuration files and slots may be as of {lsn}")
            })),
            None if known.state == TimelineState::Creating => {}
            None => {
                report.incomplete = true;
                report.notes.push(format!("{} has no usable manifest, so more of the branch may be missing", shard.location));
            }
        }
    }
    Ok(())
}

/// For WAL that may continue past the LSN at which a recovery without epochs started this site. Layers of this site may have other
/// records there, so the earlier site's are preferred if they are usable. Returns false if it has rejected an object.
async fn check_sites(
    known: &Timeline,
    shards: &mut [ShardObjects],
    wal: &mut ArchivedWal,
    cut: &cut::Cut,
    plan: &mut BranchPlan,
) -> anyhow::Result<bool> {
    const MIXED: &str = "its layers and its last WAL are from the two sides of a recovery by an earlier release, and may contradict each other";
    let (site, start) = (site_of(known.safekeepers.generation), known.start_lsn);
    let mut is_mixed = false;
    for (shard, &at) in shards.iter_mut().zip(&cut.manifests) {
        let Some(&(_, lsn)) = shard.candidates.get(at) else {
            continue;
        };
        // The first manifest of a site repeats the LSN of the last one before it.
        let mut earlier = shard
            .candidates
            .iter()
            .filter(|((generation, _), _)| site_of(*generation) < site);
        if lsn == cut.wal.end || earlier.clone().any(|(_, other)| *other == lsn) {
            continue;
        }
        let usable = earlier.rfind(|(version, lsn)| {
            cut::covers(&cut.wal, start, *lsn) && shard.resolve(*version, known.parent.is_some()).is_ok()
        });
        if let Some(&(_, from)) = usable {
            // A rejection is final, so the additional WAL must prove intact first.
            if wal.check(cut::replays_from(start, from)..cut.wal.end).await? {
                shard.reject(at, MIXED.to_owned());
            }
            return Ok(false);
        }
        is_mixed = true;
    }
    let report = &mut plan.report;
    report.incomplete |= is_mixed;
    report.notes.extend(is_mixed.then(|| MIXED.to_owned()));
    plan.warning = Some(format!(
        "{}/{}: an earlier release recovered this branch without recording its last LSN, and the store has no WAL from after that recovery. If it reported an LSN before {}, the old site has uploaded late, and the commits that it discarded are back",
        report.tenant, report.branch, cut.wal.end
    ));
    Ok(true)
}

fn why_unsound(shards: &[ShardObjects], wal: &ArchivedWal) -> String {
    let of_shard = |shard: &ShardObjects| {
        match (shard.rejection_after(Default::default()), shard.candidates.first()) {
        (Some(why), _) => Some(why.clone()),
        (None, None) => Some(format!("{} has no manifest", shard.location)),
        (None, Some((_, oldest))) => (*oldest > wal.reach).then(|| {
            format!(
                "all manifests in {} are newer than the archived WAL; the safekeepers had no [safekeeper.backup], or their upload lagged by more than `rewind_s`",
                shard.location
            )
        }),
    }
    };
    let cause = shards.iter().find_map(of_shard).or(wal.rejected.first().cloned());
    cause.unwrap_or_else(|| "the archive has a gap where the shards' layers end".to_owned())
}

/// Gives up the branches whose parent cannot be read at the branch point, with their descendants.
fn lose_orphans(state: &State, tenant: &Tenant, plan: &mut TenantPlan) {
    // With whether that needs the operator's consent.
    let cause = |plan: &TenantPlan, id: &TimelineId| {
        let (start, parent) = (
            state.branch_lsn(*id, &tenant.timelines[id]),
            plan.get(&tenant.timelines[id].parent?)?,
        );
        let keeps =
            |sound: &Sound| sound.manifest.horizon <= start || sound.manifest.branches.contains_key(id);
        let own = &plan[id].manifests;
        let is_detached =
            own.len() == tenant.shards.len() && own.iter().all(|own| own.manifest.parent.is_none());
        let has_commits = plan[id].report.last_lsn > Some(start);
        match parent.report.wal {
            Source::Lost => Some(("its parent is lost", has_commits)),
            Source::ObjectStore if parent.report.last_lsn < Some(start) => {
                Some(("it starts after the last uploaded WAL of its parent", has_commits))
            }
            _ if is_detached || parent.manifests.iter().all(keeps) => None,
            _ => Some(("its parent no longer has the history at the branch point", true)),
        }
    };
    loop {
        let alive = plan
            .iter()
            .filter(|(_, branch)| branch.report.wal != Source::Lost);
        let orphans: Vec<_> = alive
            .filter_map(|(id, _)| Some((*id, cause(plan, id)?)))
            .collect();
        if orphans.is_empty() {
            return;
        }
        for (id, (why, is_incomplete)) in orphans {
            let branch = plan.get_mut(&id).expect("it was just found");
            branch.report.incomplete |= is_incomplete;
            branch.lose(why.to_owned());
        }
    }
}
