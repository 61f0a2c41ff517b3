//! What the constructor has learnt of the sidecar.

use core::sync::atomic::{AtomicBool, Ordering};

use lakebed_shim_abi::path::MAX_PATH_BYTES;
use lakebed_shim_abi::region::Region;

/// Set last in the constructor and never cleared.
static ACTIVE: AtomicBool = AtomicBool::new(false);
static mut REGION: Option<Region> = None;
static mut DATA: ([u8; MAX_PATH_BYTES], usize) = ([0; MAX_PATH_BYTES], 0);

/// The shared region; none while the shim is inert.
pub(crate) fn region() -> Option<Region> {
    if !ACTIVE.load(Ordering::Acquire) {
        return None;
    }
    // SAFETY: written once, before ACTIVE was set.
    unsafe { REGION }
}

/// The data directory's absolute path.
pub(crate) fn data_directory() -> &'static [u8] {
    let data = &raw const DATA;
    // SAFETY: written once, in the constructor.
    let (bytes, len) = unsafe { &*data };
    &bytes[..*len]
}

/// `None` if the path is too long.
///
/// # Safety
/// Only in the constructor, where the process has one thread and nothing has read the path.
pub(crate) unsafe fn set_data_directory(path: &[u8]) -> Option<()> {
    let data = &raw mut DATA;
    // SAFETY: see above.
    let (bytes, len) = unsafe { &mut *data };
    bytes.get_mut(..path.len())?.copy_from_slice(path);
    *len = path.len();
    Some(())
}

/// # Safety
/// Only once, in the constructor.
pub(crate) unsafe fn activate(region: Region) {
    // SAFETY: nothing reads this before ACTIVE is set.
    unsafe { REGION = Some(region) };
    ACTIVE.store(true, Ordering::Release);
}
