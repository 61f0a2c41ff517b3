//! Holds the relation files of cleanly stopped primaries, one set for each timeline, in a directory that only the agent can enter.
//!
//! The next compute decides whether a set is still right. The agent never reads its record, which a tenant could have written:
//! it knows the timeline from the endpoint, and measures the size itself. Everything here blocks.

mod policy;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Instant, SystemTime};
use std::{fs, io};

use anyhow::ensure;
use lakebed_fs::beneath::Beneath;
use lakebed_fs::discard::{DISCARDED, discard};
use lakebed_fs::owner::{Owner, make_directories};
use lakebed_proto::v1::KeptVerdict;
use lakebed_scratch::kept::{KEPT, MAX_FILES, RECORD, boot_id, mount_id};
use lakebed_types::{TenantId, TimelineId};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::lock;

/// Among the computes' directories, so that it is on their file system. No compute has this name.
const DIRECTORY: &str = "+kept+files";
/// Names the boot and the mount during which the sets were written.
const MOUNT_FILE: &str = "mount";

pub(crate) type Timeline = (TenantId, TimelineId);

#[derive(Clone, Copy, Debug)]
struct Set {
    stopped: SystemTime,
    /// `None` until it is measured.
    bytes: Option<u64>,
    verdict: KeptVerdict,
    confirmed: Instant,
}

