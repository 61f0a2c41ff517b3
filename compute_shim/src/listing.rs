//! Listings of database directories with [remote](lakebed_shim_abi::file_table::FileState::Remote) files.
//!
//! `readdir` first returns the local files that have no entry in the file table, and then the files of the table. A file
//! that becomes local meanwhile is therefore neither missed nor repeated.

use core::cell::UnsafeCell;
use core::ffi::CStr;
use core::ptr;
use core::sync::atomic::{AtomicPtr, Ordering};
use std::io::Write;

use lakebed_shim_abi::file_table::Directory;
use libc::{DIR, c_char, dirent};

use crate::{errno, real};

/// Such directories that a process may have open. Postgres reads one at a time.
const MAX_STREAMS: usize = 16;

struct Listing {
    directory: Directory,
    /// The position in the table; 0 until the local directory is exhausted.
    cursor: usize,
    entry: dirent,
}

struct Stream {
    /// Null if this one is free.
    owner: AtomicPtr<DIR>,
    listing: UnsafeCell<Option<Listing>>,
}

// SAFETY: only the user of `owner` accesses `listing`, and libc allows a stream one user at a time.
unsafe impl Sync for Stream {}

static STREAMS: [Stream; MAX_STREAMS] = [const {
    Stream {
        owner: AtomicPtr::new(ptr::null_mut()),
        listing: UnsafeCell::new(None),
    }
}; MAX_STREAMS];

fn find(owner: *mut DIR) -> Option<&'static Stream> {
    STREAMS
        .iter()
        .find(|stream| !owner.is_null() && stream.owner.load(Ordering::Acquire) == owner)
}

/// `opendir` of such a directory.
///
/// # Safety
/// As `opendir`.
pub(crate) unsafe fn open(path: *const c_char, directory: Directory) -> *mut DIR {
    // SAFETY: the caller's argument; the stream is ours once it is claimed; all zeros is a valid `dirent`.
    unsafe {
        let owner = real::opendir()(path);
        if owner.is_null() {
            return owner;
        }
        for stream in &STREAMS {
            let claimed =
                stream
                    .owner
                    .compare_exchange(ptr::null_mut(), owner, Ordering::AcqRel, Ordering::Relaxed);
            if claimed.is_ok() {
                *stream.listing.get() = Some(Listing {
                    directory,
                    cursor: 0,
                    entry: core::mem::zeroed(),
                });
                return owner;
            }
        }
        real::closedir()(owner);
    }
    errno::set(libc::EMFILE);
    ptr::null_mut()
}

/// `readdir`.
///
/// # Safety
/// As `readdir`.
pub(crate) unsafe fn read(owner: *mut DIR) -> *mut dirent {
    // SAFETY: the caller's stream, here and below; its entries have names that are C strings.
    let Some(listing) = find(owner).and_then(|stream| unsafe { (*stream.listing.get()).as_mut() }) else {
        return unsafe { real::readdir()(owner) };
    };
    if listing.cursor == 0 {
        let before = errno::get();
        loop {
            errno::set(0);
            let entry = unsafe { real::readdir()(owner) };
            if entry.is_null() && errno::get() != 0 {
                return entry;
            }
            errno::set(before);
            if entry.is_null() {
                break;
            }
            let name = unsafe { CStr::from_ptr((&raw const (*entry).d_name).cast()) };
            if !listing
                .directory
                .file(name.to_bytes())
                .is_some_and(|file| file.has_entry())
            {
                return entry;
            }
        }
    }
    let Some(name) = listing.directory.next_file(&mut listing.cursor) else {
        return ptr::null_mut();
    };
    let mut text = [0u8; 32];
    // Cannot fail: a name has at most 21 bytes.
    let _ = write!(&mut text[..], "{name}");
    let entry = &mut listing.entry;
    entry.d_name[..text.len()].copy_from_slice(&text.map(|byte| byte as c_char));
    entry.d_ino = listing.cursor as libc::ino_t;
    entry.d_reclen = size_of::<dirent>() as u16;
    entry.d_type = libc::DT_REG;
    entry
}

/// Before `rewinddir`.
///
/// # Safety
/// As `rewinddir`.
pub(crate) unsafe fn rewind(owner: *mut DIR) {
    // SAFETY: the caller's stream.
    if let Some(listing) = find(owner).and_then(|stream| unsafe { (*stream.listing.get()).as_mut() }) {
        listing.cursor = 0;
    }
}

/// Before `closedir`.
pub(crate) fn forget(owner: *mut DIR) {
    if let Some(stream) = find(owner) {
        stream.owner.store(ptr::null_mut(), Ordering::Release);
    }
}
