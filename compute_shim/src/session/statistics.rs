//! Keeps earlier clients' counts out of `pg_stat_xact_*`, which shows all that a backend has not flushed yet.
//!
//! A flush takes shared locks, and is impossible within a transaction. So loans begin with one only after a pooled client of
//! this server has asked for the counts, and that first request fails.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::shared::Command;
use crate::postgres::{errors, transactions};

static MAY_BE_FOREIGN: AtomicBool = AtomicBool::new(false);

pub(super) fn change_hands() {
    MAY_BE_FOREIGN.store(true, Relaxed);
}

pub(super) fn flush_if_wanted() {
    if MAY_BE_FOREIGN.load(Relaxed) && Command::Statistics.is_new() && transactions::flush_statistics() {
        MAY_BE_FOREIGN.store(false, Relaxed);
    }
}

pub(super) fn before_read() {
    if MAY_BE_FOREIGN.load(Relaxed) {
        Command::Statistics.announce();
        errors::raise(
            c"the statistics of this pooled transaction may include those of other clients; \
            the pool separates them from now on, so run the transaction again",
        );
    }
}
