//! Calls after which libc, the kernel or another program accesses a file without the shim. Each first [exposes](expose) it.
//!
//! Tracked files are opened with `O_CLOEXEC`, so another program gets one only through these calls.

use core::ffi::CStr;

use lakebed_shim_abi::path::may_be_managed;
use libc::{AT_FDCWD, FILE, aiocb, c_char, c_int, c_uint, c_ulong, c_void, mode_t, off_t, size_t, ssize_t};

use crate::base::{log, real};
use crate::files::descriptor::{Access, expose, keep_if};
use crate::files::place::Place;
use crate::files::{attachment, names};
use crate::libraries;

/// `linux/fs.h`.
const FS_IOC_FIEMAP: c_ulong = 0xC020_660B;

exports! {
    fopen fopen64: fn(path: *const c_char, mode: *const c_char) -> *mut FILE {
        let place = Place::new(AT_FDCWD, path);
        libraries::before_reading(place.path);
        names::expose(place, stream_access(mode))?;
        checked_stream(real::fopen()(path, mode), mode)?
    }
    freopen freopen64: fn(path: *const c_char, mode: *const c_char, stream: *mut FILE) -> *mut FILE {
        match path.is_null() {
            true => expose(libc::fileno(stream), stream_access(mode))?,
            false => names::expose(Place::new(AT_FDCWD, path), stream_access(mode))?,
        }
        checked_stream(real::freopen()(path, mode, stream), mode)?
    }
    fdopen: fn(fd: c_int, mode: *const c_char) -> *mut FILE {
        expose(fd, stream_access(mode))?;
        real::fdopen()(fd, mode)
    }

    mmap mmap64: fn(at: *mut c_void, len: size_t, protection: c_int, flags: c_int, fd: c_int, offset: off_t) -> *mut c_void {
        if flags & libc::MAP_ANONYMOUS == 0 {
            // `mprotect` can add what the descriptor allows.
            let is_writable = libc::syscall(libc::SYS_fcntl, fd, libc::F_GETFL) as c_int & libc::O_ACCMODE != libc::O_RDONLY;
            expose(fd, Access::writing_if(is_writable && flags & libc::MAP_SHARED != 0))?;
        }
        // Not libc's function: looking that up may allocate, and allocators call this.
        let [protection, flags, fd] = [protection, flags, fd].map(libc::c_long::from);
        libc::syscall(libc::SYS_mmap, at, len, protection, flags, fd, offset) as *mut c_void
    }
    splice: fn(from: c_int, from_offset: *mut off_t, to: c_int, to_offset: *mut off_t, len: size_t, flags: c_uint) -> ssize_t {
        expose(from, Access::Read)?;
        expose(to, Access::Write)?;
        real::splice()(from, from_offset, to, to_offset, len, flags)
    }
    fallocate fallocate64: fn(fd: c_int, mode: c_int, offset: off_t, len: off_t) -> c_int {
        if mode & !libc::FALLOC_FL_KEEP_SIZE != 0 {
            expose(fd, Access::Write)?;
        }
        real::fallocate()(fd, mode, offset, len)
    }
    ioctl: fn(fd: c_int, request: c_ulong, argument: usize) -> c_int {
        // The kernel ignores the upper half.
        match c_ulong::from(request as u32) {
            libc::FIONCLEX | FS_IOC_FIEMAP => expose(fd, Access::Read)?,
            libc::FICLONE => expose(fd, Access::Write).and(expose(argument as c_int, Access::Read))?,
            libc::FICLONERANGE => {
                let range = (argument as *const libc::file_clone_range).as_ref().ok_or(libc::EFAULT)?;
                expose(fd, Access::Write).and(expose(range.src_fd as c_int, Access::Read))?;
            }
            _ => {}
        }
        real::ioctl()(fd, request, argument)
    }

    aio_read aio_read64: fn(request: *mut aiocb) -> c_int {
        expose((*request).aio_fildes, Access::Read)?;
        real::aio_read()(request)
    }
    aio_write aio_write64: fn(request: *mut aiocb) -> c_int {
        expose((*request).aio_fildes, Access::Write)?;
        real::aio_write()(request)
    }
    lio_listio lio_listio64: fn(mode: c_int, list: *const *mut aiocb, count: c_int, event: *mut c_void) -> c_int {
        for request in (0..count).filter_map(|index| (*list.offset(index as isize)).as_ref()) {
            if request.aio_lio_opcode != libc::LIO_NOP {
                expose(request.aio_fildes, Access::writing_if(request.aio_lio_opcode != libc::LIO_READ))?;
            }
        }
        real::lio_listio()(mode, list, count, event)
    }

    dup: fn(fd: c_int) -> c_int {
        let copy = real::dup()(fd);
        keep_if(copy, || expose(copy, Access::Read))
    }
    dup2 __dup2: fn(fd: c_int, to: c_int) -> c_int {
        expose(fd, Access::Read)?;
        real::dup2()(fd, to)
    }
    // Even with `O_CLOEXEC`: a stream or another thread may be reading `to`.
    dup3: fn(fd: c_int, to: c_int, flags: c_int) -> c_int {
        expose(fd, Access::Read)?;
        real::dup3()(fd, to, flags)
    }
    fcntl fcntl64 __fcntl: fn(fd: c_int, command: c_int, argument: usize) -> c_int {
        match command {
            libc::F_DUPFD => expose(fd, Access::Read)?,
            libc::F_SETFD if argument as c_int & libc::FD_CLOEXEC == 0 => expose(fd, Access::Read)?,
            libc::F_SETFL if argument as c_int & libc::O_APPEND != 0 => expose(fd, Access::Write)?,
            _ => {}
        }
        match real::fcntl()(fd, command, argument) {
            standard @ 0..=2 if command == libc::F_DUPFD_CLOEXEC => keep_if(standard, || expose(standard, Access::Read)),
            result => result,
        }
    }
    posix_spawn_file_actions_adddup2: fn(actions: *mut c_void, fd: c_int, to: c_int) -> c_int {
        match expose(fd, Access::Read) {
            // An earlier action may open the descriptor.
            Ok(()) | Err(libc::EBADF) => real::posix_spawn_file_actions_adddup2()(actions, fd, to),
            Err(error) => error,
        }
    }
    posix_spawn_file_actions_addopen: fn(
        actions: *mut c_void, fd: c_int, path: *const c_char, flags: c_int, mode: mode_t
    ) -> c_int {
        let access = Access::writing_if(flags & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY);
        let (place, name) = (Place::new(AT_FDCWD, path), CStr::from_ptr(path).to_bytes());
        match names::expose(place, access) {
            // The child may be in another directory by then.
            Ok(()) if attachment::region().is_some() && !name.starts_with(b"/") && may_be_managed(name) && place.status().is_err() => {
                log::refusal("a spawn action that may open a relation file; give it an absolute path")
            }
            Ok(()) => real::posix_spawn_file_actions_addopen()(actions, fd, path, flags, mode),
            Err(error) => error,
        }
    }
    sendmsg: fn(socket: c_int, message: *const libc::msghdr, flags: c_int) -> ssize_t {
        expose_rights(message)?;
        real::sendmsg()(socket, message, flags)
    }
    sendmmsg: fn(socket: c_int, messages: *mut libc::mmsghdr, count: c_uint, flags: c_int) -> c_int {
        for index in 0..count as usize {
            expose_rights(&raw const (*messages.add(index)).msg_hdr)?;
        }
        real::sendmmsg()(socket, messages, count, flags)
    }
}

