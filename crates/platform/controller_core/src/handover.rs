//! The released record of what a reset or restore has yet to do, which has nothing to do with the handover of an endpoint's
//! sessions. Only [`operations::compat`](crate::operations::compat) writes it.
//!
//! It is stored before the move, as a hidden setting of the primary endpoint that is named after the new timeline. It
//! therefore takes effect atomically with the move, and never if the move is refused. Each step is idempotent, and is
//! removed from the record once it is done.

use lakebed_placement::endpoint::{Located, Mode, Options};
use lakebed_placement::{State, Timeline};
use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

/// The start of the setting's name.
pub const PREFIX: &str = "lakebed.handover_";

/// The remaining steps, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Handover {
    /// The timeline that the endpoint has left.
    pub previous: TimelineId,
    /// The previous state inherits the endpoint's options, and the endpoint then the settings of this timeline.
    pub settings_from: Option<TimelineId>,
    /// The agent copies passwords from the previous state.
    pub passwords: bool,
    /// The previous state is deleted, and its grace period begins.
    pub discard: bool,
}

/// The stored form: JSON under a key that names its version.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Record {
    V1(Handover),
}

fn decode(text: &str) -> Option<Handover> {
    let Record::V1(handover) = serde_json::from_str::<Record>(text).ok()?;
    Some(handover)
}

fn key(timeline: TimelineId) -> String {
    format!("{PREFIX}{timeline}")
}

impl Handover {
    /// A handover with all its steps ahead.
    pub fn new(previous: TimelineId, settings_from: TimelineId, discard: bool) -> Handover {
        Handover {
            previous,
            settings_from: Some(settings_from),
            passwords: true,
            discard,
        }
    }

    /// The record of the move to `timeline`.
    pub fn read(options: &Options, timeline: TimelineId) -> Option<Handover> {
        decode(options.settings.get(&key(timeline))?)
    }

    /// Whether the move has a record that is damaged or of a later version. The endpoint must not start then.
    pub fn is_unreadable(options: &Options, timeline: TimelineId) -> bool {
        options
            .settings
            .get(&key(timeline))
            .is_some_and(|text| decode(text).is_none())
    }

    /// That of the move to this timeline, if it is unfinished.
    pub fn of((id, timeline): (TimelineId, &Timeline)) -> Option<Handover> {
        Handover::read(timeline.endpoints[timeline.primary()?].options.as_ref()?, id)
    }

    /// As [`of`](Self::of), by ID.
    pub fn find(state: &State, tenant: TenantId, timeline: TimelineId) -> Option<Handover> {
        Handover::of((timeline, state.timeline(tenant, timeline)?))
    }

    /// Stores the record.
    pub fn write(self, options: &mut Options, timeline: TimelineId) {
        options
            .settings
            .insert(key(timeline), serde_json::json!(Record::V1(self)).to_string());
    }

    /// Removes the record.
    pub fn remove(options: &mut Options, timeline: TimelineId) {
        options.settings.remove(&key(timeline));
    }

    /// Notes progress of the move to `timeline`, and drops the records that can no longer take effect.
    pub fn advance(options: &mut Options, timeline: TimelineId, step: impl FnOnce(&mut Handover)) {
        let Some(mut own) = Handover::read(options, timeline) else {
            return;
        };
        options.settings.retain(|name, value| {
            !name.starts_with(PREFIX) || decode(value).is_some_and(|next| next.previous == timeline)
        });
        step(&mut own);
        if own.settings_from.is_some() || own.passwords || own.discard {
            own.write(options, timeline);
        }
    }
}

/// The new timeline of a handover that has yet to change this endpoint's settings.
pub fn awaited_settings(found: Located<'_>) -> Option<(TenantId, TimelineId)> {
    found.tenant.1.timelines.iter().find_map(|(id, timeline)| {
        // No leader continues the record of a deleted branch, so it must not hold the previous state.
        let pending = Handover::of((*id, timeline)).filter(|_| found.tenant.1.name_of(*id).is_some())?;
        (pending.settings_from.is_some() && [*id, pending.previous].contains(&found.timeline.0))
            .then_some((found.tenant.0, *id))
    })
}

/// Whether a handover keeps the endpoint from starting. A primary's agent carries passwords over by itself.
pub(crate) fn blocks_start(found: Located<'_>) -> bool {
    awaited_settings(found).is_some()
        || found.endpoint.mode != Mode::Primary
            && Handover::of(found.timeline).is_some_and(|pending| pending.passwords)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("../../../../tests/fixtures/handover-1.json");

    #[test]
    fn version_1_is_frozen_and_other_records_are_unreadable() {
        let (mut options, timeline) = (Options::default(), TimelineId([0x33; 16]));
        let name = format!("lakebed.handover_{}", "33".repeat(16));
        let handover = Handover {
            previous: TimelineId([0x11; 16]),
            settings_from: Some(TimelineId([0x22; 16])),
            passwords: true,
            discard: true,
        };
        assert!(!Handover::is_unreadable(&options, timeline));
        handover.write(&mut options, timeline);
        let json = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
        assert_eq!(json(&options.settings[&name]), json(GOLDEN));
        for (text, expected) in [
            (GOLDEN.to_owned(), Some(handover)),
            (GOLDEN.replace("v1", "v2"), None),
            ("{".to_owned(), None),
        ] {
            options.settings.insert(name.clone(), text);
            assert_eq!(Handover::read(&options, timeline), expected);
            assert_eq!(Handover::is_unreadable(&options, timeline), expected.is_none());
        }
    }
}
