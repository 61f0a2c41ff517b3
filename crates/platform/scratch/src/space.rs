//! The disk space of files on XFS and Btrfs, where `st_blocks` misleads.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;

const FS_IOC_FIEMAP: libc::Ioctl = libc::_IOWR::<[u64; 4]>(b'f' as u32, 11);
const BTRFS_IOC_DEFRAG_RANGE: libc::Ioctl = libc::_IOW::<Defragment>(0x94, 16);
/// A smaller file is not worth opening.
const LARGE_BYTES: u64 = 1 << 20;
const EXTENTS: usize = 16;

/// `struct fiemap` (`linux/fiemap.h`).
#[derive(Default)]
#[repr(C)]
struct ExtentMap {
    start: u64,
    length: u64,
    _flags: u32,
    mapped: u32,
    capacity: u32,
    _reserved: u32,
    /// Each begins with its offset in the file, its place on the disk and its length.
    extents: [[u64; 7]; EXTENTS],
}

/// `struct btrfs_ioctl_defrag_range_args` (`linux/btrfs.h`).
#[derive(Default)]
#[repr(C)]
struct Defragment {
    start: u64,
    length: u64,
    flags: u64,
    _threshold: u32,
    compression: u32,
    _unused: [u32; 4],
}

/// The space of a file's data. XFS reserves up to as much again beyond the end of a growing file, but frees that when it is needed.
pub fn used<F: AsFd>(status: &Metadata, open: impl FnOnce() -> Option<F>) -> u64 {
    let (allocated, end) = (
        status.blocks() * 512,
        status.len().next_multiple_of(status.blksize().max(1)),
    );
    let file = (status.is_file() && allocated >= LARGE_BYTES)
        .then(open)
        .flatten();
    allocated
        .saturating_sub(file.map_or(0, |file| allocated_after(file, end)))
        .min(end)
}

fn allocated_after(file: impl AsFd, start: u64) -> u64 {
    let mut map = ExtentMap {
        start,
        length: u64::MAX - start,
        capacity: EXTENTS as u32,
        ..ExtentMap::default()
    };
    // SAFETY: the kernel writes at most `capacity` extents. A file system without this call leaves `mapped` at 0.
    unsafe { libc::ioctl(file.as_fd().as_raw_fd(), FS_IOC_FIEMAP, &raw mut map) };
    let extents = map.extents.iter().take(map.mapped as usize);
    extents
        .map(|[offset, _, length, ..]| (offset + length).saturating_sub(start.max(*offset)))
        .sum()
}

/// Completes the punching of holes in a range. Btrfs frees an extent, of up to 128 MiB, only once no page of it is left,
/// so the kernel is told to rewrite the others. Concurrent writes are safe.
///
/// # Errors
/// The disk is full or fails.
pub fn release_holes(file: &File, range: Range<u64>) -> io::Result<()> {
    if rustix::fs::fstatfs(file)?.f_type != libc::BTRFS_SUPER_MAGIC {
        return Ok(());
    }
    // Pages between holes are rewritten only with compression. This is LZO, the cheapest.
    let request = Defragment {
        start: range.start,
        length: range.end - range.start,
        flags: 1,
        compression: 2,
        ..Defragment::default()
    };
    // SAFETY: the kernel only reads the request.
    match unsafe { libc::ioctl(file.as_raw_fd(), BTRFS_IOC_DEFRAG_RANGE, &raw const request) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
