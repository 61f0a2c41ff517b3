//! Names a user that has no entry in `/etc/passwd`. `peer` authentication and libpq's default role need the name.

use core::ffi::CStr;
use core::ptr;
use core::sync::atomic::{AtomicPtr, Ordering};

use lakebed_shim_abi::{ENV_USER_HOME, ENV_USER_NAME};
use libc::{c_char, c_int, passwd, size_t, uid_t};

use crate::base::{environment, real};

static ENTRY: AtomicPtr<passwd> = AtomicPtr::new(ptr::null_mut());

/// In the constructor, where allocating is still safe.
pub(crate) fn install() {
    let (Some(name), Some(home)) = (
        environment::variable(ENV_USER_NAME),
        environment::variable(ENV_USER_HOME),
    ) else {
        return;
    };
    let copy = |text: &CStr| text.to_owned().into_raw();
    // SAFETY: plain calls.
    let (pw_uid, pw_gid) = unsafe { (libc::geteuid(), libc::getegid()) };
    let entry = passwd {
        pw_name: copy(name),
        pw_passwd: copy(c"x"),
        pw_uid,
        pw_gid,
        pw_gecos: copy(c""),
        pw_dir: copy(home),
        pw_shell: copy(c"/bin/sh"),
    };
    ENTRY.store(Box::into_raw(Box::new(entry)), Ordering::Release);
}

fn entry_of(uid: uid_t) -> Option<*mut passwd> {
    let entry = ENTRY.load(Ordering::Acquire);
    // SAFETY: null, or never freed.
    (unsafe { entry.as_ref() }?.pw_uid == uid).then_some(entry)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getpwuid(uid: uid_t) -> *mut passwd {
    // SAFETY: the caller keeps the contract of libc's function.
    entry_of(uid).unwrap_or_else(|| unsafe { real::getpwuid()(uid) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getpwuid_r(
    uid: uid_t,
    entry: *mut passwd,
    buffer: *mut c_char,
    len: size_t,
    result: *mut *mut passwd,
) -> c_int {
    // SAFETY: the caller keeps the contract of libc's function. The strings outlive any buffer.
    unsafe {
        let Some(own) = entry_of(uid) else {
            return real::getpwuid_r()(uid, entry, buffer, len, result);
        };
        entry.write(*own);
        result.write(entry);
    }
    0
}
