//! Connections to the sidecar. Each carries one request at a time.
//!
//! The main thread of a process keeps one. Other threads, children that share its memory, and signal handlers that have
//! interrupted a request connect for each request.

use core::ffi::CStr;
use core::sync::atomic::AtomicBool;
use core::sync::atomic::Ordering::{Acquire, Release};

use lakebed_shim_abi::inodes::Inode;
use lakebed_shim_abi::message::Question;
use lakebed_shim_abi::{MAGIC, VERSION};
use libc::c_int;

use crate::base::errno;
use crate::files::socket::{send_all, sleep_ms};
use crate::files::status::Status;
use crate::files::{caller, death};

/// How often a wait checks that the sidecar still lives.
pub(crate) const CHECK_MS: i64 = 200;

/// With its inode, because other code may close it and reuse its number. For the holder of [`KEPT_IS_BUSY`].
static mut KEPT: Option<(c_int, Inode)> = None;
static KEPT_IS_BUSY: AtomicBool = AtomicBool::new(false);
static mut ADDRESS: libc::sockaddr_un = libc::sockaddr_un {
    sun_family: libc::AF_UNIX as libc::sa_family_t,
    sun_path: [0; 108],
};

/// In the constructor. False if too long.
pub(crate) fn set_path(path: &CStr) -> bool {
    let bytes = path.to_bytes();
    let address = &raw mut ADDRESS;
    // SAFETY: the process has one thread and no connection yet.
    let address = unsafe { &mut *address };
    if bytes.len() >= address.sun_path.len() {
        return false;
    }
    for (to, from) in address.sun_path.iter_mut().zip(bytes) {
        *to = *from as libc::c_char;
    }
    true
}

/// After a fork: the connection is the parent's.
pub(crate) extern "C" fn forget() {
    if let Some(fd) = kept() {
        // SAFETY: our own copy of the descriptor.
        unsafe { libc::close(fd) };
    }
    KEPT_IS_BUSY.store(false, Release);
}

fn kept() -> Option<c_int> {
    // SAFETY: the caller holds the flag, or is the only thread of a new process.
    let (fd, inode) = unsafe { KEPT }?;
    (Status::of(fd).ok()?.inode == inode).then_some(fd)
}

/// Runs `request` on a connection that nothing else uses meanwhile. `None` if a caller other than Postgres gets no socket.
pub(crate) fn with<T>(request: impl FnOnce(c_int) -> T) -> Option<T> {
    let _kept = errno::Kept::now();
    if !caller::is_main_thread() || KEPT_IS_BUSY.swap(true, Acquire) {
        let fd = connect()?;
        let result = request(fd);
        // SAFETY: opened above.
        unsafe { libc::close(fd) };
        return Some(result);
    }
    let fd = kept().or_else(|| {
        let fd = connect()?;
        let inode = Status::of(fd).ok()?.inode;
        // SAFETY: we hold the flag.
        unsafe { KEPT = Some((fd, inode)) };
        Some(fd)
    });
    // Postgres takes some failed lookups for a missing file.
    if fd.is_none() && death::is_server_process() {
        death::end(format_args!("cannot create a socket: errno {}", errno::get()));
    }
    let result = fd.map(request);
    KEPT_IS_BUSY.store(false, Release);
    result
}

fn connect() -> Option<c_int> {
    // SAFETY: a socket of our own, an address that was written before, a timeout on the stack.
    unsafe {
        let mut fd = libc::socket(libc::AF_UNIX, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0);
        // A caller that has closed a standard descriptor expects its next `open` to get that number.
        if let standard @ 0..=libc::STDERR_FILENO = fd {
            fd = libc::fcntl(standard, libc::F_DUPFD_CLOEXEC, libc::STDERR_FILENO + 1);
            libc::close(standard);
        }
        if fd < 0 {
            return None;
        }
        // With a timeout every wait comes back now and then to see whether the sidecar lives.
        let timeout = libc::timeval {
            tv_sec: 0,
            tv_usec: CHECK_MS * 1000,
        };
        let size = size_of::<libc::timeval>() as libc::socklen_t;
        libc::setsockopt(
            fd,
            libc::SOL_SOCKET,
            libc::SO_SNDTIMEO,
            (&raw const timeout).cast(),
            size,
        );
        let address = (&raw const ADDRESS).cast();
        let size = size_of::<libc::sockaddr_un>() as libc::socklen_t;
        while libc::connect(fd, address, size) != 0 {
            match errno::get() {
                // The sidecar's queue of connections is full, or a signal came.
                libc::EAGAIN | libc::EINTR => sleep_ms(1),
                error => death::end(format_args!("cannot reach the sidecar: errno {error}")),
            }
        }
        let hello = Question::Hello {
            magic: MAGIC,
            version: VERSION,
            pid: death::pid(),
        };
        send_all(fd, hello.encode(0).bytes());
        Some(fd)
    }
}
