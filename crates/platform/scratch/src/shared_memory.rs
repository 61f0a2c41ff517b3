//! Removes the shared memory of a postmaster that was killed.
//!
//! Stock Postgres does that at its next start in the same data directory, but each compute gets a new one. `postmaster.pid` names
//! a System V segment, which names a control segment in `/dev/shm`, which lists the others. A superuser can forge all three, so only
//! what belongs to the data directory's owner is removed.

use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::ptr;

use lakebed_fs::beneath::Beneath;

const HEADER_MAGIC: i32 = 679_834_894;
/// The sizes of `dsm_control_header` and `dsm_control_item` (`storage/ipc/dsm.c`), in words of four bytes.
const CONTROL_WORDS: (usize, usize) = (4, 10);
/// Enough for 80,000 connections.
const MAX_CONTROL_BYTES: u64 = 16 << 20;

/// `PGShmemHeader` (`storage/pg_shmem.h`).
#[repr(C)]
struct Header {
    magic: i32,
    _creator: i32,
    _sizes: [usize; 2],
    control: u32,
    /// The device and inode of the data directory. Before Postgres 19, a pointer precedes them.
    tail: [u64; 3],
}

/// Call it before the data directory in `home` is removed. A postmaster that exits leaves nothing.
pub(crate) fn remove(home: &Path) {
    if let Err(error) = try_remove(home) {
        tracing::debug!(%error, "removed no shared memory");
    }
}

fn try_remove(home: &Path) -> io::Result<()> {
    let home = Beneath::open(home)?;
    let data = home.status("data")?;
    let lines = io::read_to_string(
        home.of_user(data.uid())
            .file("data/postmaster.pid")?
            .take(16 << 10),
    )?;
    let id = lines
        .lines()
        .nth(6)
        .and_then(|line| line.split_whitespace().nth(1)?.parse().ok());
    let id = id.ok_or(io::ErrorKind::InvalidData)?;
    let header = header(id, data.uid())?;
    // The ID may be another server's by now.
    let is_own = header
        .tail
        .windows(2)
        .any(|pair| pair == [data.dev(), data.ino()]);
    if header.magic != HEADER_MAGIC || !is_own {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let removed = remove_dynamic(header.control, data.uid());
    // SAFETY: this command takes no buffer.
    unsafe { libc::shmctl(id, libc::IPC_RMID, ptr::null_mut()) };
    removed
}

fn header(id: libc::c_int, owner: u32) -> io::Result<Header> {
    // SAFETY: a segment has at least a page, is read only while it is attached, and both structs consist of integers.
    unsafe {
        let mut status: libc::shmid_ds = std::mem::zeroed();
        if libc::shmctl(id, libc::IPC_STAT, &raw mut status) != 0 || status.shm_perm.cuid != owner {
            return Err(io::ErrorKind::NotFound.into());
        }
        let address = libc::shmat(id, ptr::null(), libc::SHM_RDONLY);
        if address as isize == -1 {
            return Err(io::Error::last_os_error());
        }
        let header = address.cast::<Header>().read_volatile();
        libc::shmdt(address);
        Ok(header)
    }
}

fn remove_dynamic(control: u32, owner: u32) -> io::Result<()> {
    let directory = Beneath::open(&Path::new("/dev/shm").canonicalize()?)?.of_user(owner);
    let (name, mut bytes) = (|handle| format!("PostgreSQL.{handle}"), Vec::new());
    directory
        .file(name(control))?
        .take(MAX_CONTROL_BYTES)
        .read_to_end(&mut bytes)?;
    let words = Vec::from_iter(bytes.as_chunks().0.iter().map(|word| u32::from_ne_bytes(*word)));
    let items = words
        .get(CONTROL_WORDS.0..)
        .unwrap_or_default()
        .chunks_exact(CONTROL_WORDS.1);
    // An item begins with its handle and its reference count.
    let used = items.filter(|item| item[1] != 0).map(|item| item[0]);
    for name in used.chain([control]).map(name) {
        if directory.status(&name).is_ok_and(|file| file.uid() == owner) {
            directory.remove(name.as_ref())?;
        }
    }
    Ok(())
}
