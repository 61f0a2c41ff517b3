//! libc's functions that list directories without calling the shim. For managed directories, these allocate.

use core::ffi::CStr;

use libc::{c_char, c_int, c_void};

use crate::base::real;
use crate::files::{attachment, directories, place};

/// `glob_t` of glibc, with the functions that `GLOB_ALTDIRFUNC` selects.
#[repr(C)]
struct Glob {
    results: [usize; 3],
    flags: c_int,
    functions: [*const (); 5],
}

const _: () = assert!(size_of::<Glob>() == size_of::<libc::glob_t>());

exports! {
    glob glob64: fn(pattern: *const c_char, flags: c_int, on_error: *mut c_void, found: *mut Glob) -> c_int {
        if attachment::region().is_none() || found.is_null() || flags & libc::GLOB_ALTDIRFUNC != 0 {
            return Ok(real::glob()(pattern, flags, on_error, found.cast()));
        }
        (*found).functions = [libc::closedir as _, libc::readdir as _, libc::opendir as _, libc::lstat as _, libc::stat as _];
        real::glob()(pattern, flags | libc::GLOB_ALTDIRFUNC, on_error, found.cast())
    }
    getdents64: fn(fd: c_int, entries: *mut c_void, room: usize) -> libc::ssize_t {
        if libc::lseek(fd, 0, libc::SEEK_CUR) == 0 && directories::of_descriptor(fd)?.is_some() {
            directories::materialise_tree(place::path_of(fd).ok_or(libc::EIO)?.as_c_str())?;
        }
        libc::syscall(libc::SYS_getdents64, fd, entries, room.min(c_int::MAX as usize)) as libc::ssize_t
    }
    getdirentries getdirentries64: fn(fd: c_int, entries: *mut c_void, room: usize, start: *mut libc::off_t) -> libc::ssize_t {
        *start = libc::lseek(fd, 0, libc::SEEK_CUR);
        getdents64(fd, entries, room)
    }
    ftw ftw64: fn(root: *const c_char, visit: *mut c_void, descriptors: c_int) -> c_int {
        directories::materialise_tree(CStr::from_ptr(root))?;
        real::ftw()(root, visit, descriptors)
    }
    nftw nftw64: fn(root: *const c_char, visit: *mut c_void, descriptors: c_int, flags: c_int) -> c_int {
        directories::materialise_tree(CStr::from_ptr(root))?;
        real::nftw()(root, visit, descriptors, flags)
    }
    fts_open fts64_open: fn(roots: *const *const c_char, options: c_int, order: *mut c_void) -> *mut u8 {
        for root in (0..).map(|index| *roots.add(index)).take_while(|root| !root.is_null()) {
            directories::materialise_tree(CStr::from_ptr(root))?;
        }
        real::fts_open()(roots, options, order)
    }
}
