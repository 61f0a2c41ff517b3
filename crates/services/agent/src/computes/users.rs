//! The user IDs of isolated computes.
//!
//! An ID stays with its endpoint, which so keeps its logs, until every ID of the range has been assigned. The least recently used
//! one is then reassigned, but only when it has no process and no files. A file for each ID records the assignment, so that the
//! same holds after a crash of the agent. The agent kills no process of an ID that it has not recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, bail, ensure};
use lakebed_fs::owner::{Owner, make_directories};
use lakebed_fs::{atomic, permissions};
use lakebed_pghost::own_user::{self, OwnUser};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::{Common, files, leftovers};
use crate::config::IsolationConfig;
use crate::lock;

/// The most IDs that one start tries, of the unassigned ones and again of the others.
const MAX_CANDIDATES: usize = 16;
/// A killed process counts until its parent has waited for it.
const REAP_TIME: Duration = Duration::from_secs(2);

/// The content of an ID's file, whose modification time is that of the last lease.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Assignment {
    home: PathBuf,
    /// Distinguishes namesakes, which have the same home.
    holder: String,
}

#[derive(Debug)]
pub(crate) struct Users {
    ids: Range<u32>,
    groups: Vec<u32>,
    records: PathBuf,
    logs: PathBuf,
    leased: Mutex<BTreeSet<u32>>,
    /// Held to work on the ID of another holder.
    assigning: Mutex<()>,
    _claim: File,
}

/// Exclusive use of an ID.
#[derive(Debug)]
pub(crate) struct Lease {
    users: Arc<Users>,
    id: u32,
}

impl Users {
    /// Checks that this host can run the users.
    pub fn open(config: &IsolationConfig, max_computes: u32, common: &Common) -> anyhow::Result<Arc<Users>> {
        let computes = &common.directory;
        let (ids, groups) = config.on_this_host(max_computes)?;
        for id in [ids.start, ids.end - 1] {
            leftovers::has_no_process(id)?;
            ensure!(
                permissions::can_enter(Some((id, id)), computes)?,
                "user {id} cannot enter {}: run `chmod o+x` on it and its parents",
                computes.display()
            );
        }
        let parent = computes.metadata()?;
        ensure!(
            parent.uid() == 0 && parent.mode() & 0o022 == 0,
            "only root may be able to write to {}",
            computes.display()
        );
        for directory in [computes.as_path(), Path::new(leftovers::SHARED_MEMORY)] {
            check_not_replaceable(directory, &groups)?;
        }
        let records = computes.with_file_name("users");
        make_directories(&records, None).with_context(|| format!("cannot create {}", records.display()))?;
        let users = Arc::new(Users {
            _claim: claim(Path::new(leftovers::SHARED_MEMORY), &ids)?,
            ids,
            groups,
            records,
            logs: common.logs.clone(),
            leased: Mutex::default(),
            assigning: Mutex::default(),
        });
        users.sweep()?;
        Ok(users)
    }

    /// Leases the holder's ID, or assigns one and gives it an empty home. Blocks.
    pub fn lease(self: &Arc<Self>, home: PathBuf, holder: String) -> anyhow::Result<Lease> {
        let wanted = Assignment { home, holder };
        if let Some(lease) = self.renew(&wanted) {
            return Ok(lease);
        }
        let _one = lock(&self.assigning);
        // A sweep may have had the ID.
        if let Some(lease) = self.renew(&wanted) {
            return Ok(lease);
        }
        if wanted
            .home
            .metadata()
            .is_ok_and(|home| !self.ids.contains(&home.uid()))
            && !is_in_use(&wanted.home)
        {
            files::keep_logs(&wanted.home, &self.logs);
        }
        remove_home(&wanted.home)?;
        // The pods of one node share the kernel's count of processes, so they should prefer different IDs.
        let (random, last_used) = (lakebed_control_client::random::number()?, self.last_used()?);
        let candidates = candidates(&self.ids, &last_used, &lock(&self.leased), random);
        for lease in candidates.into_iter().filter_map(|id| self.take(id)) {
            if let Err(error) = lease.vacate() {
                tracing::warn!(
                    user = lease.id,
                    error = format!("{error:#}"),
                    "skipping a user ID"
                );
                continue;
            }
            atomic::replace(&lease.record(), &serde_json::to_vec(&wanted)?)?;
            make_directories(&wanted.home, lease.owner())?;
            return Ok(lease);
        }
        bail!("no user ID is free: see the agent's log, or raise `user_ids` in [agent.isolation]")
    }

    fn take(self: &Arc<Self>, id: u32) -> Option<Lease> {
        let is_free = self.ids.contains(&id) && lock(&self.leased).insert(id);
        is_free.then(|| Lease {
            users: self.clone(),
            id,
        })
    }

