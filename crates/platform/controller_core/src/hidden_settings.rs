//! The codec of the values that released versions store among an endpoint's Postgres settings: its minimum resources, and the mark
//! of a [temporary endpoint](crate::look_back). The list is closed: a new value belongs in a table of the replicated state.
//!
//! Agents read the minimum too, so its names are part of [`lakebed_proto::resources`]. Clients of earlier releases could give
//! these settings any value, so a corrupt one fails its endpoint and not the whole state.

use lakebed_placement::endpoint::Located;
use lakebed_proto::resources::{MIN_CPU_MILLIS, MIN_MEMORY_BYTES, is_minimum};
use lakebed_proto::v1::create_endpoint_request::At;
use lakebed_types::{Lsn, TimelineId};
use tonic::Status;

pub(crate) const LOOK_BACK: &str = "lakebed.query_at";

/// Whether a setting holds one of these values. They describe one endpoint, so no other inherits them.
pub fn is_hidden(setting: &str) -> bool {
    is_minimum(setting) || setting == LOOK_BACK
}

/// A part of an endpoint's minimum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Minimum {
    /// Thousandths of a processor.
    CpuMillis,
    /// Bytes of memory.
    MemoryBytes,
}

impl Minimum {
    fn setting(self) -> &'static str {
        match self {
            Minimum::CpuMillis => MIN_CPU_MILLIS,
            Minimum::MemoryBytes => MIN_MEMORY_BYTES,
        }
    }

    /// The setting and its value. `None` removes it.
    pub fn encode(self, amount: Option<u64>) -> (String, Option<String>) {
        (self.setting().to_owned(), amount.map(|amount| amount.to_string()))
    }

    /// The amount, given a lookup of the endpoint's settings.
    pub fn decode<'a>(
        self,
        setting: impl Fn(&str) -> Option<&'a String>,
    ) -> Result<Option<u64>, std::num::ParseIntError> {
        setting(self.setting()).map(|text| text.parse()).transpose()
    }
}

/// Identifies the branch and point that a temporary endpoint reads. A corrupt mark matches no query, so its endpoint expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookBackMark(String);

impl LookBackMark {
    /// The mark of a query.
    pub fn new(timeline: TimelineId, at: At) -> LookBackMark {
        LookBackMark(match at {
            At::AtLsn(lsn) => format!("{timeline} {}", Lsn(lsn)),
            At::AtUnixMicros(micros) => format!("{timeline} {micros}"),
        })
    }

    /// The setting and its value.
    pub fn encode(&self) -> (String, String) {
        (LOOK_BACK.to_owned(), self.0.clone())
    }

    /// The mark, given a lookup of the endpoint's settings.
    pub fn decode<'a>(setting: impl Fn(&str) -> Option<&'a String>) -> Option<LookBackMark> {
        setting(LOOK_BACK).cloned().map(LookBackMark)
    }
}

/// Refuses an endpoint with a corrupt minimum, which would otherwise start without its reservation.
pub(crate) fn check(found: Located<'_>) -> Result<(), Status> {
    for (part, flag) in [
        (Minimum::CpuMillis, "--min-cpus"),
        (Minimum::MemoryBytes, "--min-memory"),
    ] {
        if let Err(error) = part.decode(|name| found.endpoint.options.as_ref()?.settings.get(name)) {
            let (setting, name) = (part.setting(), found.name);
            return Err(Status::data_loss(format!(
                "the setting {setting} of endpoint {name} is corrupt ({error}); set it again with `lakebed endpoint update {name} {flag}`"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lakebed_placement::State;

    use super::*;
    use crate::agents::Agents;
    use crate::endpoints::{check_arrival, claim};

    #[test]
    fn an_endpoint_with_a_corrupt_minimum_does_not_start() {
        let state = State::decode(include_bytes!(
            "../../../../tests/fixtures/controller-state-7.json"
        ))
        .unwrap();
        let (found, agent) = (state.endpoints().next().unwrap(), "a1".parse().unwrap());
        for setting in ["lakebed.min_cpu_millis", "lakebed.min_memory_bytes"] {
            for (value, is_corrupt) in [("1048576", false), ("much", true), ("", true)] {
                let mut endpoint = found.endpoint.clone();
                endpoint.agent = "a1".parse().ok();
                endpoint
                    .options
                    .get_or_insert_default()
                    .settings
                    .insert(setting.to_owned(), value.to_owned());
                let found = Located {
                    endpoint: &endpoint,
                    ..found
                };
                let claimed = claim(
                    &mut Agents::new(crate::peers::testing::TIMEOUTS),
                    found,
                    &agent,
                    false,
                    0,
                );
                assert_eq!(
                    claimed.is_err_and(|status| status.message().contains(setting)),
                    is_corrupt
                );
                // Nor is it taken from its agent for such a start.
                let (agents, other) = (
                    Agents::new(crate::peers::testing::TIMEOUTS),
                    "a2".parse().unwrap(),
                );
                let arrival = |is_held| check_arrival(&agents, found, &other, is_held);
                assert_eq!(
                    arrival(false).is_err_and(|status| status.message().contains(setting)),
                    is_corrupt
                );
                assert!(!arrival(true).unwrap());
            }
        }
    }
}
