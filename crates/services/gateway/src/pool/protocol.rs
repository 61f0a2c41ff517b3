//! The bodies of the control messages by which the gateway steers a pooled backend. The shim compiles this file too.

/// Adapts a free backend to its next client, at the Close that follows. The next words are [`ISOLATED`] or [`SHARED`], the
/// value of `lakebed.pool` at the client's login, and the client's custom settings.
pub const CLAIM: &[u8] = b"claim ";
pub const ISOLATED: &[u8] = b"isolated ";
pub const SHARED: &[u8] = b"shared ";

/// The gateway has examined the pinned backend, and found no state but settings.
pub const RELEASE: &[u8] = b"release";

/// The backend has been free for a while. It echoes this if the gateway should close it, and otherwise stays silent.
/// It must not exit by itself, because a request may be on its way.
pub const UNUSED: &[u8] = b"unused";

// Release 0.3.0 has none of the following. A gateway sends them only to a compute that has `lakebed.terminations`, and a
// backend only after it has received `SETTINGS`.

/// In both directions: what the client has set, in the shim's notation. The next claim applies it.
///
/// Unless it is empty, it has the OIDs of two roles in eight bytes, and then names and values that each end with a zero byte.
pub const SETTINGS: u8 = b's';
/// A backend stays pinned instead of reporting more.
pub const MAX_SETTINGS_BYTES: usize = 16 << 10;

/// The names and values of [`SETTINGS`], in the order to apply them.
pub fn pairs(settings: &[u8]) -> impl Iterator<Item = [&[u8]; 2]> {
    let mut parts = settings.get(8..).unwrap_or_default().split(|&byte| byte == 0);
    core::iter::from_fn(move || Some([parts.next()?, parts.next()?]))
}

/// In both directions: the client's `currval()` and `lastval()`, in the shim's notation.
pub const SEQUENCES: u8 = b'v';

/// To the shim: the process ID that the client's driver reports, in four bytes.
pub const CLIENT: u8 = b'k';
/// Where such IDs begin. Those of Linux end at 2^22.
pub const FIRST_CLIENT_ID: u32 = 1 << 30;

/// To the gateway: the catalogs have changed since the backend called a function. A claim finds all committed changes.
pub const OUTDATED: u8 = b'o';

/// A startup setting: the custom settings whose default from `ALTER ROLE` or `ALTER DATABASE` must not apply, separated by commas.
pub const LATE_DEFAULTS: &core::ffi::CStr = c"lakebed.late_defaults";

/// In place of a startup packet, followed by a process ID in four bytes: the next cancel of that backend ends it, because a
/// statement can catch a mere cancel. The backend's own connection may be blocked by its client's pipeline.
pub const ABANDON: &[u8] = b"\0\0\0\x0cgone";