    fn renew(self: &Arc<Self>, wanted: &Assignment) -> Option<Lease> {
        let lease = self.take(wanted.home.metadata().ok()?.uid())?;
        lease.assignment().filter(|recorded| recorded == wanted)?;
        // The time only orders the candidates.
        let _ = File::open(lease.record()).and_then(|record| record.set_modified(SystemTime::now()));
        permissions::make_private(&wanted.home);
        Some(lease)
    }

    fn last_used(&self) -> std::io::Result<BTreeMap<u32, SystemTime>> {
        let mut times = BTreeMap::new();
        for entry in fs::read_dir(&self.records)? {
            let entry = entry?;
            if let Ok(id) = entry.file_name().to_string_lossy().parse() {
                times.insert(id, entry.metadata()?.modified()?);
            }
        }
        Ok(times)
    }

    /// Stops what the computes of an earlier agent left. Blocks.
    pub fn sweep(self: &Arc<Self>) -> std::io::Result<()> {
        let _one = lock(&self.assigning);
        for lease in leftovers::users()?.into_iter().filter_map(|id| self.take(id)) {
            lease.stop_abandoned();
        }
        Ok(())
    }
}

/// For an agent without isolation: removes the directories of its isolated computes, which the shared user could not enter.
pub(super) fn remove_homes(common: &Common) -> anyhow::Result<()> {
    let records = common.directory.with_file_name("users");
    for entry in fs::read_dir(&common.directory).into_iter().flatten() {
        let home = entry?.path();
        let is_isolated = |it: fs::Metadata| it.is_dir() && records.join(it.uid().to_string()).exists();
        if home.symlink_metadata().is_ok_and(is_isolated) && !is_in_use(&home) {
            files::keep_logs(&home, &common.logs);
            remove_home(&home)?;
        }
    }
    Ok(())
}

/// Refuses a directory if a compute could rename its entries or ancestors, and put its own in their place.
fn check_not_replaceable(directory: &Path, groups: &[u32]) -> anyhow::Result<()> {
    let resolved = directory
        .canonicalize()
        .with_context(|| format!("cannot find {}", directory.display()))?;
    for path in directory.ancestors().chain(resolved.ancestors()) {
        let found = path.metadata()?;
        let mode = Mode::from_raw_mode(found.mode());
        let is_writable =
            mode.contains(Mode::WOTH) || mode.contains(Mode::WGRP) && groups.contains(&found.gid());
        ensure!(
            !is_writable || mode.contains(Mode::SVTX),
            "a compute could replace other users' files in {}: run `chmod +t` on it",
            path.display()
        );
    }
    Ok(())
}

/// Keeps other agents of the host or pod out of the range while the returned file is open.
fn claim(directory: &Path, ids: &Range<u32>) -> anyhow::Result<File> {
    const PREFIX: &str = "lakebed-users-";
    // Any user could take a predictable name first.
    let random = lakebed_control_client::random::number()?;
    let own = directory.join(format!("{PREFIX}{}-{}-{random}", ids.start, ids.end));
    let temporary = directory.join(format!("lakebed-{random}"));
    let file =
        File::create_new(&temporary).with_context(|| format!("cannot write to {}", directory.display()))?;
    // It is locked before it is visible, and visible before the others are read.
    file.try_lock()?;
    fs::rename(temporary, &own)?;
    let range = |path: &Path| {
        let mut parts = path.file_name()?.to_str()?.strip_prefix(PREFIX)?.split('-');
        let is_of_agent = path.symlink_metadata().ok()?.uid() == rustix::process::geteuid().as_raw();
        is_of_agent.then_some(parts.next()?.parse::<u32>().ok()?..parts.next()?.parse().ok()?)
    };
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path != own && range(&path).is_some_and(|other| other.start < ids.end && ids.start < other.end) {
            if is_locked(&path) {
                fs::remove_file(own)?;
                bail!("another agent uses IDs of the range: choose another `first_user_id`");
            }
            let _ = fs::remove_file(path);
        }
    }
    Ok(file)
}

/// The IDs to try, in order: unassigned ones from a random place, then the least recently used.
fn candidates<T: Ord>(
    ids: &Range<u32>,
    last_used: &BTreeMap<u32, T>,
    leased: &BTreeSet<u32>,
    random: u64,
) -> Vec<u32> {
    let start = ids.start + (random % ids.len() as u64) as u32;
    let free = (start..ids.end)
        .chain(ids.start..start)
        .filter(|id| !leased.contains(id));
    let (mut used, unassigned): (Vec<u32>, Vec<u32>) = free.partition(|id| last_used.contains_key(id));
    used.sort_by_key(|id| &last_used[id]);
    [unassigned, used]
        .into_iter()
        .flat_map(|ids| ids.into_iter().take(MAX_CANDIDATES))
        .collect()
}

