//! Calls on a descriptor that the shim performs itself.

use lakebed_shim_abi::PAGE_SIZE;
use libc::{c_int, c_uint, c_void, iovec, off_t, size_t, ssize_t};

use crate::base::real;
use crate::files::descriptor::{Access, Meaning, expose, meaning};
use crate::files::empty_pages::Extension;
use crate::files::iov::Buffers;
use crate::files::status::Status;
use crate::files::{attachment, backpressure, blocks, iov, limits, transfer, wal};

exports! {
    pread pread64 __pread64: fn(fd: c_int, into: *mut c_void, len: size_t, offset: off_t) -> ssize_t {
        transfer::read(fd, || Some(Buffers::one(into, len)), Some(offset), || real::pread()(fd, into, len, offset))?
    }
    __pread_chk __pread64_chk: fn(fd: c_int, into: *mut c_void, len: size_t, offset: off_t, room: size_t) -> ssize_t {
        fits(len, room);
        pread(fd, into, len, offset)
    }
    read __read: fn(fd: c_int, into: *mut c_void, len: size_t) -> ssize_t {
        transfer::read(fd, || Some(Buffers::one(into, len)), None, || real::read()(fd, into, len))?
    }
    __read_chk: fn(fd: c_int, into: *mut c_void, len: size_t, room: size_t) -> ssize_t {
        fits(len, room);
        read(fd, into, len)
    }
    readv: fn(fd: c_int, list: *const iovec, count: c_int) -> ssize_t {
        transfer::read(fd, || Buffers::cut(list, count), None, || real::readv()(fd, list, count))?
    }
    preadv preadv64: fn(fd: c_int, list: *const iovec, count: c_int, offset: off_t) -> ssize_t {
        transfer::read(fd, || Buffers::cut(list, count), Some(offset), || real::preadv()(fd, list, count, offset))?
    }
    preadv2 preadv64v2: fn(fd: c_int, list: *const iovec, count: c_int, offset: off_t, flags: c_int) -> ssize_t {
        let plain = || real::preadv2()(fd, list, count, offset, flags);
        transfer::read(fd, || Buffers::cut(list, count), (offset != -1).then_some(offset), plain)?
    }

    pwrite pwrite64 __pwrite64: fn(fd: c_int, from: *const c_void, len: size_t, offset: off_t) -> ssize_t {
        let plain = || real::pwrite()(fd, from, len, offset);
        transfer::write(fd, || Some(Buffers::one(from.cast_mut(), len)), Some(offset), plain)?
    }
    write __write: fn(fd: c_int, from: *const c_void, len: size_t) -> ssize_t {
        transfer::write(fd, || Some(Buffers::one(from.cast_mut(), len)), None, || real::write()(fd, from, len))?
    }
    writev: fn(fd: c_int, list: *const iovec, count: c_int) -> ssize_t {
        transfer::write(fd, || Buffers::cut(list, count), None, || real::writev()(fd, list, count))?
    }
    pwritev pwritev64: fn(fd: c_int, list: *const iovec, count: c_int, offset: off_t) -> ssize_t {
        transfer::write(fd, || Buffers::cut(list, count), Some(offset), || real::pwritev()(fd, list, count, offset))?
    }
    pwritev2 pwritev64v2: fn(fd: c_int, list: *const iovec, count: c_int, offset: off_t, flags: c_int) -> ssize_t {
        // A flag can move the write, or make it a flush.
        if flags != 0 {
            expose(fd, Access::Write)?;
        }
        let plain = || real::pwritev2()(fd, list, count, offset, flags);
        transfer::write(fd, || Buffers::cut(list, count), (offset != -1).then_some(offset), plain)?
    }

    copy_file_range: fn(
        from: c_int, from_offset: *mut off_t, to: c_int, to_offset: *mut off_t, len: size_t, flags: c_uint
    ) -> ssize_t {
        transfer::copy((from, from_offset.as_mut()), (to, to_offset.as_mut()), len)?
            .unwrap_or_else(|| real::copy_file_range()(from, from_offset, to, to_offset, len, flags))
    }
    sendfile sendfile64: fn(to: c_int, from: c_int, offset: *mut off_t, len: size_t) -> ssize_t {
        transfer::copy((from, offset.as_mut()), (to, None), len)?
            .unwrap_or_else(|| real::sendfile()(to, from, offset, len))
    }

    lseek lseek64 __lseek: fn(fd: c_int, offset: off_t, whence: c_int) -> off_t {
        // An absent block is data, so the only hole is the end of the file.
        if matches!(whence, libc::SEEK_DATA | libc::SEEK_HOLE) && matches!(meaning(fd)?, Meaning::Tracked(_)) {
            let size = Status::of(fd)?.size;
            if !(0..size).contains(&offset) {
                return Err(libc::ENXIO);
            }
            return Ok(real::lseek()(fd, if whence == libc::SEEK_DATA { offset } else { size }, libc::SEEK_SET));
        }
        real::lseek()(fd, offset, whence)
    }
    ftruncate ftruncate64: fn(fd: c_int, len: off_t) -> c_int {
        transfer::truncate(fd, len)?;
        0
    }
    posix_fallocate posix_fallocate64: fn(fd: c_int, offset: off_t, len: off_t) -> c_int {
        if let Err(error) = limits::admit(fd, Some(offset), || usize::try_from(len).unwrap_or(0)) {
            return Ok(error);
        }
        let (found, bytes) = (meaning(fd).unwrap_or(Meaning::None), usize::try_from(len).unwrap_or(0));
        let end = Extension::of_zeros(fd, &found, offset, bytes);
        if let Meaning::Tracked(file) = &found {
            backpressure::pages(&file.region, bytes);
        }
        let result = real::posix_fallocate()(fd, offset, len);
        if let Meaning::Tracked(file) = &found {
            file.slot.touch();
        }
        drop(found);
        if let Some(end) = end.filter(|_| result == 0) {
            end.log();
        }
        result
    }
    posix_fadvise posix_fadvise64: fn(fd: c_int, offset: off_t, len: off_t, advice: c_int) -> c_int {
        if advice == libc::POSIX_FADV_WILLNEED && offset >= 0 && len > 0 && let Ok(Meaning::Tracked(file)) = meaning(fd) {
            let (first, end) = iov::blocks(offset as u64, len as usize);
            blocks::ask_ahead(&file, first, end - first);
            // Local blocks may be on the disk. For holes, the kernel would cache zeros.
            let bytes = |blocks: u32| off_t::from(blocks) * PAGE_SIZE as off_t;
            for run in blocks::local_runs(&file, first..end) {
                real::posix_fadvise()(fd, bytes(run.start), bytes(run.end - run.start), advice);
            }
            return Ok(0);
        }
        // Other advice is about the kernel's cache of the local file, and as good here as anywhere.
        real::posix_fadvise()(fd, offset, len, advice)
    }

    fdatasync: fn(fd: c_int) -> c_int {
        let result = if wal::is_being_flushed() { 0 } else { transfer::sync(fd, || real::fdatasync()(fd))? };
        // For every descriptor, so that no mistake about one can skip the quorum.
        if let Some(region) = attachment::region() {
            wal::flush(&region)?;
        }
        result
    }
    fsync: fn(fd: c_int) -> c_int {
        transfer::sync(fd, || real::fsync()(fd))?
    }
    syncfs: fn(fd: c_int) -> c_int {
        transfer::sync(fd, || real::syncfs()(fd))?
    }
    sync_file_range: fn(fd: c_int, offset: off_t, len: off_t, flags: c_uint) -> c_int {
        if attachment::region().is_some() { 0 } else { real::sync_file_range()(fd, offset, len, flags) }
    }
}

/// What libc does when a compiler-checked read would overflow its buffer.
fn fits(len: size_t, room: size_t) {
    if len > room {
        // SAFETY: never returns.
        unsafe { libc::abort() }
    }
}
