//! Memory and processor limits of a compute, as a control group below that of the agent.
//!
//! The compute enters the group itself before it starts anything, so that no process of Postgres escapes.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

/// Holds the directories of the groups that a child process is to enter, one on each line.
pub(crate) const VARIABLE: &str = "LAKEBED_CGROUPS";
const PERIOD_MICROS: u64 = 100_000;
/// Under cgroup v2, the agent moves itself here: a group that has processes cannot limit its children.
const OWN_LEAF: &str = "lakebed-agent";

/// The limits of one compute; 0 for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    pub memory_bytes: u64,
    pub cpu_millis: u32,
}

/// The groups of one compute.
#[derive(Debug, Default)]
pub(crate) struct Cgroup {
    directories: Vec<PathBuf>,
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

fn enter(directory: &Path, pid: u32) -> anyhow::Result<()> {
    write(directory, "cgroup.procs", &pid.to_string())
}

fn write(directory: &Path, file: &str, value: &str) -> anyhow::Result<()> {
    let path = directory.join(file);
    fs::write(&path, value).with_context(|| format!("cannot write {}", path.display()))
}

impl Cgroup {
    /// Creates the groups that the limits need.
    pub fn create(name: &str, limits: Limits) -> anyhow::Result<Cgroup> {
        if limits == Limits::default() {
            return Ok(Cgroup::default());
        }
        let own = fs::read_to_string("/proc/self/cgroup").context("cannot read /proc/self/cgroup")?;
        Cgroup::create_in(Path::new("/sys/fs/cgroup"), &own, name, limits)
    }

    fn create_in(root: &Path, own: &str, name: &str, limits: Limits) -> anyhow::Result<Cgroup> {
        let (memory, quota) = (
            limits.memory_bytes.to_string(),
            u64::from(limits.cpu_millis) * PERIOD_MICROS / 1000,
        );
        let wanted = [
            (
                "memory",
                limits.memory_bytes != 0,
                ("memory.limit_in_bytes", memory.clone()),
                ("memory.max", memory),
            ),
            (
                "cpu",
                quota != 0,
                ("cpu.cfs_quota_us", quota.to_string()),
                ("cpu.max", format!("{quota} {PERIOD_MICROS}")),
            ),
        ];
        let mut group = Cgroup::default();
        for (controller, _, version_1, version_2) in wanted.into_iter().filter(|wanted| wanted.1) {
            let (parent, (file, value)) = match path_of(own, controller) {
                Some(path) => (root.join(controller).join(path), version_1),
                None => {
                    let own = root.join(path_of(own, "").context("this process is in no control group")?);
                    (delegate(&own, controller)?, version_2)
                }
            };
            let directory = parent.join(format!("lakebed-{}-{name}", std::process::id()));
            match fs::create_dir(&directory) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                    return Err(error).with_context(|| format!("cannot create {}", directory.display()));
                }
                _ if group.directories.contains(&directory) => {}
                _ => group.directories.push(directory.clone()),
            }
            write(&directory, file, &value).inspect_err(|_| group.remove())?;
        }
        Ok(group)
    }

    /// The value of [`VARIABLE`].
    pub fn variable(&self) -> String {
        let lines: Vec<_> = self
            .directories
            .iter()
            .map(|directory| directory.to_string_lossy())
            .collect();
        lines.join("\n")
    }

    /// Moves a process that starts no others into the groups.
    pub fn add(&self, pid: u32) -> anyhow::Result<()> {
        self.directories
            .iter()
            .try_for_each(|directory| enter(directory, pid))
    }

    /// Removes the groups, unless processes are left in them.
    pub fn remove(&self) {
        for directory in &self.directories {
            let _ = fs::remove_dir(directory);
        }
    }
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

/// Makes a controller of cgroup v2 available to new groups, and returns their parent.
fn delegate(own: &Path, controller: &str) -> anyhow::Result<PathBuf> {
    let parent = own.parent().filter(|_| own.ends_with(OWN_LEAF)).unwrap_or(own);
    let read = |file| fs::read_to_string(parent.join(file)).unwrap_or_default();
    let has = |file| read(file).split_whitespace().any(|name| name == controller);
    ensure!(
        has("cgroup.controllers"),
        "the {controller} controller is not delegated to {}; systemd needs Delegate=yes",
        parent.display()
    );
    if has("cgroup.subtree_control") {
        return Ok(parent.to_owned());
    }
    let members: Vec<u32> = read("cgroup.procs")
        .lines()
        .filter_map(|pid| pid.parse().ok())
        .collect();
    ensure!(
        members.iter().all(|pid| is_own_or_gone(*pid)),
        "{} is shared with other programs; run lakebed in a control group of its own, as a service with Delegate=yes",
        parent.display()
    );
    let leaf = parent.join(OWN_LEAF);
    fs::create_dir_all(&leaf).with_context(|| format!("cannot create {}", leaf.display()))?;
    // One that has exited is no obstacle, and any other failure shows in the next step.
    members.into_iter().for_each(|pid| drop(enter(&leaf, pid)));
    write(parent, "cgroup.subtree_control", &format!("+{controller}"))?;
    Ok(parent.to_owned())
}

/// Whether a process is this one or descends from it.
fn is_own_or_gone(mut pid: u32) -> bool {
    while pid != std::process::id() {
        let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else {
            return true;
        };
        match status
            .lines()
            .find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok())
        {
            Some(0) | None => return false,
            Some(parent) => pid = parent,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        memory_bytes: 1 << 30,
        cpu_millis: 1500,
    };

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

    #[test]
    fn under_version_2_the_agent_steps_aside_and_one_group_has_both_limits() {
        let own = std::process::id().to_string();
        let root = service(&own);
        let group = Cgroup::create_in(root.path(), "0::/a.service\n", "dev", LIMITS).unwrap();
        let [directory] = &group.directories[..] else {
            panic!("{group:?}")
        };
        let read = |path: PathBuf| fs::read_to_string(path).unwrap();
        assert_eq!(read(directory.join("memory.max")), "1073741824");
        assert_eq!(read(directory.join("cpu.max")), "150000 100000");
        assert_eq!(
            read(root.path().join("a.service/lakebed-agent/cgroup.procs")),
            own
        );
        let next = Cgroup::create_in(root.path(), "0::/a.service/lakebed-agent\n", "dev", LIMITS).unwrap();
        assert_eq!(next.directories, group.directories);
    }

    #[test]
    fn the_processes_of_other_programs_are_not_moved() {
        let root = service(&std::os::unix::process::parent_id().to_string());
        let error = Cgroup::create_in(root.path(), "0::/a.service\n", "dev", LIMITS).unwrap_err();
        assert!(
            error.to_string().contains("shared with other programs"),
            "{error}"
        );
    }
}
