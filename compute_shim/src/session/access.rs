//! With `lakebed.hba_sees_clients`, applies `pg_hba.conf` to a gateway's client instead of the gateway, and not to Lakebed's own logins.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use libc::c_int;

use super::is_listed;
use super::markers::ORIGIN_OPTION;
use crate::postgres::{authentication, settings};

const OWN_APPLICATIONS: &[u8] = b"lakebed lakebed-lake lakebed-query";

/// When Postgres gets the last byte of its startup packet.
pub(super) fn note_startup(socket: c_int, packet: &[u8]) {
    let setting = settings::value(c"lakebed.hba_sees_clients");
    if setting.is_empty() || is_listed(setting, b"of off f fa fal fals false n no 0") {
        return;
    }
    let parts = Vec::from_iter(packet.get(8..).unwrap_or_default().split(|&byte| byte == 0));
    let get = |name: &[u8]| Some(parts.chunks_exact(2).find(|pair| pair[0] == name)?[1]);
    if authentication::is_from_unix_socket() {
        if get(b"application_name").is_some_and(|name| is_listed(name, OWN_APPLICATIONS))
            && owns_files(socket)
        {
            authentication::replace_rules(b"local all,replication all trust\n");
        }
    } else if authentication::is_from_loopback()
        && let Some((address, transport)) =
            get(ORIGIN_OPTION).and_then(|text| str::from_utf8(text).ok()?.split_once(' '))
        && let Ok(address) = address.parse()
    {
        // SAFETY: Postgres reads again only after it has sent a message, which `outgoing` sees first.
        unsafe { authentication::disguise(address, transport == "tls") };
    }
}

/// Whether the peer could edit the rules anyway.
fn owns_files(socket: c_int) -> bool {
    let (mut peer, mut bytes) = (
        libc::ucred {
            pid: 0,
            uid: !0,
            gid: !0,
        },
        size_of::<libc::ucred>() as libc::socklen_t,
    );
    // SAFETY: a buffer of that length.
    unsafe {
        libc::getsockopt(
            socket,
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut bytes,
        );
        [0, libc::geteuid()].contains(&peer.uid)
    }
}

/// The body to send for a message of the login, if any.
pub(super) fn outgoing(kind: u8, body: &[u8]) -> Option<&[u8]> {
    static IS_AUTHENTICATED: AtomicBool = AtomicBool::new(false);
    let was_disguised = authentication::is_disguised();
    if was_disguised && matches!(kind, b'v' | b'N') {
        return None;
    }
    authentication::end_disguise();
    match (kind, body) {
        (b'R', [0, 0, 0, 0]) if IS_AUTHENTICATED.swap(true, Relaxed) => None,
        // This connection has no channel to bind.
        (b'R', [0, 0, 0, 10, b'S', ..]) if was_disguised => Some(b"\0\0\0\x0aSCRAM-SHA-256\0\0"),
        _ => Some(body),
    }
}
