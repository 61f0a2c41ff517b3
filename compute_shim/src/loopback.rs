//! Presents a Unix socket as the server's port on 127.0.0.1, for a compute that has no TCP port.
//!
//! The `host` rules of `pg_hba.conf` then apply to the socket's clients, and the server can still connect to itself, as pg_cron
//! does. This is no barrier: the permissions of the socket's directory keep other users out.

use core::{ptr, slice};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::OnceLock;

use lakebed_shim_abi::ENV_LOOPBACK;
use libc::{c_char, c_int, c_void, sockaddr, sockaddr_in, sockaddr_in6, sockaddr_un, socklen_t};

use crate::base::{environment, errno, real};

const UNIX_BYTES: socklen_t = size_of::<sockaddr_un>() as socklen_t;

struct Loopback {
    socket: sockaddr_un,
    port: u16,
}

static LOOPBACK: OnceLock<Loopback> = OnceLock::new();

/// In the constructor. None if the variable is set to anything but the path of a Postgres socket.
pub(crate) fn install() -> Option<()> {
    // The shim's own connection to the sidecar must not need a lookup, which may allocate.
    real::connect();
    real::setsockopt();
    let Some(path) = environment::variable(ENV_LOOPBACK) else {
        return Some(());
    };
    let port = path.to_str().ok()?.rsplit_once('.')?.1.parse().ok()?;
    let (mut socket, path) = (unnamed(), path.to_bytes_with_nul());
    for (to, from) in socket.sun_path.get_mut(..path.len())?.iter_mut().zip(path) {
        *to = *from as c_char;
    }
    LOOPBACK.set(Loopback { socket, port }).ok()
}

fn unnamed() -> sockaddr_un {
    sockaddr_un {
        sun_family: libc::AF_UNIX as _,
        sun_path: [0; 108],
    }
}

type GetName = unsafe extern "C" fn(c_int, *mut sockaddr, *mut socklen_t) -> c_int;

/// The port, if the end of `fd` that `get_name` describes is the socket.
fn port_at(fd: c_int, get_name: GetName) -> Option<u16> {
    let (loopback, _kept) = (LOOPBACK.get()?, errno::Kept::now());
    let (mut name, mut len) = (unnamed(), UNIX_BYTES);
    // SAFETY: a buffer of that length.
    let found = unsafe { get_name(fd, (&raw mut name).cast(), &raw mut len) } == 0;
    (found && name.sun_family == loopback.socket.sun_family && name.sun_path == loopback.socket.sun_path)
        .then_some(loopback.port)
}

/// Whether this is a TCP option, such as a keepalive setting, for either end of a connection to the socket.
fn is_tcp_option(fd: c_int, level: c_int) -> bool {
    level == libc::IPPROTO_TCP
        && (port_at(fd, real::getsockname()).is_some() || port_at(fd, libc::getpeername).is_some())
}

