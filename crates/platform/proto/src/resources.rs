//! Processors and memory, as the minimum of an endpoint and the capacity of an agent.

use std::fmt;

use tonic::metadata::MetadataMap;

/// The endpoint setting that holds its minimum in thousandths of a processor. Not for Postgres.
pub const MIN_CPU_MILLIS: &str = "lakebed.min_cpu_millis";
/// The endpoint setting that holds its minimum of memory. Not for Postgres.
pub const MIN_MEMORY_BYTES: &str = "lakebed.min_memory_bytes";
/// Metadata of an agent's heartbeat.
const CAPACITY_HEADERS: [&str; 2] = [crate::metadata::CPU_MILLIS, crate::metadata::MEMORY_BYTES];

/// Whether a setting holds a minimum.
pub fn is_minimum(setting: &str) -> bool {
    [MIN_CPU_MILLIS, MIN_MEMORY_BYTES].contains(&setting)
}

/// An amount of both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resources {
    /// Thousandths of a processor.
    pub cpu_millis: u64,
    /// Memory.
    pub memory_bytes: u64,
}

impl Resources {
    /// No minimum, or an unknown capacity.
    pub const NONE: Resources = Resources::new(0, 0);

    /// From its fields.
    pub const fn new(cpu_millis: u64, memory_bytes: u64) -> Resources {
        Resources {
            cpu_millis,
            memory_bytes,
        }
    }

    /// The minimum of an endpoint, given a lookup of its settings.
    pub fn minimum<'a>(setting: impl Fn(&str) -> Option<&'a String>) -> Resources {
        let number = |name| setting(name).and_then(|text| text.parse().ok()).unwrap_or(0);
        Resources::new(number(MIN_CPU_MILLIS), number(MIN_MEMORY_BYTES))
    }

    /// The capacity in a heartbeat. Older agents report none.
    pub fn read_capacity(metadata: &MetadataMap) -> Resources {
        let [cpu, memory] = CAPACITY_HEADERS.map(|name| metadata.get(name)?.to_str().ok()?.parse().ok());
        Resources::new(cpu.unwrap_or(0), memory.unwrap_or(0))
    }

    /// Adds this capacity to a heartbeat.
    pub fn write_capacity(self, metadata: &mut MetadataMap) {
        metadata.insert(CAPACITY_HEADERS[0], self.cpu_millis.into());
        metadata.insert(CAPACITY_HEADERS[1], self.memory_bytes.into());
    }

    /// Combines the processors of both, and the memory of both.
    #[must_use]
    pub fn combine(self, other: Resources, with: fn(u64, u64) -> u64) -> Resources {
        Resources::new(
            with(self.cpu_millis, other.cpu_millis),
            with(self.memory_bytes, other.memory_bytes),
        )
    }

    /// Whether `room` has at least as much of both.
    pub fn fits(self, room: Resources) -> bool {
        self.cpu_millis <= room.cpu_millis && self.memory_bytes <= room.memory_bytes
    }
}

impl fmt::Display for Resources {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpus = self.cpu_millis as f64 / 1000.0;
        write!(out, "{cpus} CPUs and {} MiB", self.memory_bytes >> 20)
    }
}
