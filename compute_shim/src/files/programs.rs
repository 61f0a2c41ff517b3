//! Keeps the programs that Postgres executes from reading the holes of relation files.
//!
//! They inherit the shim, but not its shared memory or its ties to the sidecar. There it only refuses to open managed files.

use std::ffi::{CStr, CString};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use lakebed_shim_abi::path::{PathKind, classify};
use libc::c_int;

use crate::base::log;
use crate::files::place::Place;

/// The data directory of the compute that this program descends from.
pub(crate) const ENV_GUARDED: &str = "LAKEBED_GUARDED_DATA";

static IS_GUARDED: AtomicBool = AtomicBool::new(false);

/// In the constructor of Postgres: prepares the environment that its programs inherit.
pub(crate) fn pass_on(data: &[u8]) -> Option<()> {
    // SAFETY: C strings; the process has one thread.
    let set = |name: &CStr, value: &CStr| {
        (unsafe { libc::setenv(name.as_ptr(), value.as_ptr(), 1) } == 0).then_some(())
    };
    // The sidecar gives a relative path if the absolute one has a space. The library is beside the data directory.
    if let Some(library) = crate::base::environment::variable("LD_PRELOAD")
        .and_then(|path| path.to_str().ok()?.strip_prefix("./"))
    {
        set(
            c"LD_PRELOAD",
            &CString::new(format!("/proc/{}/cwd/../{library}", std::process::id())).ok()?,
        )?;
    }
    set(&CString::new(ENV_GUARDED).ok()?, &CString::new(data).ok()?)
}

/// In the constructor of such a program, once it knows the data directory.
pub(crate) fn guard() {
    IS_GUARDED.store(true, Relaxed);
}

/// Before a file is opened or linked.
pub(crate) fn admit(place: Place<'_>) -> Result<(), c_int> {
    // The backend has pinned each descriptor that it passed on.
    let is_inherited = || {
        ["/dev/fd/", "/dev/std", "/proc/self/fd/"]
            .iter()
            .any(|own| place.path.to_bytes().starts_with(own.as_bytes()))
    };
    if !IS_GUARDED.load(Relaxed) || is_inherited() {
        return Ok(());
    }
    match place.name_from_kernel().or_else(|| place.resolve()) {
        Some(name) if classify(&name) == PathKind::Managed => Err(log::refusal(
            "a relation file to a program other than Postgres, which would read absent pages as zeros; use pg_basebackup",
        )),
        _ => Ok(()),
    }
}
