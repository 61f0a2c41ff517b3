//! Keeps the background workers of extensions from running unless the sidecar allows them, and lists them in the [`registry`].
//!
//! Postgres has no hook for the start of a worker. But each one installs signal handlers after it learns its registration, and
//! before it attaches to shared memory or calls its library. So `sigaction` decides, however and whenever the worker was
//! registered. A refused worker exits with status 0: Postgres then frees its slot, wakes the process that waits for it, and
//! does not restart it.

pub(crate) mod registry;

use core::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::OnceLock;

use lakebed_shim_abi::{ENV_WORKERS_EXCEPT, ENV_WORKERS_ONLY};
use libc::c_int;

use self::registry::Verdict;
use crate::base::{environment, log};
use crate::postgres::{process, workers};

/// Lists of library names, separated by commas.
struct Policy {
    only: Option<Vec<u8>>,
    except: Option<Vec<u8>>,
}

impl Policy {
    fn verdict(&self, library: &[u8]) -> Verdict {
        let has = |list: &Vec<u8>| list.split(|&byte| byte == b',').any(|name| name == library);
        if self.except.as_ref().is_some_and(has) {
            Verdict::Stopped
        } else if self.only.as_ref().is_none_or(has) {
            Verdict::Allowed
        } else {
            Verdict::Isolated
        }
    }
}

static POLICY: OnceLock<Policy> = OnceLock::new();
/// The process ID of the admitted worker, in that process and its children.
static ADMITTED: AtomicU32 = AtomicU32::new(0);

/// In the constructor of a server. `None` if there is no memory for the registry.
pub(crate) fn install() -> Option<()> {
    let list = |name| environment::variable(name).map(|list| list.to_bytes().to_vec());
    POLICY.get_or_init(|| Policy {
        only: list(ENV_WORKERS_ONLY),
        except: list(ENV_WORKERS_EXCEPT),
    });
    registry::create()
}

unsafe extern "C" {
    /// glibc's second name for the function. It needs no lookup, which a signal handler could not make.
    fn __sigaction(signal: c_int, new: *const libc::sigaction, old: *mut libc::sigaction) -> c_int;
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sigaction(
    signal: c_int,
    new: *const libc::sigaction,
    old: *mut libc::sigaction,
) -> c_int {
    admit();
    // SAFETY: the caller keeps the contract of libc's function.
    unsafe { __sigaction(signal, new, old) }
}

/// Ends this process if it is a worker that must not run.
pub(crate) fn admit() {
    if ADMITTED.load(Relaxed) != 0 {
        return;
    }
    let (Some(policy), Some(worker)) = (POLICY.get(), workers::current()) else {
        return;
    };
    ADMITTED.store(std::process::id(), Relaxed);
    // Parallel workers do only what their session could do, and a setting stops those of subscriptions.
    let Some(library) = worker.library.map(short_name) else {
        return;
    };
    let verdict = policy.verdict(library);
    let (entry, is_first) = registry::enter(library, worker.kind, verdict);
    if verdict == Verdict::Allowed {
        registry::note_start(entry);
        return process::before_exit(at_exit, entry);
    }
    // A launcher may register the worker again without any delay.
    if is_first {
        log::line(format_args!("{}", registry::Refusal(entry)));
    }
    if let Some(waiter) = worker.waiter {
        registry::post_refusal(waiter, entry);
    }
    // SAFETY: the process has acquired nothing yet.
    unsafe { libc::_exit(0) }
}

extern "C" fn at_exit(status: c_int, entry: usize) {
    if ADMITTED.load(Relaxed) == std::process::id() {
        let restart = workers::current().and_then(|worker| worker.restart_seconds);
        registry::note_exit(entry, restart.filter(|_| status != 0));
    }
}

/// Turns `$libdir/name-1.2.so` into `name`.
fn short_name(path: &[u8]) -> &[u8] {
    let file = path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
    let stem = file.strip_suffix(b".so").unwrap_or(file);
    let version = stem
        .windows(2)
        .position(|pair| pair[0] == b'-' && pair[1].is_ascii_digit());
    &stem[..version.unwrap_or(stem.len())]
}
