//! Memory and processor limits of a compute, as control groups below those of the agent.
//!
//! The compute enters its groups itself before it starts anything, so that no process of Postgres escapes. If the agent shares
//! its groups with other programs, a compute gets its own only with its first limit, and is then moved there: no service manager
//! would remove them after a crash.

mod hierarchy;
pub(crate) mod host_load;
mod limits;
mod oom;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::ensure;
use lakebed_proto::resources::Resources;
use lakebed_proto::v1;

use crate::lock;
pub use hierarchy::capacity;
use hierarchy::{Group, enter, is_exclusive};
pub use oom::guard_against_group_kill;

/// Holds the directories of the groups that a child process is to enter, one on each line.
pub(crate) const VARIABLE: &str = "LAKEBED_CGROUPS";
const MEMORY: &str = "memory";
const CPU: &str = "cpu";

/// The limits of one compute; 0 for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    pub minimum: Resources,
    pub maximum: Resources,
}

impl Limits {
    pub fn of(options: &v1::EndpointOptions) -> Limits {
        Limits {
            minimum: Resources::minimum(|name| options.settings.get(name)),
            maximum: Resources::new(options.cpu_millis.into(), options.memory_bytes),
        }
    }
}

/// The groups of one compute.
#[derive(Debug, Default)]
pub(crate) struct Cgroup {
    name: String,
    /// The groups that all its processes are in, by controller. Held during a resize, which can take long, and before `state`.
    groups: Mutex<BTreeMap<&'static str, Group>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    directories: BTreeSet<PathBuf>,
    compute: Option<u32>,
    worker: Option<u32>,
    /// The compute started in its memory group. The kernel does not move charges with a process.
    counts_all_memory: bool,
    is_removed: bool,
    has_successor: bool,
    /// The last attempt, and its result.
    attempted: Limits,
    has_failed: bool,
    notices: Vec<String>,
}

/// Enters the groups that the parent process has named.
///
/// # Errors
/// The kernel refuses.
pub fn enter_inherited() -> anyhow::Result<()> {
    let named = std::env::var(VARIABLE).unwrap_or_default();
    named
        .lines()
        .try_for_each(|directory| enter(Path::new(directory), std::process::id()))
}

impl Cgroup {
    /// Prepares the groups of a compute that is about to start. Failures become [notices](Self::notices).
    pub fn create(name: &str, limits: Limits) -> Cgroup {
        let cgroup = Cgroup {
            name: name.to_owned(),
            ..Cgroup::default()
        };
        let is_own = |controller| Group::own(controller).is_ok_and(|own| is_exclusive(&own.directory));
        if limits != Limits::default() || is_own(CPU) && is_own(MEMORY) {
            cgroup.apply(limits, false);
        }
        cgroup
    }

    /// Records the process that was given [`variable`](Self::variable).
    pub fn started(&self, pid: Option<u32>) {
        lock(&self.state).compute = pid;
    }

    /// The processes from which all others descend.
    pub fn roots(&self) -> Vec<u32> {
        let state = lock(&self.state);
        state.compute.into_iter().chain(state.worker).collect()
    }

    /// Whether [`resize`](Self::resize) has nothing to do.
    pub fn has(&self, limits: Limits) -> bool {
        let state = lock(&self.state);
        state.attempted == limits && !state.has_failed
    }

    /// Changes the limits of the running compute, unless a change is in progress. Blocks while the kernel reclaims memory.
    pub fn resize(&self, limits: Limits) {
        self.apply(limits, true);
    }

    fn apply(&self, limits: Limits, is_running: bool) {
        let Ok(mut groups) = self.groups.try_lock() else {
            return;
        };
        if lock(&self.state).has_successor {
            return;
        }
        let wanted = limits.minimum.combine(limits.maximum, u64::max);
        let (mut notices, mut has_failed) = (Vec::new(), false);
        for (controller, noun, amount) in [
            (CPU, "processor", wanted.cpu_millis),
            (MEMORY, "memory", wanted.memory_bytes),
        ] {
            let known = groups.get(controller).cloned();
            let result = match known.map_or_else(|| self.open(controller), Ok) {
                Err(_) if amount == 0 => continue,
                Err(error) => Err(error),
                Ok(group) => match groups.entry(controller).or_insert(group) {
                    group if controller == CPU => limits::set_cpu(group, limits).map(|()| Vec::new()),
                    group => limits::set_memory(group, limits, is_running.then_some(limits::needed)),
                },
            };
            has_failed |= result.is_err();
            notices.extend(
                result.unwrap_or_else(|error| vec![format!("the {noun} limits are not applied: {error:#}")]),
            );
        }
        let mut state = lock(&self.state);
        state.counts_all_memory |= !is_running && groups.contains_key(MEMORY);
        if wanted.memory_bytes != 0 && groups.contains_key(MEMORY) && !state.counts_all_memory {
            notices.push("memory that the compute allocated before its first limit is not counted until its next start".to_owned());
        }
        (state.attempted, state.has_failed, state.notices) = (limits, has_failed, notices);
    }

    /// Creates a group, and moves the processes that already run into it.
    fn open(&self, controller: &'static str) -> anyhow::Result<Group> {
        let mut state = lock(&self.state);
        ensure!(!state.is_removed, "the compute has stopped");
        let group = Group::own(controller)?.create_child(&self.name)?;
        state.directories.insert(group.directory.clone());
        let running: Vec<u32> = state.compute.into_iter().chain(state.worker).collect();
        drop(state);
        if !running.is_empty() {
            group.adopt(&running)?;
        }
        Ok(group)
    }

    /// Which of these limits are not in force, and why.
    pub fn notices(&self, limits: Limits) -> Vec<String> {
        let state = lock(&self.state);
        match state.attempted == limits {
            true => state.notices.clone(),
            false => vec!["the changed limits are being applied".to_owned()],
        }
    }

    /// The value of [`VARIABLE`].
    pub fn variable(&self) -> String {
        let state = lock(&self.state);
        let lines: Vec<_> = state
            .directories
            .iter()
            .map(|directory| directory.to_string_lossy())
            .collect();
        lines.join("\n")
    }

    /// Moves a worker process into the groups.
    pub fn add(&self, pid: u32) -> anyhow::Result<()> {
        let mut state = lock(&self.state);
        state.worker = Some(pid);
        state
            .directories
            .iter()
            .try_for_each(|directory| enter(directory, pid))
    }

    /// Leaves the groups to the compute that follows at once. The kernel neither protects nor moves the cached pages of a removed one.
    ///
    /// It does not during a resize, which could overwrite the successor's limits.
    pub fn leave_to_successor(&self) {
        let groups = self.groups.try_lock();
        lock(&self.state).has_successor = groups.is_ok();
    }

    /// Removes the groups after all, because no compute has followed.
    pub fn take_back(&self) {
        lock(&self.state).has_successor = false;
        self.remove();
    }

    /// Removes the groups, unless processes are left in them.
    pub fn remove(&self) {
        let mut state = lock(&self.state);
        state.is_removed = true;
        // The next compute uses the same names.
        if !state.has_successor {
            state
                .directories
                .retain(|directory| fs::remove_dir(directory).is_err() && directory.exists());
        }
    }
}
