//! The functions that this library hides, found behind it in the search order.
//!
//! The constructor looks them all up, which a signal handler must not do. Constructors of other libraries may need one earlier.
#![allow(clippy::unused_unit)] // The macro needs a return type.

use core::ptr;
use core::sync::atomic::{AtomicPtr, Ordering};

use libc::{DIR, FILE, aiocb, c_char, c_int, c_uint, c_ulong, c_void, iovec, mode_t, off_t, size_t, ssize_t};

/// The callbacks of `scandir`.
pub(crate) type Filter = Option<unsafe extern "C" fn(*const libc::dirent) -> c_int>;
pub(crate) type Order = Option<unsafe extern "C" fn(*const c_void, *const c_void) -> c_int>;

macro_rules! real {
    ($($name:ident: fn($($arg:ty),* $(; $dots:tt)?) -> $ret:ty;)*) => { $(
        #[doc = concat!("libc's `", stringify!($name), "`.")]
        pub(crate) fn $name() -> unsafe extern "C" fn($($arg),* $(, $dots)?) -> $ret {
            static FOUND: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
            let found = find(&FOUND, concat!(stringify!($name), "\0"));
            // SAFETY: the symbol is this function of libc, whose C declaration has this type.
            unsafe { core::mem::transmute::<*mut c_void, unsafe extern "C" fn($($arg),* $(, $dots)?) -> $ret>(found) }
        }
    )*
        /// In the constructor.
        pub(crate) fn find_all() {
            $($name();)*
        }
    };
}

