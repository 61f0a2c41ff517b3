//! The bytes by which the gateway and the shim in a backend signal each other.
//!
//! The shim compiles this file too, so that Postgres need not load the rest of this crate.

use core::ffi::CStr;

/// The status in ReadyForQuery of a pooled backend that is idle and may hold its client's state.
pub(crate) const PINNED: u8 = b'P';
/// Set in the first byte of a ParameterStatus that a pooled backend hides from PgBouncer.
pub(crate) const MASK: u8 = 0x80;

/// The name in a ParameterStatus whose value continues a session's list of custom settings.
pub(crate) const LIST_PARAMETER: &[u8] = b"lakebed.custom";
/// A backend stays pinned instead of reporting a longer list.
pub(crate) const MAX_LIST_BYTES: usize = 16 << 10;

/// A backend's responses to a claim.
pub(crate) const GRANTED: &CStr = c"granted";
pub(crate) const STALE_BACKEND: &CStr = c"stale backend";
pub(crate) const STALE_SESSION: &CStr = c"stale session";
/// Replaces the stamp of a login that has run a trigger.
pub(crate) const DIRECT: &CStr = c"direct";

/// Replaces a statement whose meaning has changed. Binding it divides by zero, which the shim reports as `0A000`.
pub(crate) const STAND_IN: &[u8] = br#"SELECT pg_catalog.int4div(1, 0) AS "lakebed: outdated statement""#;
/// The name of a statement that exists only while the gateway runs a script.
pub(crate) const SCRIPT_STATEMENT: &CStr = c"lakebed gateway";

/// A startup parameter: the client's address, a space, and `tls` or `plain`. No gateway passes on a client's protocol options.
pub(crate) const ORIGIN_OPTION: &[u8] = b"_pq_.lakebed_origin";
