//! Keeps a pooled backend's cached plans for its next client, unless they may contain something of the last one.
//!
//! Postgres itself plans again for another role or search path. It does not for a literal that was read under another time
//! zone, or for the result of a function that claims to be immutable and reads a setting.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::pool;
use crate::postgres::functions;
use crate::postgres::statements::Analysis;

static ARE_PERSONAL: AtomicBool = AtomicBool::new(false);

pub(super) fn note_function(oid: u32) {
    if !ARE_PERSONAL.load(Relaxed) && functions::can_be_folded(oid) {
        ARE_PERSONAL.store(true, Relaxed);
    }
}

/// Examines the statements of functions. A driver's own are compared when they are restored.
pub(super) fn note_analysis(analysis: &Analysis) {
    if analysis.is_top_level || !pool::is_member() || ARE_PERSONAL.load(Relaxed) {
        return;
    }
    let mut is_personal = false;
    analysis.tree.for_each_constant(&mut |constant| {
        is_personal |= constant.value().is_some() && !functions::has_fixed_input(constant.type_oid());
    });
    ARE_PERSONAL.fetch_or(is_personal, Relaxed);
}

pub(super) fn change_hands() {
    if ARE_PERSONAL.swap(false, Relaxed) {
        functions::invalidate_plans();
    }
}