/// # Safety
/// `address` has room for `*len` bytes.
unsafe fn report(port: u16, address: *mut sockaddr, len: *mut socklen_t) {
    let name = sockaddr_in {
        sin_family: libc::AF_INET as _,
        sin_port: port.to_be(),
        sin_addr: libc::in_addr {
            s_addr: Ipv4Addr::LOCALHOST.to_bits().to_be(),
        },
        sin_zero: [0; 8],
    };
    // SAFETY: the caller's buffer, and no more than it holds.
    unsafe {
        let count = size_of_val(&name).min(*len as usize);
        ptr::copy_nonoverlapping((&raw const name).cast::<u8>(), address.cast(), count);
        *len = size_of_val(&name) as socklen_t;
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn accept(fd: c_int, address: *mut sockaddr, len: *mut socklen_t) -> c_int {
    // SAFETY: the caller keeps the contract of libc's function.
    unsafe {
        if address.is_null() || port_at(fd, real::getsockname()).is_none() {
            return real::accept()(fd, address, len);
        }
        report(0, address, len);
        real::accept()(fd, ptr::null_mut(), ptr::null_mut())
    }
}

/// Postgres offers TLS, and has an `inet_server_port()`, only if its own end is not a Unix socket.
#[unsafe(no_mangle)]
unsafe extern "C" fn getsockname(fd: c_int, address: *mut sockaddr, len: *mut socklen_t) -> c_int {
    // SAFETY: the caller keeps the contract of libc's function.
    unsafe {
        let Some(port) = port_at(fd, real::getsockname()) else {
            return real::getsockname()(fd, address, len);
        };
        report(port, address, len);
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn setsockopt(
    fd: c_int,
    level: c_int,
    name: c_int,
    value: *const c_void,
    len: socklen_t,
) -> c_int {
    if is_tcp_option(fd, level) {
        return 0;
    }
    // SAFETY: the caller keeps the contract of libc's function.
    unsafe { real::setsockopt()(fd, level, name, value, len) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getsockopt(
    fd: c_int,
    level: c_int,
    name: c_int,
    value: *mut c_void,
    len: *mut socklen_t,
) -> c_int {
    // SAFETY: the caller keeps the contract of libc's function.
    unsafe {
        if value.is_null() || !is_tcp_option(fd, level) {
            return real::getsockopt()(fd, level, name, value, len);
        }
        slice::from_raw_parts_mut(value.cast::<u8>(), *len as usize).fill(0);
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn connect(fd: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
    // SAFETY: the caller keeps the contract of libc's function, so `address` has `len` bytes.
    unsafe {
        if let Some(loopback) = LOOPBACK.get()
            && len as usize >= size_of::<sockaddr_in>()
            // Both families have the port in the same place.
            && let to = address.cast::<sockaddr_in>().read_unaligned()
            && u16::from_be(to.sin_port) == loopback.port
            && is_stream(fd)
        {
            match c_int::from(to.sin_family) {
                libc::AF_INET if u32::from_be(to.sin_addr.s_addr) == Ipv4Addr::LOCALHOST.to_bits() => {
                    return redirect(fd, &loopback.socket);
                }
                // `localhost` may resolve to this first, and any user could listen there.
                libc::AF_INET6
                    if len as usize >= size_of::<sockaddr_in6>()
                        && address.cast::<sockaddr_in6>().read_unaligned().sin6_addr.s6_addr
                            == Ipv6Addr::LOCALHOST.octets() =>
                {
                    return errno::fail(libc::ECONNREFUSED);
                }
                _ => {}
            }
        }
        real::connect()(fd, address, len)
    }
}

fn is_stream(fd: c_int) -> bool {
    let (mut kind, mut len): (c_int, _) = (0, size_of::<c_int>() as socklen_t);
    // SAFETY: a buffer of that length.
    unsafe {
        real::getsockopt()(
            fd,
            libc::SOL_SOCKET,
            libc::SO_TYPE,
            (&raw mut kind).cast(),
            &raw mut len,
        )
    };
    kind == libc::SOCK_STREAM
}

/// Replaces `fd` by a connection to `socket` with the same flags.
fn redirect(fd: c_int, socket: &sockaddr_un) -> c_int {
    // SAFETY: plain calls, and an address of that length.
    unsafe {
        let unix = libc::socket(libc::AF_UNIX, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0);
        if unix < 0 {
            return -1;
        }
        let closes = libc::fcntl(fd, libc::F_GETFD) & libc::FD_CLOEXEC != 0;
        // It blocks while the server's queue is full, because a Unix socket cannot connect in the background.
        let is_connected = loop {
            let result = real::connect()(unix, ptr::from_ref(socket).cast(), UNIX_BYTES);
            if result == 0 || errno::get() != libc::EINTR {
                break result == 0;
            }
        };
        let is_done = is_connected
            && libc::fcntl(unix, libc::F_SETFL, libc::fcntl(fd, libc::F_GETFL)) == 0
            && real::dup3()(unix, fd, if closes { libc::O_CLOEXEC } else { 0 }) == fd;
        let _kept = errno::Kept::now();
        libc::close(unix);
        if is_done { 0 } else { -1 }
    }
}
