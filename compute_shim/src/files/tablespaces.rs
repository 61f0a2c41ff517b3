//! Files of tablespaces by the place where they are.
//!
//! Postgres opens them through the links in `pg_tblspc`, and only a base backup by where the links lead (`sendTablespace`
//! of `backup/basebackup.c`). Both names mean the same file; else the backup would lack the files that are not local.

use core::ffi::CStr;
use core::mem::offset_of;

use libc::{c_int, dirent64};

use crate::base::errno;
use crate::files::attachment;
use crate::files::place::{Name, Path, Place};

/// The place of each tablespace has one directory, `PG_15_202209061` or the like.
const VERSION_DIRECTORY: &[u8] = b"/PG_";

/// The name through the link for an absolute path into a tablespace; none for any other.
pub(crate) fn through_link(path: &[u8]) -> Option<Name<'static>> {
    let mut parts = path.strip_prefix(b"/")?.windows(VERSION_DIRECTORY.len());
    // Nearly all paths end here. A database's directory has a file `PG_VERSION`.
    let mut slash = parts.rposition(|part| part == VERSION_DIRECTORY)?;
    if path.ends_with(b"/PG_VERSION") {
        slash = parts.rposition(|part| part == VERSION_DIRECTORY)?;
    }
    let (location, inside) = path.split_at(slash + 2);
    name_in(location, inside)
}

#[cold]
fn name_in(location: &[u8], inside: &[u8]) -> Option<Name<'static>> {
    let _kept = errno::Kept::now();
    let location = Place::at(libc::AT_FDCWD, Path::join(&[location])?.as_c_str())
        .status()
        .ok()?;
    let links = Path::join(&[attachment::data_directory(), b"pg_tblspc"])?;
    let links = Place::at(libc::AT_FDCWD, links.as_c_str()).open(libc::O_DIRECTORY | libc::O_CLOEXEC, 0);
    if links < 0 {
        return None;
    }
    let found = find_entry(links, |link| {
        let target = Place::at(links, link).status().ok()?;
        let leads_there = target.inode == location.inode;
        leads_there.then(|| Name::join(&[b"pg_tblspc", link.to_bytes(), inside]))?
    });
    // SAFETY: opened above.
    unsafe { libc::close(links) };
    found
}

/// Reads a directory without `opendir`, which allocates.
fn find_entry<T>(directory: c_int, check: impl Fn(&CStr) -> Option<T>) -> Option<T> {
    let mut buffer = [0u8; 512];
    loop {
        // SAFETY: room of the given size.
        let read =
            unsafe { libc::syscall(libc::SYS_getdents64, directory, buffer.as_mut_ptr(), buffer.len()) };
        let mut entries = &buffer[..usize::try_from(read).ok().filter(|read| *read > 0)?];
        while !entries.is_empty() {
            if let Some(found) =
                check(CStr::from_bytes_until_nul(&entries[offset_of!(dirent64, d_name)..]).ok()?)
            {
                return Some(found);
            }
            let bytes = u16::from_ne_bytes(*entries[offset_of!(dirent64, d_reclen)..].first_chunk()?);
            entries = &entries[usize::from(bytes)..];
        }
    }
}