impl Set {
    fn new(stopped: SystemTime) -> Set {
        Set {
            stopped,
            bytes: None,
            verdict: KeptVerdict::Unspecified,
            confirmed: Instant::now(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct KeptFiles {
    directory: PathBuf,
    /// `None` if the kernel cannot identify a mount. Sets then last only for this process, whose open files prevent an unmount.
    mount: Option<String>,
    configured: Mutex<Option<u64>>,
    is_off: AtomicBool,
    /// A set has arrived since the last check for lost writes.
    needs_sync: AtomicBool,
    /// Held to rename a set.
    sets: Mutex<BTreeMap<Timeline, Set>>,
    /// The size of each standby's files. They have precedence over the sets.
    standbys: Mutex<BTreeMap<Timeline, u64>>,
    /// For both, at the last eviction.
    budget: AtomicU64,
    bytes: Gauge,
    branches: Gauge,
    evicted_bytes: Counter,
}

impl KeptFiles {
    /// Takes over the sets of an earlier agent, unless the disk may have lost writes since.
    pub fn open(computes: &Path, configured: Option<u64>) -> KeptFiles {
        let mount = computes.ancestors().find_map(mount_id).zip(boot_id().ok());
        let kept = KeptFiles {
            directory: computes.join(DIRECTORY),
            mount: mount.map(|(mount, boot)| format!("{boot} {mount}")),
            configured: configured.into(),
            ..KeptFiles::default()
        };
        let is_intact =
            kept.mount.is_some() && fs::read_to_string(kept.directory.join(MOUNT_FILE)).ok() == kept.mount;
        let describe = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let (tenant, timeline) = name.to_str()?.split_once('-')?;
            let stopped = entry.metadata().ok()?.modified().ok()?.min(SystemTime::now());
            Some(((tenant.parse().ok()?, timeline.parse().ok()?), Set::new(stopped)))
        };
        lock(&kept.sets).extend(
            fs::read_dir(&kept.directory)
                .into_iter()
                .flatten()
                .flatten()
                .filter_map(describe),
        );
        if !is_intact {
            kept.discard_if(|_, _| Some("the host may have rebooted, or mounted the disk again"));
            let _ = fs::remove_file(kept.directory.join(MOUNT_FILE));
        }
        kept.needs_sync.store(!kept.timelines().is_empty(), SeqCst);
        kept
    }

    /// Discards all sets, and stores no more.
    pub fn turn_off(&self, reason: &str) {
        self.is_off.store(true, SeqCst);
        self.discard_if(|_, _| Some(reason));
    }

    /// Whether a set has arrived since the last call.
    pub fn take_needs_sync(&self) -> bool {
        self.needs_sync.swap(false, SeqCst)
    }

    pub fn register(&self, registry: &mut Registry) {
        registry.register("kept_bytes", "Size of the kept files", self.bytes.clone());
        registry.register("kept_branches", "Branches with kept files", self.branches.clone());
        registry.register(
            "kept_evicted_bytes",
            "Kept files evicted for space",
            self.evicted_bytes.clone(),
        );
    }

    pub fn configure(&self, bytes: u64) {
        *lock(&self.configured) = Some(bytes);
    }

    /// The most that one compute may keep.
    pub fn limit(&self) -> u64 {
        match self.is_off.load(SeqCst) {
            true => 0,
            false => lock(&self.configured).unwrap_or(u64::MAX),
        }
    }

    /// Records the size of a standby's files, and returns the most that they may take.
    pub fn standby_budget(&self, timeline: Timeline, bytes: u64) -> u64 {
        self.needs_sync.store(true, SeqCst);
        let mut standbys = lock(&self.standbys);
        standbys.insert(timeline, bytes);
        policy::standby_share(
            self.budget.load(SeqCst),
            standbys.len(),
            standbys.values().sum::<u64>() - bytes,
        )
    }

    pub fn forget_standby(&self, timeline: Timeline) {
        lock(&self.standbys).remove(&timeline);
    }

    pub fn timelines(&self) -> Vec<Timeline> {
        lock(&self.sets).keys().copied().take(policy::MAX_SETS).collect()
    }

    fn path(&self, (tenant, timeline): Timeline) -> PathBuf {
        self.directory.join(format!("{tenant}-{timeline}"))
    }

    /// Takes what a primary has kept in its directory.
    pub fn store(&self, timeline: Timeline, home: &Path) {
        if !home.join(KEPT).symlink_metadata().is_ok_and(|kept| kept.is_dir()) {
            return;
        }
        self.discard_one(timeline, "a later stop has replaced them");
        let store = || {
            let (mut sets, mount) = (lock(&self.sets), self.directory.join(MOUNT_FILE));
            if self.is_off.load(SeqCst) {
                return Ok(());
            }
            self.needs_sync.store(true, SeqCst);
            make_directories(&self.directory, None)?;
            if !mount.exists() {
                fs::write(mount, self.mount.as_deref().unwrap_or_default())?;
            }
            fs::rename(home.join(KEPT), self.path(timeline))?;
            sets.insert(timeline, Set::new(SystemTime::now()));
            io::Result::Ok(())
        };
        if let Err(error) = store() {
            tracing::warn!(timeline = %timeline.1, %error, "cannot store the kept files");
        }
    }

    /// Puts a timeline's set in the directory of its next primary.
    pub fn hand_over(&self, timeline: Timeline, home: &Path, owner: Owner) {
        let hand_over = || {
            let mut sets = lock(&self.sets);
            if sets.contains_key(&timeline) {
                let user = self.path(timeline).symlink_metadata()?.uid();
                ensure!(
                    owner.is_none_or(|owner| owner.0 == user),
                    "the compute has another user ID"
                );
                make_directories(home, owner)?;
                fs::rename(self.path(timeline), home.join(KEPT))?;
                sets.remove(&timeline);
            }
            Ok(())
        };
        if let Err(error) = hand_over() {
            self.discard_one(timeline, &error.to_string());
        }
    }

    pub(super) fn discard_one(&self, timeline: Timeline, reason: &str) {
        self.discard_if(|other, _| (other == timeline).then_some(reason));
    }

    /// A set that cannot be removed stays listed, so that it is tried again.
    fn discard_if<'a>(&self, reason: impl Fn(Timeline, &Set) -> Option<&'a str>) {
        let mut sets = lock(&self.sets);
        let doomed = Vec::from_iter(sets.iter().filter_map(|(id, set)| Some((*id, reason(*id, set)?))));
        if doomed.is_empty() {
            return;
        }
        let paths = Vec::from_iter(doomed.iter().map(|(timeline, _)| self.path(*timeline)));
        // A full disk has no room for the bin.
        let is_moved = discard(&paths, &self.directory.join(DISCARDED)).is_ok();
        for ((timeline, reason), path) in doomed.into_iter().zip(paths) {
            if is_moved || fs::remove_dir_all(&path).is_ok() || !path.exists() {
                tracing::info!(timeline = %timeline.1, reason, "discarded the kept files");
                sets.remove(&timeline);
            }
        }
    }

    /// Records the controllers' verdicts, if any, and discards the sets that may not stay.
    pub fn review(&self, verdicts: impl Iterator<Item = (Timeline, KeptVerdict)>, is_stopping: bool) {
        for (timeline, verdict) in verdicts {
            if let Some(set) = lock(&self.sets).get_mut(&timeline) {
                set.verdict = verdict;
                if verdict != KeptVerdict::Unspecified {
                    set.confirmed = Instant::now();
                }
            }
        }
        self.discard_if(|_, set| {
            let age = set.stopped.elapsed().unwrap_or_default();
            policy::expiry(set.verdict, set.confirmed.elapsed(), age, is_stopping)
        });
    }

    /// Waits until the discarded sets are deleted.
    pub fn finish_deleting(&self) {
        let _ = fs::remove_dir_all(self.directory.join(DISCARDED));
    }

    /// Evicts the files of the oldest stops until the rest fits the budget.
    pub fn evict(&self, largest_cache: u64) {
        self.finish_deleting();
        let mut sets = Vec::from_iter(lock(&self.sets).clone());
        sets.sort_by_key(|(_, set)| set.stopped);
        for (timeline, set) in sets.iter_mut().filter(|(_, set)| set.bytes.is_none()) {
            set.bytes = Some(self.shrink(*timeline, set, u64::MAX));
        }
        let mut total: u64 = sets.iter().filter_map(|(_, set)| set.bytes).sum();
        let warmed: u64 = lock(&self.standbys).values().sum();
        let free = self
            .directory
            .ancestors()
            .find_map(|path| rustix::fs::statvfs(path).ok())
            .map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        let budget = policy::budget(
            *lock(&self.configured),
            free.saturating_add(total + warmed),
            largest_cache,
        );
        self.budget.store(budget, SeqCst);
        let budget = budget.saturating_sub(warmed);
        for (index, (timeline, set)) in sets.iter().enumerate() {
            let bytes = set.bytes.unwrap_or(0);
            let allowed = match sets.len() - index > policy::MAX_SETS {
                true => 0,
                false if total <= budget => break,
                false => bytes.saturating_sub(total - budget),
            };
            let freed = bytes.saturating_sub(self.shrink(*timeline, set, allowed));
            self.evicted_bytes.inc_by(freed);
            total -= freed;
        }
        self.bytes.set(i64::try_from(total).unwrap_or(i64::MAX));
        self.branches.set(lock(&self.sets).len() as i64);
    }

    /// Returns the set's new size. A compute may take the set meanwhile, and then fetches the files that are missing.
    fn shrink(&self, timeline: Timeline, set: &Set, allowed: u64) -> u64 {
        let is_same = |now: &Set| now.stopped == set.stopped;
        let reason = match trim(&self.path(timeline), allowed) {
            Ok(bytes) if bytes <= allowed => {
                if let Some(now) = lock(&self.sets).get_mut(&timeline).filter(|now| is_same(now)) {
                    now.bytes = Some(bytes);
                }
                return bytes;
            }
            Ok(_) => "their space is needed".to_owned(),
            Err(error) => error.to_string(),
        };
        self.discard_if(|other, now| (other == timeline && is_same(now)).then_some(reason.as_str()));
        0
    }
}

/// Deletes a set's largest relation files until it takes at most `allowed` bytes. Returns what it takes then.
fn trim(path: &Path, allowed: u64) -> anyhow::Result<u64> {
    // The entry came from a compute, so it may be a link.
    let parent = Beneath::open(path.parent().unwrap_or(path))?.of_user(path.symlink_metadata()?.uid());
    let directory = parent.directory(path.file_name().unwrap_or_default())?;
    let mut files: Vec<(u64, OsString)> = Vec::new();
    for name in directory.names()? {
        let name = name?;
        let status = directory.status(&name)?;
        ensure!(
            status.is_file() && files.len() <= MAX_FILES,
            "their directory has other content"
        );
        let bytes = lakebed_scratch::space::used(&status, || directory.file(&name).ok());
        files.push((bytes.max(4096), name));
    }
    let mut total = files.iter().map(|(bytes, _)| bytes).sum();
    files.retain(|(_, name)| name != RECORD);
    files.sort_unstable();
    while total > allowed
        && let Some((bytes, name)) = files.pop()
    {
        directory.remove(&name)?;
        total -= bytes;
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: u64 = 1 << 20;

    /// Stores a set of two files.
    fn stop(kept: &KeptFiles, home: &Path, number: u8) -> Timeline {
        fs::create_dir_all(home.join(KEPT)).unwrap();
        for (name, bytes) in [(RECORD, 1), ("1", FILE_BYTES), ("2", FILE_BYTES)] {
            fs::write(home.join(KEPT).join(name), vec![1; bytes as usize]).unwrap();
        }
        let timeline = (TenantId([0; 16]), TimelineId([number; 16]));
        kept.store(timeline, home);
        timeline
    }

    #[test]
    fn the_oldest_files_and_sets_that_hide_their_size_are_evicted() {
        let home = tempfile::tempdir().unwrap();
        let kept = KeptFiles::open(home.path(), Some(7 * FILE_BYTES / 2));
        let sets = [4, 3, 2, 1].map(|number| stop(&kept, home.path(), number));
        fs::create_dir(kept.path(sets[3]).join("more")).unwrap();
        let entries = || sets.map(|set| fs::read_dir(kept.path(set)).map_or(0, Iterator::count));
        kept.evict(0);
        assert_eq!(entries(), [0, 2, 3, 0]);
        kept.evict(u64::MAX);
        assert_eq!((entries(), kept.bytes.get(), kept.branches.get()), ([0; 4], 0, 0));
    }

    #[test]
    fn nothing_is_kept_once_it_is_turned_off() {
        let home = tempfile::tempdir().unwrap();
        let kept = KeptFiles::open(home.path(), None);
        stop(&kept, home.path(), 1);
        assert!(kept.take_needs_sync() && !kept.take_needs_sync());
        kept.turn_off("the disk has lost a write");
        stop(&kept, home.path(), 2);
        assert_eq!((kept.timelines().len(), kept.limit()), (0, 0));
    }

    #[test]
    fn a_set_outlasts_its_agent_but_not_its_mount_or_user() {
        let home = tempfile::tempdir().unwrap();
        let open = || KeptFiles::open(home.path(), None);
        let kept = open();
        let [first, second] = [1, 2].map(|number| stop(&kept, home.path(), number));
        assert_eq!(kept.directory.metadata().unwrap().mode() & 0o777, 0o700);
        kept.hand_over(first, home.path(), Some((4711, 4711)));
        assert!(!home.path().join(KEPT).exists() && !kept.path(first).exists());
        assert_eq!(open().timelines() == [second], kept.mount.is_some());
        fs::write(kept.directory.join(MOUNT_FILE), "another boot").unwrap();
        assert!(open().timelines().is_empty() && !kept.path(second).exists());
    }
}
