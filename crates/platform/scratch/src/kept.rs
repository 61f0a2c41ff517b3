//! What a compute and its agent both know about the relation files that outlast a clean stop.

use std::os::fd::AsRawFd;
use std::path::Path;
use std::{fs, io};

use anyhow::Context;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// In a compute's directory: the files of a clean stop, with their [`RECORD`].
pub const KEPT: &str = "kept";
/// The same directory while a compute uses it. No other compute adopts anything from there.
pub const CLAIMED: &str = "claimed";
/// Describes the other files. Any of those may be deleted at any time.
pub const RECORD: &str = "record";
/// The most relation files of one stop.
pub const MAX_FILES: usize = 16_384;
/// The most bytes that a compute keeps, and the default of an agent's budget.
pub const LIMIT_VARIABLE: &str = "LAKEBED_KEPT_FILES_BYTES";
/// Set by an agent: it passes on no files from before a mount, even if the kernel has no [`mount_id`].
pub const SAME_MOUNT_VARIABLE: &str = "LAKEBED_KEPT_FILES_SAME_MOUNT";

/// In a compute's directory: that of a standby's warmer, with its own lock, [`CLAIMED`] and [`KEPT`].
pub const STANDBY: &str = "standby";
/// Set by an agent: it has just told the warmer in [`STANDBY`] to publish its files for this primary.
pub const STANDBY_VARIABLE: &str = "LAKEBED_KEPT_FILES_STANDBY";
/// A `PUT` gives a warmer its budget in bytes, and returns its status.
pub const WARMER_PATH: &str = "/v1/warmer";
/// A `PUT` makes a primary save its list of pages to prewarm.
pub const SAVE_LIST_PATH: &str = "/v1/prewarm_list";
/// `STATX_MNT_ID_UNIQUE`, of Linux 6.8.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// The value of [`LIMIT_VARIABLE`].
///
/// # Errors
/// It is not a size.
pub fn limit_from_environment() -> anyhow::Result<Option<u64>> {
    let limit = std::env::var_os(LIMIT_VARIABLE).map(|text| lakebed_input::bytes(&text.to_string_lossy()));
    limit
        .transpose()
        .with_context(|| format!("invalid {LIMIT_VARIABLE}"))
}

/// Changes at every boot. The files are never synced, so they are complete only in the page cache that they were written to.
///
/// # Errors
/// `/proc/sys` is hidden.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

/// Changes whenever the file system is mounted. `None` if the kernel has no such ID.
pub fn mount_id(path: &Path) -> Option<u64> {
    let status = statx(CWD, path, AtFlags::empty(), UNIQUE_MOUNT_ID).ok()?;
    (status.stx_mask & UNIQUE_MOUNT_ID.bits() != 0).then_some(status.stx_mnt_id)
}

/// Waits for the writes to a file that the kernel has begun. Unlike `fsync`, it begins none.
///
/// # Errors
/// The kernel has failed to write a page of the file, even before it was opened.
pub fn check_writeback(file: &fs::File) -> io::Result<()> {
    sync_file(file, libc::SYNC_FILE_RANGE_WAIT_BEFORE)
}

/// Begins to write a file's changed pages to disk, and does not wait for that.
///
/// # Errors
/// The kernel cannot begin the writes.
pub fn start_writeback(file: &fs::File) -> io::Result<()> {
    sync_file(file, libc::SYNC_FILE_RANGE_WRITE)
}

fn sync_file(file: &fs::File, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the call takes no pointer.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