/// Whether a compute has locked its directory. That of a crashed agent may still be saving its unlogged tables.
fn is_in_use(home: &Path) -> bool {
    is_locked(&home.join("lock"))
}

fn is_locked(path: &Path) -> bool {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty()).is_ok_and(|lock| File::from(lock).try_lock().is_err())
}

fn remove_home(home: &Path) -> anyhow::Result<()> {
    ensure!(
        !is_in_use(home),
        "an earlier compute is still running in {}",
        home.display()
    );
    if !home.exists() {
        return Ok(());
    }
    let _ = fs::remove_file(home.join(lakebed_scratch::FAILED_START));
    // This destroys the key of encrypted files, unless they await a repair.
    files::discard_abandoned(home);
    fs::remove_dir_all(home).with_context(|| format!("cannot remove {}", home.display()))
}

impl Lease {
    pub fn owner(&self) -> Owner {
        Some((self.id, self.id))
    }

    /// For the environment of a compute.
    pub fn variable(&self) -> (&'static str, String) {
        (
            own_user::VARIABLE,
            OwnUser::new(self.id, self.users.groups.clone()).to_string(),
        )
    }

    /// Kills the user's processes and frees its shared memory. The safety of the next holder does not depend on this.
    pub async fn release(self) {
        let _ = tokio::task::spawn_blocking(move || self.stop()).await;
    }

    /// The same after a failed start, whose cause may be a predecessor that is still stopping.
    pub async fn release_unless_in_use(self) {
        let _ = tokio::task::spawn_blocking(move || self.stop_abandoned()).await;
    }

    fn record(&self) -> PathBuf {
        self.users.records.join(self.id.to_string())
    }

    fn assignment(&self) -> Option<Assignment> {
        serde_json::from_slice(&fs::read(self.record()).ok()?).ok()
    }

    /// None if the directory was removed, or is a namesake's by now.
    fn home(&self) -> Option<PathBuf> {
        let home = self.assignment()?.home;
        (home.metadata().ok()?.uid() == self.id).then_some(home)
    }

    fn stop(&self) {
        if let Err(error) = leftovers::stop(self.id) {
            tracing::warn!(
                user = self.id,
                error = format!("{error:#}"),
                "cannot clean up after a compute"
            );
        }
    }

    fn stop_abandoned(&self) {
        if self.record().exists() && !self.home().is_some_and(|home| is_in_use(&home)) {
            self.stop();
        }
    }

    /// Succeeds only if nothing of an earlier holder remains. Only root can then start a process with this ID.
    fn vacate(&self) -> anyhow::Result<()> {
        let was_assigned = self.record().exists();
        ensure!(
            !was_assigned || self.assignment().is_some(),
            "cannot read {}",
            self.record().display()
        );
        self.stop_abandoned();
        let deadline = Instant::now() + REAP_TIME;
        while !leftovers::has_no_process(self.id)? {
            ensure!(was_assigned && Instant::now() < deadline, "it has processes");
            std::thread::sleep(Duration::from_millis(50));
        }
        self.home().map_or(Ok(()), |home| remove_home(&home))?;
        leftovers::remove(self.id)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        lock(&self.users.leased).remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_agents_cannot_share_an_id() {
        let host = tempfile::tempdir().unwrap();
        let [first, _second] = [10..20, 20..30].map(|ids| claim(host.path(), &ids).unwrap());
        claim(host.path(), &(5..11)).unwrap_err();
        first.unlock().unwrap();
        claim(host.path(), &(5..11)).unwrap();
        assert_eq!(fs::read_dir(&host).unwrap().count(), 2);
    }

    #[test]
    fn unassigned_ids_come_first_and_leased_or_foreign_ones_never() {
        let last_used = [(9, 0), (10, 3), (12, 2), (13, 1), (15, 0)].into();
        assert_eq!(
            candidates(&(10..15), &last_used, &[13].into(), 8),
            [14, 11, 12, 10]
        );
        assert_eq!(candidates(&(13..14), &last_used, &[13].into(), 8), [0; 0]);
    }

    #[test]
    fn a_volume_that_computes_can_rearrange_is_refused() {
        let volume = tempfile::tempdir().unwrap();
        let computes = volume.path().join("agent/computes");
        make_directories(&computes, None).unwrap();
        let group = [volume.path().metadata().unwrap().gid()];
        for (mode, groups, is_safe) in [
            (0o777, &[][..], false),
            (0o1777, &[], true),
            (0o775, &[], true),
            (0o775, &group, false),
        ] {
            rustix::fs::chmod(volume.path(), Mode::from_raw_mode(mode)).unwrap();
            assert_eq!(
                check_not_replaceable(&computes, groups).is_ok(),
                is_safe,
                "{mode:o}"
            );
        }
    }
}
