//! Session state that no catalog or view shows, as two read-only settings:
//!
//! * `lakebed.session_settings`: the names of the settings that another backend needs, in the order to set them;
//! * `lakebed.session_holds`: state that can be neither copied nor reset, in plain words, or nothing.

use core::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

use super::{extensions, is_listed, literals, modules, placeholders, pool, sequences, statements};
use crate::postgres::settings::{self, Context, Setting, Variable};
use crate::postgres::{Text, checks, hooks, memory, process, xlog};

/// Libraries that check who has assigned their settings only when they are loaded.
const WITH_PRIVILEGED_SETTINGS: &[u8] = b"auto_explain plperl plpgsql pltcl postgis";
/// Settings that describe one transaction, or are commands.
const TRANSIENT: &[u8] =
    b"transaction_isolation transaction_read_only transaction_deferrable seed lakebed.literals \
lakebed.libraries lakebed.sequences";

static IS_SEEDED: AtomicBool = AtomicBool::new(false);
/// The current role of a new session, which restores the settings.
static INITIAL_ROLE: AtomicU32 = AtomicU32::new(0);

pub(super) fn begin() {
    static UNUSED: [Variable; 2] = [const { Variable::new() }; 2];
    settings::watch_seed(note_seed);
    // A login trigger runs before the hook exists.
    if hooks::has_login_triggers() && settings::find(b"seed").is_some_and(Setting::is_set_by_session) {
        note_seed();
    }
    INITIAL_ROLE.store(process::current_role(), Relaxed);
    settings::define(
        c"lakebed.session_settings",
        &UNUSED[0],
        Context::Nobody,
        None,
        Some(show_settings),
    );
    settings::define(
        c"lakebed.session_holds",
        &UNUSED[1],
        Context::Nobody,
        None,
        Some(show_held),
    );
}

/// The generator keeps even a local value after the transaction.
pub(super) fn note_seed() {
    IS_SEEDED.store(true, Relaxed);
}

/// Whether another backend would need this setting. A placeholder that was reset is empty, where a new backend has null.
pub(super) fn is_needed(setting: &Setting) -> bool {
    (setting.is_set_by_session() || !pool::is_member() && setting.is_placeholder())
        && !is_listed(setting.name(), TRANSIENT)
}

/// State that only the end of the backend removes, as the two parts of its description.
pub(super) fn held<'a>() -> Option<[&'a [u8]; 2]> {
    let library = extensions::stateful();
    if let Some(subject) = checks::failed() {
        Some([b"a Postgres build with an unknown layout of ", subject.as_bytes()])
    } else if IS_SEEDED.load(Relaxed) {
        Some([b"a seed for random()", b""])
    } else if pool::has_login_state() {
        Some([b"the effects of a login trigger", b""])
    } else if placeholders::is_full() {
        Some([b"too many custom settings", b""])
    } else if statements::exceed_limits() {
        Some([
            b"more than 8 MiB of prepared statements, or one of more than 1 MiB",
            b"",
        ])
    } else if literals::has_other_syntax() {
        Some([
            b"literals that were parsed under another ",
            b"standard_conforming_strings",
        ])
    } else if xlog::has_replication_origin() {
        Some([b"a replication origin", b""])
    } else if xlog::has_backup() {
        Some([b"a running backup", b""])
    } else {
        Some([b"the memory of library ", library?])
    }
}

pub(super) fn is_of_initial_role(setting: &Setting) -> bool {
    setting.setter() == INITIAL_ROLE.load(Relaxed)
}

/// Whether a new session had the rights to assign it. This does not check the value.
pub(super) fn needs_no_other_rights(setting: &Setting) -> bool {
    match setting.is_placeholder() {
        true => !is_listed(modules::library_name(setting.name()), WITH_PRIVILEGED_SETTINGS),
        false => !setting.needs_privilege() || is_of_initial_role(setting),
    }
}

/// The order of restoring. These two drop privileges that other settings may need, and the first resets the second.
pub(super) fn rank(name: &[u8]) -> u8 {
    match name {
        b"session_authorization" => 1,
        b"role" => 2,
        _ => 0,
    }
}

/// A setting that was made with other rights than a new session has, as in a `SECURITY DEFINER` function, or whose value is
/// no longer valid.
fn unrepeatable_setting<'a>() -> Option<[&'a [u8]; 2]> {
    let is_repeatable = |setting: &Setting| match setting.is_placeholder() {
        true => needs_no_other_rights(setting),
        false => process::as_role(INITIAL_ROLE.load(Relaxed), || setting.can_be_set_again()),
    };
    // Postgres 15 shows this for `pg_settings` too, also where no setting may be checked.
    if !process::in_transaction() || process::in_parallel_mode() {
        return None;
    }
    let mut assigned = settings::all()
        .iter()
        .filter(|setting| setting.is_set_by_session() && is_needed(setting));
    let found = assigned.find(|setting| !is_repeatable(setting))?;
    Some([
        b"a setting that a new session may be unable to repeat: ",
        found.name(),
    ])
}

extern "C" fn show_settings() -> Text {
    // The rest of the gateway's probe must reach this backend too.
    pool::suspect_state();
    let names = settings::all()
        .iter()
        .filter(|setting| is_needed(setting))
        .map(|setting| setting.name());
    let ordered = (0..3).flat_map(|turn| names.clone().filter(move |name| rank(name) == turn));
    // First, so that the libraries check the values of their settings.
    let libraries =
        (!pool::is_member() && modules::loaded().next().is_some()).then_some(modules::SETTING.to_bytes());
    let sequences = (!pool::is_member() && sequences::are_used()).then_some(sequences::SETTING.to_bytes());
    let ordered = libraries.into_iter().chain(sequences).chain(ordered);
    concatenate(ordered.flat_map(|name| [&b","[..], name]).skip(1))
}

extern "C" fn show_held() -> Text {
    let stuck = || {
        let what: [&[u8]; 2] = [
            b"currval() of a sequence on which the login role lacks USAGE",
            b"",
        ];
        (!pool::is_member() && sequences::are_stuck()).then_some(what)
    };
    // Reading the sequences runs further checks.
    concatenate(
        held()
            .or_else(unrepeatable_setting)
            .or_else(stuck)
            .or_else(held)
            .into_iter()
            .flatten(),
    )
}

pub(super) fn concatenate<'a>(parts: impl Iterator<Item = &'a [u8]> + Clone) -> Text {
    let text = memory::allocate(parts.clone().map(<[u8]>::len).sum::<usize>() + 1);
    text.iter_mut()
        .zip(parts.flatten())
        .for_each(|(to, from)| *to = *from);
    text.as_ptr().cast()
}