/// # Safety
/// `mode` is a C string.
unsafe fn stream_access(mode: *const c_char) -> Access {
    // SAFETY: by the caller.
    let mode = unsafe { CStr::from_ptr(mode) }.to_bytes();
    Access::writing_if(!mode.starts_with(b"r") || mode.contains(&b'+'))
}

/// The name of a new stream may have passed to another file since it was exposed.
///
/// # Safety
/// `stream` is the result of an `fopen` with `mode`.
unsafe fn checked_stream(stream: *mut FILE, mode: *const c_char) -> Result<*mut FILE, c_int> {
    // SAFETY: by the caller.
    unsafe {
        if !stream.is_null()
            && let Err(error) = expose(libc::fileno(stream), stream_access(mode))
        {
            libc::fclose(stream);
            return Err(error);
        }
    }
    Ok(stream)
}

/// Exposes the descriptors that a message passes to another process.
///
/// # Safety
/// As `sendmsg`.
unsafe fn expose_rights(message: *const libc::msghdr) -> Result<(), c_int> {
    // SAFETY: by the caller.
    unsafe {
        let mut next = libc::CMSG_FIRSTHDR(message.as_ref().ok_or(libc::EFAULT)?);
        while !next.is_null() {
            let header = next.read_unaligned();
            if (header.cmsg_level, header.cmsg_type) == (libc::SOL_SOCKET, libc::SCM_RIGHTS) {
                let count = header.cmsg_len.saturating_sub(libc::CMSG_LEN(0) as usize) / size_of::<c_int>();
                let fds = libc::CMSG_DATA(next).cast::<c_int>();
                (0..count).try_for_each(|index| expose(fds.add(index).read_unaligned(), Access::Read))?;
            }
            next = libc::CMSG_NXTHDR(message, next);
        }
    }
    Ok(())
}
