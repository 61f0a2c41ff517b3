//! Processes and threads as `/proc` shows them. Any of them may exit at any point.

use std::time::Duration;
use std::{fmt, fs};

use rustix::process::{Signal, pidfd_send_signal};

const MAX_PROCESSES: usize = 20_000;
/// `USER_HZ` is 100 on all supported architectures.
const MILLIS_PER_TICK: u64 = 10;

/// A thread at one moment. A process is represented by its main thread.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Task {
    pub id: u32,
    /// The letter that `ps` shows.
    pub state: char,
    pub parent: u32,
    pub processor_time: Duration,
    /// In ticks since the boot. It tells a task from a later one with its ID.
    pub started: u64,
}

fn read(id: u32, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{id}/task/{id}/{file}")).unwrap_or_default())
        .into_owned()
}

impl Task {
    /// `None` if it has exited.
    pub fn find(id: u32) -> Option<Task> {
        let stat = read(id, "stat");
        let fields: Vec<_> = stat.rsplit(')').next()?.split_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
        Some(Task {
            id,
            state: fields.first()?.parse().ok().filter(|state| *state != 'Z')?,
            parent: number(1)?.try_into().ok()?,
            processor_time: Duration::from_millis((number(11)? + number(12)?) * MILLIS_PER_TICK),
            started: number(19)?,
        })
    }

    pub fn exists(&self) -> bool {
        Task::find(self.id).is_some_and(|now| now.started == self.started)
    }

    pub fn is_stopped(&self) -> bool {
        matches!(self.state, 'T' | 't')
    }

    /// The kernel function in which it sleeps. Only its own user, or one that may trace it, can read that.
    pub fn wait_channel(&self) -> String {
        read(self.id, "wchan")
    }

    /// How often it has gone to sleep.
    pub fn sleeps(&self) -> Option<u64> {
        let count = |line: &str| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse().ok();
        read(self.id, "status").lines().find_map(count)
    }

    pub fn threads(&self) -> Vec<Task> {
        let entries = fs::read_dir(format!("/proc/{}/task", self.id))
            .into_iter()
            .flatten()
            .flatten();
        entries
            .filter_map(|entry| Task::find(entry.file_name().to_str()?.parse().ok()?))
            .collect()
    }

    /// Separated by spaces.
    pub fn child_ids(&self) -> String {
        read(self.id, "children")
    }

    /// The processes that this thread has started.
    pub fn children(&self) -> Vec<Task> {
        let ids = self.child_ids();
        let ids = ids.split_whitespace().take(MAX_PROCESSES);
        ids.filter_map(|id| Task::find(id.parse().ok()?)).collect()
    }

    /// This process and its descendants, parents first.
    pub fn tree(self) -> Vec<Task> {
        let (mut all, mut next) = (vec![self], 0);
        while let Some(parent) = all.get(next).copied().filter(|_| all.len() < MAX_PROCESSES) {
            let children = parent.threads().into_iter().flat_map(|thread| thread.children());
            all.extend(children.filter(|child| child.parent == parent.id));
            next += 1;
        }
        all
    }

    /// Never reaches a later process with the same ID.
    pub fn kill(&self) {
        if let Ok(process) = fs::File::open(format!("/proc/{}", self.id))
            && self.exists()
        {
            let _ = pidfd_send_signal(process, Signal::KILL);
        }
    }
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.id, self.state, self.wait_channel())
    }
}
