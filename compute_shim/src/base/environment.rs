//! Environment variables, without an allocation.

use core::ffi::{CStr, c_char};

pub(crate) fn variable(name: &str) -> Option<&'static CStr> {
    let mut zero_ended = [0u8; 32];
    zero_ended[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: a C string; the result is used before the environment changes.
    let value = unsafe { libc::getenv(zero_ended.as_ptr().cast::<c_char>()) };
    // SAFETY: not null, a C string.
    (!value.is_null()).then(|| unsafe { CStr::from_ptr(value) })
}
