//! Whose turn it is. Timelines that want a look stand in line: who had one stands at the end the next time, so each
//! gets its turn however many there are and however often some of them want one.

use std::collections::{BTreeSet, VecDeque};

use crate::storage::data_dir::Name;

/// Timelines that wait for a look, and those that have one.
#[derive(Debug, Default)]
pub struct Turns {
    waiting: VecDeque<Name>,
    /// Those that wait, too.
    known: BTreeSet<Name>,
}

impl Turns {
    /// Whether a timeline waits or has its turn.
    pub fn has(&self, name: Name) -> bool {
        self.known.contains(&name)
    }

    /// Puts a timeline at the end of the line, unless it waits or has its turn.
    pub fn want(&mut self, name: Name) {
        if self.known.insert(name) {
            self.waiting.push_back(name);
        }
    }

    /// Who waits longest has its turn now, until [`Turns::done`].
    pub fn begin(&mut self) -> Option<Name> {
        self.waiting.pop_front()
    }

    /// A timeline had its turn.
    pub fn done(&mut self, name: Name) {
        self.known.remove(&name);
    }
}

#[cfg(test)]
mod tests {
    use lakebed_types::{TenantId, TimelineId};

    use super::*;

    fn name(number: usize) -> Name {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&(number as u64).to_be_bytes());
        (TenantId([1; 16]), TimelineId(id))
    }

    #[test]
    fn who_had_a_turn_stands_at_the_end_the_next_time() {
        let mut turns = Turns::default();
        (1..=3).for_each(|number| turns.want(name(number)));
        assert_eq!(turns.begin(), Some(name(1)));
        // It has its turn, and does not get a second one at the same time.
        turns.want(name(1));
        turns.want(name(2));
        turns.done(name(1));
        assert!(!turns.has(name(1)) && turns.has(name(2)));
        turns.want(name(1));
        let rest: Vec<Name> = std::iter::from_fn(|| turns.begin()).collect();
        assert_eq!(rest, [2, 3, 1].map(name));
    }

    #[test]
    fn each_of_any_number_of_busy_timelines_gets_its_share() {
        // All want a look again at once, or some steps after the last; three have their turn at a time, for a step.
        for (timelines, pause) in [(1, 0), (3, 2), (9, 2), (10, 2), (20, 2), (20, 0), (1000, 5)] {
            let mut turns = Turns::default();
            let mut looks = vec![Vec::new(); timelines];
            for step in 0..2000 {
                for (number, looks) in looks.iter().enumerate() {
                    if looks.last().is_none_or(|last| last + pause < step) {
                        turns.want(name(number));
                    }
                }
                let served: Vec<Name> = std::iter::from_fn(|| turns.begin()).take(3).collect();
                for served in served {
                    let number = (0..timelines).find(|number| name(*number) == served).unwrap();
                    looks[number].push(step);
                    turns.done(served);
                }
            }
            let longest = timelines.div_ceil(3) + pause + 1;
            for (number, looks) in looks.iter().enumerate() {
                let waits = [0].iter().chain(looks).zip(looks.iter().chain([&1999]));
                let waited = waits.map(|(before, after)| after - before).max().unwrap();
                assert!(waited <= longest, "{number} of {timelines} waited {waited} steps");
            }
        }
    }
}
