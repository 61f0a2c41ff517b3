//! The last vitals of each process, as the leader received them.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use lakebed_placement::State;
use lakebed_placement::records::BranchRef;
use lakebed_proto::v1;
use prost::Message;

use crate::peers::MEMORY;

/// Safekeepers and pageservers, agents and gateways at their limits.
const MAX_PROCESSES: usize = 25_000;
const MAX_VITALS_BYTES: usize = 32 << 10;
/// How many readings of a clock are kept.
const READINGS: usize = 3;
/// Offsets, in microseconds, at which a clock counts as synchronised. Slow heartbeats look like a clock that is behind.
const SYNCHRONISED: RangeInclusive<i64> = -1_000_000..=100_000;

/// How a process is named in metrics and in `lakebed doctor`.
pub fn name(role: &str, id: impl Display) -> String {
    format!("{role}-{id}")
}

struct Entry {
    heard: Duration,
    vitals: v1::Vitals,
    offsets: VecDeque<i64>,
}

/// The vitals by [`name`].
#[derive(Default)]
pub struct Roster {
    pub(crate) now: Duration,
    entries: BTreeMap<String, Entry>,
}

impl Roster {
    /// Records a report that arrived at `unix_micros`. A process without usable vitals is shown as not reporting any.
    pub fn record(&mut self, name: String, vitals: Option<v1::Vitals>, unix_micros: i64) {
        let before = self.entries.remove(&name);
        if self.entries.len() >= MAX_PROCESSES {
            self.entries
                .retain(|_, entry| self.now.saturating_sub(entry.heard) < MEMORY);
        }
        let fits = |vitals: &v1::Vitals| {
            vitals.encoded_len() <= MAX_VITALS_BYTES && self.entries.len() < MAX_PROCESSES
        };
        let Some(vitals) = vitals.filter(fits) else { return };
        let mut offsets = before.map(|entry| entry.offsets).unwrap_or_default();
        offsets.push_front(vitals.clock_unix_micros.saturating_sub(unix_micros));
        offsets.truncate(READINGS);
        self.entries.insert(
            name,
            Entry {
                heard: self.now,
                vitals,
                offsets,
            },
        );
    }

    /// The free space on the pageservers' disks, if any has reported it.
    pub fn pageserver_bytes(&self) -> Option<u64> {
        let prefix = name("pageserver", "");
        let own = self.entries.iter().filter(|(name, _)| name.starts_with(&prefix));
        let disks = own
            .flat_map(|(_, entry)| &entry.vitals.filesystems)
            .filter(|it| it.purpose == "data" && it.error.is_empty());
        disks.map(|it| it.available_bytes).reduce(u64::saturating_add)
    }

    /// How far the clock that dates a branch's commits is ahead of the leader's, unless they are synchronised.
    pub fn skew_of_primary(&self, state: &State, branch: &BranchRef) -> Option<i64> {
        let timeline = state.timeline(branch.tenant, branch.timeline)?;
        let agent = timeline.endpoints.get(timeline.primary()?)?.agent.as_ref()?;
        let offset = self
            .entries
            .get(&name("agent", agent))?
            .offsets
            .iter()
            .copied()
            .max();
        offset.filter(|offset| !SYNCHRONISED.contains(offset))
    }

    /// Adds what is known about a process.
    pub fn complete(&self, process: &mut v1::ProcessInfo) {
        let Some(entry) = self.entries.get(&process.name) else {
            return;
        };
        // Transit only makes a clock look slow, so the largest reading is the best.
        process.clock_offset_micros = entry.offsets.iter().copied().max();
        process.version.clone_from(&entry.vitals.version);
        process.vitals = Some(v1::Vitals {
            age_ms: entry
                .vitals
                .age_ms
                .saturating_add(self.now.saturating_sub(entry.heard).as_millis() as u64),
            ..entry.vitals.clone()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delayed_heartbeat_is_not_a_slow_clock() {
        let mut roster = Roster::default();
        let mut hear = |sent, received| {
            let vitals = v1::Vitals {
                clock_unix_micros: sent,
                ..Default::default()
            };
            roster.record("a".to_owned(), Some(vitals), received);
            let mut process = v1::ProcessInfo {
                name: "a".to_owned(),
                ..Default::default()
            };
            roster.complete(&mut process);
            process.clock_offset_micros.unwrap()
        };
        let offsets = [hear(0, 1), hear(10, 900), hear(20, 920), hear(30, 930)];
        assert_eq!(offsets, [-1, -1, -1, -890]);
    }
}