real! {
    accept: fn(c_int, *mut libc::sockaddr, *mut libc::socklen_t) -> c_int;
    connect: fn(c_int, *const libc::sockaddr, libc::socklen_t) -> c_int;
    getsockname: fn(c_int, *mut libc::sockaddr, *mut libc::socklen_t) -> c_int;
    getsockopt: fn(c_int, c_int, c_int, *mut c_void, *mut libc::socklen_t) -> c_int;
    setsockopt: fn(c_int, c_int, c_int, *const c_void, libc::socklen_t) -> c_int;
    epoll_wait: fn(c_int, *mut libc::epoll_event, c_int, c_int) -> c_int;
    getpwuid: fn(libc::uid_t) -> *mut libc::passwd;
    getpwuid_r: fn(libc::uid_t, *mut libc::passwd, *mut c_char, size_t, *mut *mut libc::passwd) -> c_int;
    newlocale: fn(c_int, *const c_char, libc::locale_t) -> libc::locale_t;
    setlocale: fn(c_int, *const c_char) -> *mut c_char;
    open: fn(*const c_char, c_int; ...) -> c_int;
    openat: fn(c_int, *const c_char, c_int; ...) -> c_int;
    fopen: fn(*const c_char, *const c_char) -> *mut FILE;
    dup: fn(c_int) -> c_int;
    dup2: fn(c_int, c_int) -> c_int;
    dup3: fn(c_int, c_int, c_int) -> c_int;
    pread: fn(c_int, *mut c_void, size_t, off_t) -> ssize_t;
    preadv: fn(c_int, *const iovec, c_int, off_t) -> ssize_t;
    pwrite: fn(c_int, *const c_void, size_t, off_t) -> ssize_t;
    pwritev: fn(c_int, *const iovec, c_int, off_t) -> ssize_t;
    read: fn(c_int, *mut c_void, size_t) -> ssize_t;
    write: fn(c_int, *const c_void, size_t) -> ssize_t;
    ftruncate: fn(c_int, off_t) -> c_int;
    truncate: fn(*const c_char, off_t) -> c_int;
    posix_fallocate: fn(c_int, off_t, off_t) -> c_int;
    posix_fadvise: fn(c_int, off_t, off_t, c_int) -> c_int;
    fsync: fn(c_int) -> c_int;
    fdatasync: fn(c_int) -> c_int;
    syncfs: fn(c_int) -> c_int;
    sync_file_range: fn(c_int, off_t, off_t, c_uint) -> c_int;
    access: fn(*const c_char, c_int) -> c_int;
    opendir: fn(*const c_char) -> *mut DIR;
    readdir: fn(*mut DIR) -> *mut libc::dirent;
    readdir_r: fn(*mut DIR, *mut libc::dirent, *mut *mut libc::dirent) -> c_int;
    telldir: fn(*mut DIR) -> libc::c_long;
    rewinddir: fn(*mut DIR) -> ();
    closedir: fn(*mut DIR) -> c_int;
    fdopendir: fn(c_int) -> *mut DIR;
    scandirat: fn(c_int, *const c_char, *mut *mut *mut libc::dirent, Filter, Order) -> c_int;
    glob: fn(*const c_char, c_int, *mut c_void, *mut c_void) -> c_int;
    ftw: fn(*const c_char, *mut c_void, c_int) -> c_int;
    nftw: fn(*const c_char, *mut c_void, c_int, c_int) -> c_int;
    fts_open: fn(*const *const c_char, c_int, *mut c_void) -> *mut u8;
    faccessat: fn(c_int, *const c_char, c_int, c_int) -> c_int;
    statx: fn(c_int, *const c_char, c_int, c_uint, *mut c_void) -> c_int;
    unlinkat: fn(c_int, *const c_char, c_int) -> c_int;
    linkat: fn(c_int, *const c_char, c_int, *const c_char, c_int) -> c_int;
    renameat2: fn(c_int, *const c_char, c_int, *const c_char, c_uint) -> c_int;
    freopen: fn(*const c_char, *const c_char, *mut FILE) -> *mut FILE;
    fdopen: fn(c_int, *const c_char) -> *mut FILE;
    fcntl: fn(c_int, c_int; ...) -> c_int;
    ioctl: fn(c_int, c_ulong; ...) -> c_int;
    lseek: fn(c_int, off_t, c_int) -> off_t;
    fallocate: fn(c_int, c_int, off_t, off_t) -> c_int;
    readv: fn(c_int, *const iovec, c_int) -> ssize_t;
    writev: fn(c_int, *const iovec, c_int) -> ssize_t;
    preadv2: fn(c_int, *const iovec, c_int, off_t, c_int) -> ssize_t;
    pwritev2: fn(c_int, *const iovec, c_int, off_t, c_int) -> ssize_t;
    aio_read: fn(*mut aiocb) -> c_int;
    aio_write: fn(*mut aiocb) -> c_int;
    lio_listio: fn(c_int, *const *mut aiocb, c_int, *mut c_void) -> c_int;
    posix_spawn_file_actions_adddup2: fn(*mut c_void, c_int, c_int) -> c_int;
    posix_spawn_file_actions_addopen: fn(*mut c_void, c_int, *const c_char, c_int, mode_t) -> c_int;
    recv: fn(c_int, *mut c_void, size_t, c_int) -> ssize_t;
    sendmsg: fn(c_int, *const libc::msghdr, c_int) -> ssize_t;
    sendmmsg: fn(c_int, *mut libc::mmsghdr, c_uint, c_int) -> c_int;
    sendfile: fn(c_int, c_int, *mut off_t, size_t) -> ssize_t;
    splice: fn(c_int, *mut off_t, c_int, *mut off_t, size_t, c_uint) -> ssize_t;
    copy_file_range: fn(c_int, *mut off_t, c_int, *mut off_t, size_t, c_uint) -> ssize_t;
}

fn find(found: &AtomicPtr<c_void>, name: &'static str) -> *mut c_void {
    let known = found.load(Ordering::Relaxed);
    if !known.is_null() {
        return known;
    }
    // Before glibc 2.36, `dlsym` returns the oldest version.
    let version = match name {
        "nftw\0" => Some(c"GLIBC_2.3.3"),
        "glob\0" => Some(c"GLIBC_2.27"),
        _ => None,
    };
    // SAFETY: the name ends with a zero byte.
    let symbol = unsafe {
        let current =
            version.map(|version| libc::dlvsym(libc::RTLD_NEXT, name.as_ptr().cast(), version.as_ptr()));
        current
            .filter(|symbol| !symbol.is_null())
            .unwrap_or_else(|| libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()))
    };
    if symbol.is_null() {
        // Nothing that could be done without the function that was called.
        // SAFETY: never returns.
        unsafe { libc::abort() }
    }
    found.store(symbol, Ordering::Relaxed);
    symbol
}

/// `fstatat` as a system call: the libc symbol has another name in glibc before 2.33.
///
/// # Safety
/// As `fstatat`.
pub(crate) unsafe fn stat(
    directory: c_int,
    path: *const c_char,
    status: *mut libc::stat,
    flags: c_int,
) -> c_int {
    // SAFETY: the caller's pointers; on 64-bit Linux the kernel's structure is libc's.
    unsafe { libc::syscall(libc::SYS_newfstatat, directory, path, status, flags) as c_int }
}
