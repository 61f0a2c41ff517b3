//! Whether a write makes a file grow, and for which statement.

use core::ffi::c_int;

use super::commits::is_in_io;
use super::table::declare;
use super::{Opaque, Text, bytes};

declare! {
    headers { "commands/vacuum.h" "miscadmin.h" "tcop/pquery.h" "utils/portal.h" }
    symbols {
        ActivePortal: *const Opaque;
        PortalGetPrimaryStmt: unsafe extern "C" fn(Opaque) -> Opaque;
        GetCommandTagName: unsafe extern "C" fn(c_int) -> Text;
        MyBackendType: *const c_int;
        VacuumSharedCostBalance: *const Opaque;
    }
    versioned {
        AUTOVACUUM_WORKER: c_int = "B_AUTOVAC_WORKER" [2, 3, 3, 4];
    }
    fields {
        COMMAND: c_int = PortalData.commandTag [64; 4];
        HAS_MODIFYING_CTE: bool = PlannedStmt.hasModifyingCTE [17, 17, 17, 25];
    }
}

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

/// The tag of the client's statement, such as `DROP TABLE`. Empty if there is none, or if it also writes in a `WITH` clause.
pub(crate) fn command() -> &'static [u8] {
    // SAFETY: static variables, and a portal that is running. Tags are static C strings.
    unsafe {
        // The second is set in the workers of a parallel vacuum.
        if MyBackendType.read() == AUTOVACUUM_WORKER.get() || !VacuumSharedCostBalance.read().is_null() {
            return b"VACUUM";
        }
        let portal = ActivePortal.read();
        if portal.is_null() {
            return b"";
        }
        let statement = PortalGetPrimaryStmt(portal);
        if !statement.is_null() && *HAS_MODIFYING_CTE.of(statement) {
            return b"";
        }
        bytes(GetCommandTagName(*COMMAND.of(portal)))
    }
}
