//! The registration of the background worker that this process is.

use core::ffi::{c_char, c_int};

use super::table::declare;
use super::{Opaque, bytes};

declare! {
    headers { "postmaster/bgworker.h" }
    symbols {
        MyBgworkerEntry: *const Opaque;
    }
    constants {
        BGW_NEVER_RESTART: c_int = -1;
    }
    fields {
        NAME: c_char = BackgroundWorker.bgw_name [0; 5];
        KIND: c_char = BackgroundWorker.bgw_type [96; 5];
        RESTART_SECONDS: c_int = BackgroundWorker.bgw_restart_time [200; 5];
        LIBRARY: c_char = BackgroundWorker.bgw_library_name [204; 5];
        NOTIFIED: c_int = BackgroundWorker.bgw_notify_pid [536, 536, 1464, 1464, 1464];
    }
}

pub(crate) struct Worker {
    /// Its `backend_type`, or its name if the extension has left that uninitialised.
    pub kind: &'static [u8],
    /// The name or path of the library with its main function; `None` for Postgres's own workers.
    pub library: Option<&'static [u8]>,
    /// The delay after which Postgres starts it again, unless it exits with status 0.
    pub restart_seconds: Option<u32>,
    /// The process that has registered it and may be waiting for it.
    pub waiter: Option<u32>,
}

/// `None` in other processes and programs, and in a worker until just before it installs its signal handlers.
pub(crate) fn current() -> Option<Worker> {
    // SAFETY: the entry lives as long as the process, and its names are C strings.
    unsafe {
        let entry = *MyBgworkerEntry.find()?;
        (!entry.is_null()).then(|| Worker {
            kind: Some(bytes(KIND.of(entry)))
                .filter(|kind| kind.iter().all(|byte| (b' '..=b'~').contains(byte)))
                .unwrap_or(bytes(NAME.of(entry))),
            library: Some(bytes(LIBRARY.of(entry))).filter(|name| name != b"postgres"),
            restart_seconds: Some(*RESTART_SECONDS.of(entry))
                .filter(|&seconds| seconds != BGW_NEVER_RESTART)
                .map(c_int::unsigned_abs),
            waiter: Some(*NOTIFIED.of(entry) as u32).filter(|&pid| pid != 0),
        })
    }
}
