//! Keeps full page writes on for extensions that may depend on them (`compute::libraries` decides which).
//!
//! Postgres calls `stat` on a library before it loads it, and that call waits here until the mode is in force. Only
//! the checkpointer may change the mode, so it does so when it next reads the configuration. It fixes the setting as
//! an extension would, through functions that the server exports, so that no later reload can turn it off.

use core::ffi::CStr;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lakebed_shim_abi::message::Question;
use lakebed_shim_abi::path::MAX_PATH_BYTES;
use lakebed_shim_abi::region::Region;
use libc::c_int;

use crate::base::errno;
use crate::files::socket::{Reply, ask};
use crate::files::{attachment, death};
use crate::postgres::{process, settings, xlog};

/// Inode and device of the library that was admitted last: Postgres looks again for each of its functions.
static ADMITTED: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];
/// Whether this process, or the postmaster before it, has fixed the setting.
static FIXED: AtomicBool = AtomicBool::new(false);

/// After a successful `stat`: its result, once the file may be loaded.
pub(crate) fn admit(path: &CStr, status: &libc::stat) -> c_int {
    // A second defence: a worker looks for its library even if that is loaded.
    crate::workers::admit();
    let (path, file) = (path.to_bytes(), [status.st_ino, status.st_dev]);
    let is_library = status.st_mode & libc::S_IFMT == libc::S_IFREG
        && path.len() <= MAX_PATH_BYTES
        && (path.ends_with(b".so") || path.windows(4).any(|part| part == b".so."));
    if is_library {
        crate::session::note_lookup(path);
    }
    let Some(region) = attachment::region().filter(|_| is_library) else {
        return 0;
    };
    if ADMITTED.each_ref().map(|part| part.load(Ordering::Relaxed)) == file
        || !crate::files::caller::is_postgres()
    {
        return 0;
    }
    let preloaded = death::is_postmaster();
    if ask(&Question::Library { preloaded, path }) != Reply::Done {
        return errno::fail(libc::EIO);
    }
    // No other process exists yet, and all will inherit the setting.
    if preloaded && must_fix(&region) {
        fix_setting();
        region
            .control()
            .page_images_in_force
            .store(true, Ordering::SeqCst);
    }
    for (part, value) in ADMITTED.iter().zip(file) {
        part.store(value, Ordering::Relaxed);
    }
    0
}

/// Before `fopen`, which is how Postgres reads its configuration.
pub(crate) fn before_reading(path: &CStr) {
    let Some(region) = attachment::region() else {
        return;
    };
    if !must_fix(&region) || !path.to_bytes().ends_with(b".conf") || !crate::files::caller::is_postgres() {
        return;
    }
    if death::is_postmaster() {
        fix_setting();
    } else if process::is_checkpointer() {
        fix_setting();
        // SAFETY: the checkpointer is reading the configuration.
        unsafe { xlog::update_full_page_writes() };
        region
            .control()
            .page_images_in_force
            .store(true, Ordering::SeqCst);
    }
}

fn must_fix(region: &Region) -> bool {
    region.control().page_images_required.load(Ordering::SeqCst) && !FIXED.load(Ordering::Relaxed)
}

fn fix_setting() {
    FIXED.store(true, Ordering::Relaxed);
    // It raises no error for this setting and value outside a transaction.
    settings::fix(c"full_page_writes", c"on");
}
