//! Whether a write makes a file grow, and for which statement.

use core::ffi::c_int;

use super::commits::is_in_io;
use super::table::declare;
use super::{Opaque, Text, bytes, errors, process};

declare! {
    headers { "commands/vacuum.h" "miscadmin.h" "tcop/pquery.h" "utils/portal.h" }
    symbols {
        ActivePortal: *const Opaque;
        PortalGetPrimaryStmt: unsafe extern "C" fn(Opaque) -> Opaque;
        GetCommandTagName: unsafe extern "C" fn(c_int) -> Text;
        VacuumSharedCostBalance: *const Opaque;
    }
    constants {
        CMD_DELETE: c_int = 4;
    }
    versioned {
        MODIFY_TABLE: c_int = "T_ModifyTable" [13, 312, 329, 333, 337];
    }
    fields {
        COMMAND: c_int = PortalData.commandTag [64; 5];
        HAS_MODIFYING_CTE: bool = PlannedStmt.hasModifyingCTE [17, 17, 17, 25, 29];
        SUBPLANS: Opaque = PlannedStmt.subplans [64, 72, 72, 96, 96];
        OPERATION: c_int = ModifyTable.operation [104; 5];
        LENGTH: c_int = List.length [4; 5];
        ELEMENTS: Opaque = List.elements [16; 5];
    }
    facts { "sizeof(ListCell) == sizeof(void *)" }
}

/// Its address marks a running `DROP` or `TRUNCATE`.
static REMOVAL: u8 = 0;

/// A write that Postgres expects to fail on a full disk. Writing a buffer back is none.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Growth {
    Relation,
    /// Of a database's files.
    Copy,
    /// Of a sort, hash table or the like.
    TemporaryFile,
}

impl Growth {
    /// What the main thread's system call is for. For any thread of any program.
    pub(crate) fn current() -> Option<Growth> {
        match () {
            () if is_in_io(b"DataFileExtend") => Some(Growth::Relation),
            () if is_in_io(b"BufFileWrite") => Some(Growth::TemporaryFile),
            () if is_in_io(b"CopyFileWrite") || is_in_io(b"CopyFileCopy") => Some(Growth::Copy),
            () => None,
        }
    }
}

/// Runs a utility command, so that [`command`] sees a drop or truncation inside a function too.
pub(super) fn run_utility(name: &[u8], work: impl FnOnce()) {
    match name.starts_with(b"DROP ") || name.starts_with(b"TRUNCATE ") {
        true => errors::with_mark(&REMOVAL, work),
        false => work(),
    }
}

/// Whether the statement's `WITH` clause deletes, and writes in no other way.
///
/// # Safety
/// `statement` is a planned statement.
unsafe fn with_clause_only_deletes(statement: Opaque) -> bool {
    // SAFETY: a list of plans, each of which is null or starts with its tag.
    unsafe {
        let list = *SUBPLANS.of(statement);
        if list.is_null() {
            return false;
        }
        let plans: &[Opaque] =
            core::slice::from_raw_parts((*ELEMENTS.of(list)).cast(), *LENGTH.of(list) as usize);
        plans.iter().all(|&plan| {
            plan.is_null() || *plan.cast::<c_int>() != MODIFY_TABLE.get() || *OPERATION.of(plan) == CMD_DELETE
        })
    }
}

/// The tag of the client's statement, such as `CREATE TABLE`, or `DROP` during any drop or truncation.
/// Empty if there is none, or if it writes in a `WITH` clause, unless all its writes are deletes.
pub(crate) fn command() -> &'static [u8] {
    // SAFETY: static variables, and a portal that is running. Tags are static C strings.
    unsafe {
        // The second is set in the workers of a parallel vacuum.
        if process::is_autovacuum_worker() || !VacuumSharedCostBalance.read().is_null() {
            return b"VACUUM";
        }
        if errors::has_mark(&REMOVAL) {
            return b"DROP";
        }
        let portal = ActivePortal.read();
        if portal.is_null() {
            return b"";
        }
        let tag = bytes(GetCommandTagName(*COMMAND.of(portal)));
        let statement = PortalGetPrimaryStmt(portal);
        if !statement.is_null() && *HAS_MODIFYING_CTE.of(statement) {
            let only_deletes = matches!(tag, b"SELECT" | b"DELETE") && with_clause_only_deletes(statement);
            return if only_deletes { b"DELETE" } else { b"" };
        }
        tag
    }
}
