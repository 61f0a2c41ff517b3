//! What the kernel's scheduler shows of a part that does not respond.

use std::collections::BTreeMap;
use std::time::Duration;

use super::detector::Silence;
use crate::tasks::Task;

/// The threads of one part, with their counts of sleeps, as of the previous round.
#[derive(Default)]
pub struct Threads(BTreeMap<u32, (Task, Option<u64>)>);

impl Threads {
    /// `None` if there are none.
    pub fn explain(&mut self, tasks: Vec<Task>) -> Option<Silence> {
        self.compare(
            tasks
                .into_iter()
                .map(|task| (task, (task.state == 'D').then(|| task.sleeps()).flatten())),
        )
    }

    fn compare(&mut self, now: impl Iterator<Item = (Task, Option<u64>)>) -> Option<Silence> {
        let before = std::mem::replace(&mut self.0, now.map(|seen| (seen.0.id, seen)).collect());
        let explain = |(task, sleeps): &(Task, Option<u64>)| match (task.state, before.get(&task.id)) {
            _ if task.is_stopped() => Silence::Stopped,
            ('R', Some((earlier, _))) => {
                Silence::Runnable(task.processor_time.saturating_sub(earlier.processor_time))
            }
            ('R', None) => Silence::Runnable(Duration::ZERO),
            ('D', Some((_, earlier @ Some(_)))) if earlier != sleeps => Silence::Paging,
            _ => Silence::Blocked,
        };
        // The others may be waiting for this one.
        self.0.values().map(explain).min_by_key(|silence| match *silence {
            Silence::Stopped => (0, None),
            Silence::Paging => (1, None),
            Silence::Runnable(used) => (2, Some(used)),
            Silence::Blocked => (3, None),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_hindered_thread_explains_the_silence() {
        let (mut threads, millis) = (Threads::default(), Duration::from_millis);
        for (seen, expected) in [
            ([('S', 0, None), ('S', 0, None)], Silence::Blocked),
            ([('R', 900, None), ('R', 10, None)], Silence::Runnable(millis(10))),
            (
                [('R', 1900, None), ('S', 10, None)],
                Silence::Runnable(millis(1000)),
            ),
            ([('S', 1900, None), ('D', 10, Some(1))], Silence::Blocked),
            ([('R', 2900, None), ('D', 10, Some(2))], Silence::Paging),
            ([('S', 2900, None), ('D', 10, Some(2))], Silence::Blocked),
            ([('R', 2900, None), ('T', 10, None)], Silence::Stopped),
        ] {
            let tasks = (0..).zip(seen).map(|(id, (state, used, sleeps))| {
                (
                    Task {
                        id,
                        state,
                        processor_time: millis(used),
                        ..Task::default()
                    },
                    sleeps,
                )
            });
            assert_eq!(threads.compare(tasks), Some(expected), "{seen:?}");
        }
    }
}
