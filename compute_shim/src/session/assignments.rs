//! Reports what a pooled client has set, and gives that to the client's next backend.
//!
//! The values stay in place until a claim replaces them. Any client can send a claim, so it has only the login's privileges.

use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::Mutex;

use super::pool_protocol::{MAX_SETTINGS_BYTES, SETTINGS, pairs};
use super::{locked, placeholders, pool, state};
use crate::postgres::settings::{self, Setting};
use crate::postgres::{errors, memory, transactions};

/// The list that the gateway has.
static KNOWN: Mutex<Vec<u8>> = Mutex::new(Vec::new());
/// Code has run that may have defined a custom setting without leaving a value.
static MAY_HAVE_NAMES: AtomicBool = AtomicBool::new(true);

pub(super) fn expect_names() {
    MAY_HAVE_NAMES.store(true, Relaxed);
}

fn assigned(all: &[Setting]) -> impl Iterator<Item = &Setting> {
    settings::set_by_session(all).filter(|setting| state::is_needed(setting))
}

pub(super) fn exist() -> bool {
    assigned(settings::all()).next().is_some()
}

fn roles() -> [[u8; 4]; 2] {
    transactions::roles().map(u32::to_be_bytes)
}

/// `None` if a claim may be unable to apply it. It raises no error.
fn list(all: &[Setting]) -> Option<Vec<u8>> {
    let (mut own, mut list) = (Vec::from_iter(assigned(all)), Vec::new());
    if !own.is_empty() {
        list.extend(roles().as_flattened());
    }
    own.sort_by_key(|setting| match state::rank(setting.name()) {
        // Its value may name an object that only the assumed role can see.
        0 if !state::is_of_initial_role(setting) => u8::MAX,
        rank => rank,
    });
    for setting in own {
        (pool::takes_reports() && state::needs_no_other_rights(setting)).then_some(())?;
        list.extend(
            [setting.name(), &[0], setting.value(), &[0]]
                .into_iter()
                .flatten(),
        );
    }
    (list.len() <= MAX_SETTINGS_BYTES).then_some(list)
}

/// Between transactions. Returns whether the gateway has all settings. Also reports the names that the client has defined.
pub(super) fn report() -> bool {
    static SUMMARY: Mutex<Vec<u8>> = Mutex::new(Vec::new());
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    let summary = settings::summary();
    if !MAY_HAVE_NAMES.load(Relaxed) && summary.is_some_and(|summary| *locked(&SUMMARY) == summary) {
        return true;
    }
    let all = settings::all();
    if COUNT.swap(all.len(), Relaxed) != all.len() || MAY_HAVE_NAMES.load(Relaxed) {
        placeholders::report(all);
    }
    let list = list(all);
    summary.unwrap_or_default().clone_into(&mut locked(&SUMMARY));
    MAY_HAVE_NAMES.store(list.is_none(), Relaxed);
    let Some(list) = list else { return false };
    if *locked(&KNOWN) != list {
        pool::report(SETTINGS, &list);
        *locked(&KNOWN) = list;
    }
    true
}

/// Removes those of the last client. Needs a transaction.
pub(super) fn reset() {
    if !locked(&KNOWN).is_empty() {
        settings::reset_all();
        expect_names();
        if exist() {
            errors::raise(c"the backend has a setting that cannot be reset");
        }
    }
}

/// Follows [`reset`].
pub(super) fn adopt(list: &[u8]) {
    list.clone_into(&mut locked(&KNOWN));
    for [name, value] in pairs(list).map(|pair| pair.map(memory::c_string)) {
        expect_names();
        settings::set(name, Some(value));
        if name == c"session_authorization" {
            // It assigns the role too, which the client may have reset.
            settings::set(c"role", None);
        }
    }
    if !list.is_empty() && !list.starts_with(roles().as_flattened()) {
        errors::raise(c"another role now has the name of its role");
    }
}
