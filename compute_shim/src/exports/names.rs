//! Calls that name a file or list a directory.

use core::ffi::CStr;

use libc::{AT_FDCWD, DIR, c_char, c_int, c_uint, c_void, mode_t, off_t};

use crate::base::{errno, real};
use crate::files::place::Place;
use crate::files::{directories, listing, names};
use crate::libraries;

exports! {
    openat openat64: fn(directory: c_int, path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
        let mode = if flags & (libc::O_CREAT | libc::O_TMPFILE) != 0 { mode } else { 0 };
        names::open(Place::new(directory, path), flags, mode)
    }
    __openat_2 __openat64_2: fn(directory: c_int, path: *const c_char, flags: c_int) -> c_int {
        openat(directory, path, flags, 0)
    }
    open open64 __open __open64: fn(path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
        openat(AT_FDCWD, path, flags, mode)
    }
    __open_2 __open64_2: fn(path: *const c_char, flags: c_int) -> c_int {
        open(path, flags, 0)
    }
    creat creat64: fn(path: *const c_char, mode: mode_t) -> c_int {
        open(path, libc::O_CREAT | libc::O_WRONLY | libc::O_TRUNC, mode)
    }
    truncate truncate64: fn(path: *const c_char, len: off_t) -> c_int {
        names::truncate(Place::new(AT_FDCWD, path), len, || real::truncate()(path, len))?
    }

    fstatat fstatat64: fn(directory: c_int, path: *const c_char, status: *mut libc::stat, flags: c_int) -> c_int {
        names::stat(Place::new(directory, path), status, flags)
    }
    stat stat64: fn(path: *const c_char, status: *mut libc::stat) -> c_int {
        match fstatat(AT_FDCWD, path, status, 0) {
            0 => libraries::admit(CStr::from_ptr(path), &*status),
            failed => failed,
        }
    }
    lstat lstat64: fn(path: *const c_char, status: *mut libc::stat) -> c_int {
        fstatat(AT_FDCWD, path, status, libc::AT_SYMLINK_NOFOLLOW)
    }
    __fxstatat __fxstatat64: fn(
        _version: c_int, directory: c_int, path: *const c_char, status: *mut libc::stat, flags: c_int
    ) -> c_int {
        fstatat(directory, path, status, flags)
    }
    __xstat __xstat64: fn(_version: c_int, path: *const c_char, status: *mut libc::stat) -> c_int {
        stat(path, status)
    }
    __lxstat __lxstat64: fn(_version: c_int, path: *const c_char, status: *mut libc::stat) -> c_int {
        lstat(path, status)
    }
    statx: fn(directory: c_int, path: *const c_char, flags: c_int, mask: c_uint, status: *mut c_void) -> c_int {
        let known = Place::new(directory, path).known();
        names::exists_after_all(known, || real::statx()(directory, path, flags, mask, status))
    }
    access: fn(path: *const c_char, mode: c_int) -> c_int {
        names::exists_after_all(Place::new(AT_FDCWD, path).known(), || real::access()(path, mode))
    }
    faccessat: fn(directory: c_int, path: *const c_char, mode: c_int, flags: c_int) -> c_int {
        names::exists_after_all(Place::new(directory, path).known(), || real::faccessat()(directory, path, mode, flags))
    }

    unlinkat: fn(directory: c_int, path: *const c_char, flags: c_int) -> c_int {
        let plain = || real::unlinkat()(directory, path, flags);
        if flags == 0 { names::unlink(Place::new(directory, path), plain)? } else { plain() }
    }
    unlink: fn(path: *const c_char) -> c_int {
        unlinkat(AT_FDCWD, path, 0)
    }
    remove: fn(path: *const c_char) -> c_int {
        match unlink(path) {
            -1 if errno::get() == libc::EISDIR => libc::rmdir(path),
            result => result,
        }
    }
    renameat2: fn(from_directory: c_int, from: *const c_char, to_directory: c_int, to: *const c_char, flags: c_uint) -> c_int {
        let plain = || real::renameat2()(from_directory, from, to_directory, to, flags);
        names::rename(Place::new(from_directory, from), Place::new(to_directory, to), plain)?
    }
    renameat: fn(from_directory: c_int, from: *const c_char, to_directory: c_int, to: *const c_char) -> c_int {
        renameat2(from_directory, from, to_directory, to, 0)
    }
    rename: fn(from: *const c_char, to: *const c_char) -> c_int {
        renameat(AT_FDCWD, from, AT_FDCWD, to)
    }
    linkat: fn(from_directory: c_int, from: *const c_char, to_directory: c_int, to: *const c_char, flags: c_int) -> c_int {
        names::before_link(Place::new(from_directory, from), Place::new(to_directory, to))?;
        real::linkat()(from_directory, from, to_directory, to, flags)
    }
    link: fn(from: *const c_char, to: *const c_char) -> c_int {
        linkat(AT_FDCWD, from, AT_FDCWD, to, 0)
    }

    opendir: fn(path: *const c_char) -> *mut DIR {
        listing::open(directories::at(Place::new(AT_FDCWD, path))?, || real::opendir()(path))?
    }
    fdopendir: fn(fd: c_int) -> *mut DIR {
        listing::open(directories::of_descriptor(fd)?, || real::fdopendir()(fd))?
    }
    readdir readdir64: fn(stream: *mut DIR) -> *mut libc::dirent {
        listing::read(stream)
    }
    readdir_r readdir64_r: fn(stream: *mut DIR, entry: *mut libc::dirent, result: *mut *mut libc::dirent) -> c_int {
        listing::read_into(stream, entry, result)
    }
    // libc's own calls of `opendir` and `readdir` bypass the shim.
    scandirat scandirat64: fn(
        directory: c_int, path: *const c_char, list: *mut *mut *mut libc::dirent, filter: real::Filter, order: real::Order
    ) -> c_int {
        let place = Place::new(directory, path);
        if directories::at(place)?.is_none() {
            return Ok(real::scandirat()(directory, path, list, filter, order));
        }
        let fd = place.open(libc::O_DIRECTORY | libc::O_CLOEXEC, 0);
        if fd < 0 {
            return Ok(-1);
        }
        let stream = fdopendir(fd);
        let count = if stream.is_null() { -1 } else { listing::scan(stream, list, filter, order) };
        let _kept = errno::Kept::now();
        if stream.is_null() { libc::close(fd) } else { closedir(stream) };
        count
    }
    scandir scandir64: fn(
        path: *const c_char, list: *mut *mut *mut libc::dirent, filter: real::Filter, order: real::Order
    ) -> c_int {
        scandirat(AT_FDCWD, path, list, filter, order)
    }
    telldir: fn(stream: *mut DIR) -> libc::c_long {
        // `seekdir` could not return to a remote file.
        if listing::is_extended(stream) {
            return Err(libc::ENOTSUP);
        }
        real::telldir()(stream)
    }
    rewinddir: fn(stream: *mut DIR) -> () {
        listing::rewind(stream);
        real::rewinddir()(stream);
    }
    closedir: fn(stream: *mut DIR) -> c_int {
        listing::forget(stream);
        real::closedir()(stream)
    }
}
