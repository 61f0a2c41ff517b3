//! Removes the defaults of custom settings that are newer than the pooled session for which a backend starts.
//!
//! Any client can ask for this, as it can override such a default in its startup packet.

use std::sync::OnceLock;

use super::pool_protocol::LATE_DEFAULTS;
use super::{is_listed, placeholders};
use crate::postgres::memory;
use crate::postgres::settings::{self, Saved};

/// The custom settings of the server's configuration.
static INHERITED: OnceLock<Vec<Saved>> = OnceLock::new();

/// Before the login applies any setting.
pub(super) fn save_inherited() {
    if INHERITED.get().is_none() {
        let all = settings::all();
        INHERITED.get_or_init(|| all.iter().filter_map(Saved::of_custom).collect());
    }
}

pub(super) fn remove() {
    let names = memory::c_string(settings::value(LATE_DEFAULTS)).to_bytes();
    let Some(inherited) = INHERITED.get().filter(|_| !names.is_empty()) else {
        return;
    };
    let saved = |name: &[u8]| inherited.iter().find(|saved| saved.name == name);
    for setting in settings::all() {
        if setting.is_placeholder() && setting.is_from_catalog() && is_listed(setting.name(), names) {
            setting.replace_default(saved(setting.name()));
        }
    }
    placeholders::hide(|setting| is_listed(setting.name(), names) && saved(setting.name()).is_none());
}
