//! Finds a library that may keep a session's state in its own memory.
//!
//! A library counts once the session has loaded or called it, unless it is known to be stateless. Postgres looks for a
//! library's file when a backend first calls one of its functions, even if it is preloaded, so later calls cost nothing.

use core::hash::{BuildHasher, BuildHasherDefault};
use core::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::hash::DefaultHasher;
use std::sync::Mutex;

use super::is_listed;
use super::modules::library_name;
use crate::postgres::settings::{self, Context, Variable};
use crate::postgres::{hooks, libraries, process};

/// Libraries that keep only caches, statistics and settings between transactions.
const STATELESS: &[u8] = b"_int amcheck autoinc bloom btree_gin btree_gist citext cube dict_int dict_snowball dict_xsyn \
earthdistance euc2004_sjis2004 file_fdw fuzzystrmatch hstore insert_username libpqwalreceiver llvmjit lo ltree moddatetime \
pageinspect pg_buffercache pg_freespacemap pg_prewarm pg_proctab pg_stat_statements pg_trgm pg_visibility pg_walinspect pgcrypto \
pgoutput pgrowlocks pgstattuple plpgsql postgis postgres_fdw rum seg system_stats tablefunc tcn test_decoding timescaledb \
timescaledb_toolkit tsm_system_rows tsm_system_time unaccent uuid vector";
/// Likewise, but loading one installs hooks, which the next backend has only if the library is preloaded.
const STATELESS_IF_PRELOADED: &[u8] =
    b"auto_explain pg_cron pg_qualstats pg_show_plans pg_stat_kcache pg_stat_monitor \
pg_store_plans pg_wait_sampling pgaudit pgauditlogtofile pgnodemx pgsentinel powa";
/// With this many called libraries, all count as called.
const MAX_CALLED: usize = 64;

/// Hashes of names, because a file call must not allocate.
static CALLED: [AtomicU64; MAX_CALLED] = [const { AtomicU64::new(0) }; MAX_CALLED];
static CALLED_COUNT: AtomicUsize = AtomicUsize::new(0);
static PRELOADED: AtomicUsize = AtomicUsize::new(0);
static DECLARED_STATELESS: Variable = Variable::new();

pub(super) fn begin() {
    PRELOADED.store(libraries::files().count(), Relaxed);
    // Only a trigger can have called a library. Other lookups were for `session_preload_libraries`.
    if !hooks::has_login_triggers() {
        CALLED_COUNT.store(0, Relaxed);
    }
    settings::define(
        c"lakebed.stateless_libraries",
        &DECLARED_STATELESS,
        Context::Configuration,
        None,
        None,
    );
}

/// The number of libraries that the session began with.
pub(super) fn preloaded() -> usize {
    PRELOADED.load(Relaxed)
}

fn hash(name: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(name)
}

fn is_called(name: &[u8]) -> bool {
    let (count, hash) = (CALLED_COUNT.load(Relaxed), hash(name));
    count >= MAX_CALLED || CALLED[..count].iter().any(|called| called.load(Relaxed) == hash)
}

/// Notes that a library's file was found.
pub(crate) fn note_lookup(path: &[u8]) {
    let name = library_name(path.rsplit(|&byte| byte == b'/').next().unwrap_or_default());
    if process::client_socket().is_some()
        && !is_called(name)
        && let Some(slot) = CALLED.get(CALLED_COUNT.fetch_add(1, Relaxed))
    {
        slot.store(hash(name), Relaxed);
    }
}

/// A pooled backend asks after every transaction, so the search is repeated only if its inputs have changed.
pub(super) fn stateful<'a>() -> Option<&'a [u8]> {
    static CLEAN: Mutex<Option<(usize, usize, i64)>> = Mutex::new(None);
    let clean = || super::locked(&CLEAN);
    let inputs = Some((
        libraries::list_bytes(),
        CALLED_COUNT.load(Relaxed),
        settings::reload_time(),
    ));
    if *clean() == inputs {
        return None;
    }
    let found = libraries::files()
        .map(library_name)
        .enumerate()
        .find(|&(index, name)| {
            let converts_encodings = name.windows(5).any(|part| part == b"_and_");
            !(converts_encodings
                || is_listed(name, STATELESS)
                || is_listed(name, DECLARED_STATELESS.get().to_bytes())
                || index < preloaded() && (!is_called(name) || is_listed(name, STATELESS_IF_PRELOADED)))
        });
    *clean() = inputs.filter(|_| found.is_none());
    Some(found?.1)
}
