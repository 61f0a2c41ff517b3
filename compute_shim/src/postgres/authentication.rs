//! Changes what Postgres compares with `pg_hba.conf`, between a backend's startup packet and its first message.

use core::ffi::{c_char, c_int};
use core::net::IpAddr;
use core::ptr;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::ffi::CString;
use std::sync::OnceLock;

use super::table::{Field, declare};
use super::{Opaque, Text};

type Hook = unsafe extern "C" fn(Opaque, c_int);

declare! {
    headers { "libpq/auth.h" "libpq/hba.h" "libpq/libpq-be.h" "miscadmin.h" "utils/guc.h" }
    symbols {
        MyProcPort: *const Opaque;
        HbaFileName: *mut Text;
        load_hba: unsafe extern "C" fn() -> bool;
        ClientAuthentication: unsafe extern "C" fn(Opaque);
        ClientAuthentication_hook: *mut Option<Hook>;
    }
    fields {
        HOST_NAME: *mut c_char = Port.remote_hostname [296; 5];
        RULE: Opaque = Port.hba [368, 368, 360, 424, 424];
        HAS_TLS: bool = Port.ssl_in_use [424, 416, 408, 544, 544];
        METHOD: c_int = HbaLine.auth_method [320, 328, 328, 328, 328];
    }
    facts { "offsetof(Port, raddr) == 152 && offsetof(SockAddr, salen) == 128" "uaTrust == 2 && uaMD5 == 5 && STATUS_OK == 0" }
}

const ADDRESS: Field<Address> = Field::new([152; 5]);
const TRUST: c_int = 2;
/// It uses SCRAM if the password is stored for that.
const MD5: c_int = 5;

#[repr(C)]
#[derive(Clone, Copy)]
struct Address(libc::sockaddr_storage, libc::socklen_t);

static REAL: OnceLock<Address> = OnceLock::new();
static IS_DISGUISED: AtomicBool = AtomicBool::new(false);
static IS_REMOTE: AtomicBool = AtomicBool::new(false);
static NEXT: OnceLock<Option<Hook>> = OnceLock::new();

fn address() -> *mut Address {
    // SAFETY: a static variable.
    ADDRESS.of(unsafe { MyProcPort.read() })
}

pub(crate) fn is_from_unix_socket() -> bool {
    // SAFETY: a process that has read a startup packet has a port.
    unsafe { c_int::from((*address()).0.ss_family) == libc::AF_UNIX }
}

pub(crate) fn is_from_loopback() -> bool {
    // SAFETY: as above.
    let peer = unsafe { *address().cast::<libc::sockaddr_in>() };
    c_int::from(peer.sin_family) == libc::AF_INET
        && u32::from_be(peer.sin_addr.s_addr) == libc::INADDR_LOOPBACK
}

/// Lets Postgres judge another client. Any local process can name one, so a remote one needs a password even under `trust`.
///
/// # Safety
/// Postgres neither reads from its socket nor writes to it before [`end_disguise`].
pub(crate) unsafe fn disguise(client: IpAddr, has_tls: bool) {
    // SAFETY: the port has room for an address of any family.
    unsafe {
        let (port, place) = (MyProcPort.read(), address());
        REAL.get_or_init(|| place.replace(core::mem::zeroed()));
        let (family, bytes) = match client {
            IpAddr::V4(client) => {
                (*place.cast::<libc::sockaddr_in>()).sin_addr.s_addr = client.to_bits().to_be();
                (libc::AF_INET, size_of::<libc::sockaddr_in>())
            }
            IpAddr::V6(client) => {
                (*place.cast::<libc::sockaddr_in6>()).sin6_addr.s6_addr = client.octets();
                (libc::AF_INET6, size_of::<libc::sockaddr_in6>())
            }
        };
        ((*place).0.ss_family, (*place).1) = (family as _, bytes as _);
        (*HOST_NAME.of(port), *HAS_TLS.of(port)) = (ptr::null_mut(), has_tls);
        NEXT.get_or_init(|| ClientAuthentication_hook.replace(Some(demand_password)));
    }
    IS_REMOTE.store(!client.is_loopback(), Relaxed);
    IS_DISGUISED.store(true, Relaxed);
}

/// After a second authentication, Postgres sends AuthenticationOk twice.
unsafe extern "C" fn demand_password(port: Opaque, status: c_int) {
    // SAFETY: the port has its rule by now, which is this process's own copy.
    unsafe {
        let method = METHOD.of(*RULE.of(port));
        if status == 0 && *method == TRUST && IS_REMOTE.load(Relaxed) {
            *method = MD5;
            return ClientAuthentication(port);
        }
        end_disguise();
        if let Some(Some(next)) = NEXT.get() {
            next(port, status);
        }
    }
}

pub(crate) fn is_disguised() -> bool {
    IS_DISGUISED.load(Relaxed)
}

pub(crate) fn end_disguise() {
    if let (true, Some(real)) = (IS_DISGUISED.swap(false, Relaxed), REAL.get()) {
        // SAFETY: it undoes `disguise`.
        unsafe { (*address(), *HAS_TLS.of(MyProcPort.read())) = (*real, false) };
    }
}

/// In this process alone. If that fails, the old rules remain.
pub(crate) fn replace_rules(rules: &[u8]) {
    // SAFETY: plain calls. An error ends a process that has no session yet.
    unsafe {
        let file = libc::memfd_create(c"rules".as_ptr(), libc::MFD_CLOEXEC);
        if libc::write(file, rules.as_ptr().cast(), rules.len()) == rules.len() as isize {
            let path = CString::new(format!("/proc/self/fd/{file}")).expect("no zero byte");
            let configured = HbaFileName.replace(path.as_ptr());
            load_hba();
            HbaFileName.write(configured);
        }
        libc::close(file);
    }
}
