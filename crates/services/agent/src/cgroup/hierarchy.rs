//! The agent's own control groups, and the creation of groups below them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lakebed_proto::resources::Resources;

/// Under cgroup v2, the agent moves itself here: a group that has processes cannot limit its children.
const OWN_LEAF: &str = "lakebed-agent";
/// Processes that fork during a move are found in the next pass.
const MAX_PASSES: usize = 10;

/// A group of one controller. Under cgroup v2, all controllers share the directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub directory: PathBuf,
    pub is_v2: bool,
    controller: &'static str,
}

impl Group {
    /// The group that contains the agent and its computes.
    pub fn own(controller: &'static str) -> anyhow::Result<Group> {
        let own = fs::read_to_string("/proc/self/cgroup").context("cannot read /proc/self/cgroup")?;
        Group::find(Path::new("/sys/fs/cgroup"), &own, controller)
    }

    pub fn find(root: &Path, own: &str, controller: &'static str) -> anyhow::Result<Group> {
        let (mut directory, is_v2) = match path_of(own, controller) {
            Some(path) => (root.join(controller).join(path), false),
            None => (
                root.join(path_of(own, "").context("this process is in no control group")?),
                true,
            ),
        };
        if directory.ends_with(OWN_LEAF) {
            directory.pop();
        }
        Ok(Group {
            directory,
            is_v2,
            controller,
        })
    }

    pub fn create_child(&self, name: &str) -> anyhow::Result<Group> {
        if self.is_v2 {
            delegate(&self.directory, self.controller)?;
        }
        let directory = self
            .directory
            .join(format!("lakebed-{}-{name}", std::process::id()));
        fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
        Ok(Group { directory, ..*self })
    }

    pub fn write(&self, file: &str, value: impl ToString) -> anyhow::Result<()> {
        write(&self.directory, file, &value.to_string())
    }

    /// Moves running processes and their descendants here.
    pub fn adopt(&self, roots: &[u32]) -> anyhow::Result<()> {
        // The ID of a process that has exited may be another program's by now.
        let roots: Vec<u32> = roots
            .iter()
            .copied()
            .filter(|pid| descends(*pid, &[std::process::id()]) == Some(true))
            .collect();
        let mut failure = Ok(());
        for _ in 0..MAX_PASSES {
            let all: Vec<u32> = fs::read_dir("/proc")?
                .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
                .collect();
            let inside = members(&self.directory);
            let outside: Vec<u32> = all
                .into_iter()
                .filter(|pid| !inside.contains(pid) && descends(*pid, &roots) == Some(true))
                .collect();
            if outside.is_empty() {
                return Ok(());
            }
            for pid in outside {
                failure = enter(&self.directory, pid).and(failure);
            }
        }
        failure?;
        anyhow::bail!("some processes have not entered the control group yet")
    }
}

/// What the host has, or less if this process's control group is limited.
pub fn capacity() -> Resources {
    let cpus = std::thread::available_parallelism().map_or(0, |cpus| cpus.get() as u64);
    let own = Group::own("memory").ok();
    let limits = own
        .iter()
        .flat_map(|own| own.directory.ancestors())
        .filter_map(|directory| {
            number(directory, "memory.max").or_else(|| number(directory, "memory.limit_in_bytes"))
        });
    Resources::new(cpus * 1000, limits.fold(host_bytes("MemTotal:"), u64::min))
}

pub(super) fn host_bytes(key: &str) -> u64 {
    field(&fs::read_to_string("/proc/meminfo").unwrap_or_default(), key).unwrap_or(0) << 10
}

/// The number after the first word of a line.
pub(super) fn field(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words
            .next()
            .filter(|word| *word == key)
            .and(words.next())?
            .parse()
            .ok()
    })
}

/// None if the file is absent or says `max`.
pub(super) fn number(directory: &Path, file: &str) -> Option<u64> {
    fs::read_to_string(directory.join(file)).ok()?.trim().parse().ok()
}

