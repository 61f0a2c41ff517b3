//! Session state that no catalog or view shows, as two read-only settings:
//!
//! * `lakebed.session_settings`: the names of the settings that another backend needs, in the order to set them;
//! * `lakebed.session_holds`: state that can be neither copied nor reset, in plain words, or nothing.

use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use super::{is_listed, literals, modules, placeholders, pool, sequences};
use crate::postgres::settings::{self, Context, Setting, Variable};
use crate::postgres::{Text, checks, hooks, libraries, memory, xlog};

/// Libraries that keep only caches and settings between transactions.
const STATELESS: &[u8] = b"_int amcheck autoinc bloom btree_gin btree_gist citext cube dict_int dict_snowball dict_xsyn \
earthdistance euc2004_sjis2004 file_fdw fuzzystrmatch hstore insert_username libpqwalreceiver llvmjit lo ltree moddatetime \
pageinspect pg_buffercache pg_freespacemap pg_prewarm pg_stat_statements pg_trgm pg_visibility pg_walinspect pgcrypto pgoutput \
pgrowlocks pgstattuple plpgsql postgis postgres_fdw rum seg tablefunc tcn test_decoding tsm_system_rows tsm_system_time \
unaccent uuid vector";
/// Libraries that count even if every session begins with them.
const STATEFUL: &[u8] = b"dblink pg_variables plperl plpython3 pltcl plv8";
/// Settings that describe one transaction, or are commands.
const TRANSIENT: &[u8] =
    b"transaction_isolation transaction_read_only transaction_deferrable seed lakebed.pool lakebed.literals \
lakebed.libraries lakebed.sequences";

static IS_SEEDED: AtomicBool = AtomicBool::new(false);
static PRELOADED_LIBRARIES: AtomicUsize = AtomicUsize::new(0);
static DECLARED_STATELESS: Variable = Variable::new();

pub(super) fn begin() {
    static UNUSED: [Variable; 2] = [const { Variable::new() }; 2];
    settings::watch_seed(note_seed);
    // A login trigger runs before the hook exists.
    if hooks::has_login_triggers() && settings::find(b"seed").is_some_and(Setting::is_set_by_session) {
        note_seed();
    }
    PRELOADED_LIBRARIES.store(libraries::files().count(), Relaxed);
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
    settings::define(
        c"lakebed.stateless_libraries",
        &DECLARED_STATELESS,
        Context::Configuration,
        None,
        None,
    );
}

/// The number of libraries that the session began with.
pub(super) fn preloaded_libraries() -> usize {
    PRELOADED_LIBRARIES.load(Relaxed)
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
    let library = stateful_library();
    if let Some(subject) = checks::failed() {
        Some([b"a Postgres build with an unknown layout of ", subject.as_bytes()])
    } else if IS_SEEDED.load(Relaxed) {
        Some([b"a seed for random()", b""])
    } else if pool::has_login_state() {
        Some([b"the effects of a login trigger", b""])
    } else if placeholders::is_full() {
        Some([b"too many custom settings", b""])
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

fn stateful_library<'a>() -> Option<&'a [u8]> {
    let declared = DECLARED_STATELESS.get().to_bytes();
    libraries::files()
        .map(modules::library_name)
        .enumerate()
        .find_map(|(index, name)| {
            let converts_encodings = name.windows(5).any(|part| part == b"_and_");
            let is_stateful = match index < preloaded_libraries() {
                true => is_listed(name, STATEFUL),
                false => !converts_encodings && !is_listed(name, STATELESS),
            };
            (is_stateful && !is_listed(name, declared)).then_some(name)
        })
}

extern "C" fn show_settings() -> Text {
    // The rest of the gateway's probe must reach this backend too.
    pool::suspect_state();
    let names = settings::all()
        .iter()
        .filter(|setting| is_needed(setting))
        .map(|setting| setting.name());
    // These two drop privileges that other settings may need, and the first resets the second.
    let rank = |name: &[u8]| match name {
        b"session_authorization" => 1,
        b"role" => 2,
        _ => 0,
    };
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
    concatenate(held().or_else(stuck).or_else(held).into_iter().flatten())
}

pub(super) fn concatenate<'a>(parts: impl Iterator<Item = &'a [u8]> + Clone) -> Text {
    let text = memory::allocate(parts.clone().map(<[u8]>::len).sum::<usize>() + 1);
    text.iter_mut()
        .zip(parts.flatten())
        .for_each(|(to, from)| *to = *from);
    text.as_ptr().cast()
}
