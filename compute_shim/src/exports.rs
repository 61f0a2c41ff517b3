//! The symbols that hide libc's. `docs/internals/descriptors.md` lists what each kind of call does.
//!
//! `open`, `fcntl` and `ioctl` are variadic in C. On the 64-bit Linux targets a further integer is passed alike either
//! way, so these always take it.
#![allow(clippy::missing_safety_doc)] // The contract of each is that of the libc function of its name.
#![allow(clippy::unused_unit)] // The macros need a return type.

use libc::{c_int, c_ulong};

use crate::base::{errno, real};
use crate::files::{death, free_space};
use crate::postgres::process;
use crate::session;

/// A body may use `?` on a result whose error is an `errno`.
macro_rules! exports {
    ($($name:ident $($alias:ident)*: fn $args:tt -> $ret:ty $body:block)*) => { $(
        export!($name $args -> $ret $body);
        $(export!($alias $args -> $ret = $name);)*
    )* };
}

macro_rules! export {
    ($name:ident ($($arg:ident: $ty:ty),*) -> $ret:ty $body:block) => {
        #[unsafe(no_mangle)]
        #[allow(unused_unsafe)]
        unsafe extern "C" fn $name($($arg: $ty),*) -> $ret {
            $crate::exports::or_fail(|| {
                // SAFETY: the caller keeps the contract of the libc function of this name.
                let result: $ret = unsafe { $body };
                Ok(result)
            })
        }
    };
    ($alias:ident ($($arg:ident: $ty:ty),*) -> $ret:ty = $name:ident) => {
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $alias($($arg: $ty),*) -> $ret {
            // SAFETY: the same function under another name.
            unsafe { $name($($arg),*) }
        }
    };
}

mod bypasses;
mod names;
mod transfers;
mod walks;

/// What a libc function returns when it sets `errno`.
trait Failure {
    const FAILURE: Self;
}

macro_rules! failures {
    ($($ty:ty = $value:expr),*) => { $(impl Failure for $ty { const FAILURE: $ty = $value; })* };
}

failures!(
    () = (),
    c_int = -1,
    libc::ssize_t = -1,
    libc::off_t = -1,
    *mut libc::c_void = libc::MAP_FAILED,
    *mut u8 = core::ptr::null_mut(),
    *mut libc::FILE = core::ptr::null_mut(),
    *mut libc::DIR = core::ptr::null_mut(),
    *mut libc::dirent = core::ptr::null_mut()
);

#[inline(always)]
fn or_fail<T: Failure>(call: impl FnOnce() -> Result<T, c_int>) -> T {
    call().unwrap_or_else(|error| {
        errno::set(error);
        T::FAILURE
    })
}

exports! {
    recv: fn(fd: c_int, buffer: *mut libc::c_void, len: usize, flags: c_int) -> libc::ssize_t {
        match process::client_socket() == Some(fd) && flags == 0 && len > 0 {
            true => session::receive(fd, core::slice::from_raw_parts_mut(buffer.cast(), len)),
            false => real::recv()(fd, buffer, len, flags),
        }
    }
    epoll_wait: fn(fd: c_int, events: *mut libc::epoll_event, room: c_int, timeout: c_int) -> c_int {
        if free_space::follow_vacuum() {
            return Err(libc::EINTR);
        }
        real::epoll_wait()(fd, events, room, timeout)
    }
    prctl: fn(option: c_int, first: c_ulong, second: c_ulong, third: c_ulong, fourth: c_ulong) -> c_int {
        let first = if option == libc::PR_SET_PDEATHSIG { death::parent_death_signal(first) } else { first };
        libc::syscall(libc::SYS_prctl, option, first, second, third, fourth) as c_int
    }
}