pub(super) fn members(directory: &Path) -> Vec<u32> {
    let listed = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    listed.lines().filter_map(|pid| pid.parse().ok()).collect()
}

/// Whether no other program is in a group.
pub(super) fn is_exclusive(directory: &Path) -> bool {
    members(directory)
        .into_iter()
        .all(|pid| descends(pid, &[std::process::id()]) != Some(false))
}

pub(super) fn enter(directory: &Path, pid: u32) -> anyhow::Result<()> {
    write(directory, "cgroup.procs", &pid.to_string())
}

fn write(directory: &Path, file: &str, value: &str) -> anyhow::Result<()> {
    let path = directory.join(file);
    fs::write(&path, value).with_context(|| format!("cannot write {}", path.display()))
}

/// This process's group for a controller of cgroup v1, or for cgroup v2 if the name is empty.
fn path_of<'a>(own: &'a str, controller: &str) -> Option<&'a str> {
    own.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers
            .split(',')
            .any(|name| name == controller)
            .then(|| path.trim_start_matches('/'))
    })
}

/// Makes a controller of cgroup v2 available to new groups.
fn delegate(parent: &Path, controller: &str) -> anyhow::Result<()> {
    let read = |file| fs::read_to_string(parent.join(file)).unwrap_or_default();
    let has = |file| read(file).split_whitespace().any(|name| name == controller);
    ensure!(
        has("cgroup.controllers"),
        "the {controller} controller is not delegated to {}; systemd needs Delegate=yes",
        parent.display()
    );
    if has("cgroup.subtree_control") {
        return Ok(());
    }
    ensure!(
        is_exclusive(parent),
        "{} is shared with other programs; run lakebed in a control group of its own, as a service with Delegate=yes",
        parent.display()
    );
    let leaf = parent.join(OWN_LEAF);
    fs::create_dir_all(&leaf).with_context(|| format!("cannot create {}", leaf.display()))?;
    // One that has exited is no obstacle, and any other failure shows in the next step.
    members(parent)
        .into_iter()
        .for_each(|pid| drop(enter(&leaf, pid)));
    write(parent, "cgroup.subtree_control", &format!("+{controller}"))
}

/// Whether a process is one of `roots` or descends from one. None if it has exited.
pub(super) fn descends(mut pid: u32, roots: &[u32]) -> Option<bool> {
    loop {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))
            .ok()
            .filter(|status| !status.contains("\nState:\tZ"))?;
        match field(&status, "PPid:") {
            _ if roots.contains(&pid) => return Some(true),
            Some(0) | None => return Some(false),
            Some(parent) => pid = parent as u32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(processes: &str) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("a.service")).unwrap();
        write(
            &root.path().join("a.service"),
            "cgroup.controllers",
            "cpu io memory",
        )
        .unwrap();
        write(&root.path().join("a.service"), "cgroup.procs", processes).unwrap();
        root
    }

    fn create(root: &Path, own: &str, controller: &'static str) -> anyhow::Result<PathBuf> {
        Ok(Group::find(root, own, controller)?.create_child("dev")?.directory)
    }

    #[test]
    fn under_version_2_the_agent_steps_aside_and_one_group_has_both_controllers() {
        let root = service(&std::process::id().to_string());
        let memory = create(root.path(), "0::/a.service\n", "memory").unwrap();
        assert_eq!(
            members(&root.path().join("a.service/lakebed-agent")),
            [std::process::id()]
        );
        assert_eq!(
            create(root.path(), "0::/a.service/lakebed-agent\n", "cpu").unwrap(),
            memory
        );
    }

    #[test]
    fn the_processes_of_other_programs_are_not_moved() {
        let root = service(&std::os::unix::process::parent_id().to_string());
        let error = create(root.path(), "0::/a.service\n", "cpu").unwrap_err();
        assert!(
            error.to_string().contains("shared with other programs"),
            "{error}"
        );
    }
}
