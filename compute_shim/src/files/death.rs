//! A Postgres that has lost its sidecar, or whose timeline belongs to another, must stop and acknowledge nothing.
//!
//! * The postmaster is told by the kernel when the sidecar dies (SIGQUIT), each of its children when the postmaster
//!   dies (SIGKILL at first, then see [`parent_death_signal`]). The logging collector is exempt: it must write the
//!   postmaster's last messages, and exits when all other processes have closed its pipe.
//! * Every wait of the shim has a timeout and then calls [`check_region`].
//! * [`end`] stops the process and the postmaster. It leaves with status 2, which the postmaster takes for a crash,
//!   so everything stops even when its own signal got lost; restarting after a crash must be off.

use core::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering};

use lakebed_shim_abi::region::{Life, Region};
use libc::{c_int, c_ulong};

use crate::base::text::Text;
use crate::base::{log, real};
use crate::files::attachment;
use crate::postgres::process::is_forking_log_collector;

static POSTMASTER: AtomicI32 = AtomicI32::new(0);
/// This process, known without a system call.
static SELF: AtomicU32 = AtomicU32::new(0);
/// Whether this process is the logging collector that was started with the postmaster.
static IS_COLLECTOR: AtomicBool = AtomicBool::new(false);
/// Whether this process is the postmaster or its child.
static IS_SERVER: AtomicBool = AtomicBool::new(true);
/// A child has the `pthread_t` of the thread that forked it.
static MAIN_THREAD: AtomicU64 = AtomicU64::new(0);

/// This process's id.
pub(crate) fn pid() -> u32 {
    SELF.load(Ordering::Relaxed)
}

/// Whether this process is the postmaster.
pub(crate) fn is_postmaster() -> bool {
    pid() as c_int == POSTMASTER.load(Ordering::Relaxed)
}

/// False in a process that an extension has forked.
pub(crate) fn is_server_process() -> bool {
    IS_SERVER.load(Ordering::Relaxed)
}

/// In the constructor: this process is the postmaster.
pub(crate) fn tie_to_sidecar(region: &Region) {
    // SAFETY: plain system calls, and a handler that only makes such.
    unsafe {
        let pid = libc::getpid();
        POSTMASTER.store(pid, Ordering::Relaxed);
        SELF.store(pid as u32, Ordering::Relaxed);
        MAIN_THREAD.store(libc::pthread_self(), Ordering::Relaxed);
        // Under a wrapper (a debugger) the parent is another: then the signal would come from its end.
        if libc::getppid() as u32 == region.control().sidecar_pid.load(Ordering::Relaxed) {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGQUIT);
        }
        libc::pthread_atfork(None, None, Some(after_fork));
    }
}

unsafe extern "C" fn after_fork() {
    let parent = SELF.load(Ordering::Relaxed);
    // A postmaster that fails at startup may exit before the collector has run at all.
    let is_collector = is_postmaster() && is_forking_log_collector();
    IS_SERVER.store(is_postmaster(), Ordering::Relaxed);
    IS_COLLECTOR.store(is_collector, Ordering::Relaxed);
    // SAFETY: plain system calls.
    unsafe {
        SELF.store(libc::getpid() as u32, Ordering::Relaxed);
        // The signal comes when the forking *thread* ends.
        let thread = libc::pthread_self();
        if MAIN_THREAD.swap(thread, Ordering::Relaxed) == thread && !is_collector {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            // Died between the fork and the line above: no signal will come.
            if libc::getppid() as u32 != parent {
                libc::_exit(2);
            }
        }
    }
}

/// The signal to arm when a process calls `prctl(PR_SET_PDEATHSIG, requested)`.
///
/// Each child of the postmaster replaces ours by SIGPWR (`pmsignal.c`), which only sets a flag that a busy backend never
/// reads. SIGQUIT ends every child at once. A logging collector ignores it, but only once it has finished starting.
pub(crate) fn parent_death_signal(requested: c_ulong) -> c_ulong {
    match requested as c_int {
        libc::SIGPWR if attachment::region().is_some() && !IS_COLLECTOR.load(Ordering::Relaxed) => {
            libc::SIGQUIT as c_ulong
        }
        _ => requested,
    }
}

/// Ends Postgres if the shared region says that it must not go on.
pub(crate) fn check_region() {
    let Some(region) = attachment::region() else {
        return;
    };
    match region.life() {
        Life::Serving => {}
        Life::Fenced => end(format_args!(
            "this compute was fenced or lost its safekeeper quorum"
        )),
        Life::Stopped => end(format_args!("the sidecar has stopped")),
    }
    if !process_lives(region.control().sidecar_pid.load(Ordering::Relaxed)) {
        end(format_args!("the sidecar is gone"));
    }
}

/// Whether there is such a process; a zombie counts as one.
pub(crate) fn process_lives(pid: u32) -> bool {
    let _kept = crate::base::errno::Kept::now();
    // SAFETY: signal 0 only asks.
    let asked = unsafe { libc::kill(pid as c_int, 0) };
    asked == 0 || crate::base::errno::get() != libc::ESRCH
}

/// Whether a thread or process has ended, even if its parent, which may be the caller, has not waited for it.
pub(crate) fn has_ended(id: u32) -> bool {
    let _kept = crate::base::errno::Kept::now();
    let path = log::format(format_args!("/proc/{id}/stat"));
    // SAFETY: room of the given size, and our own descriptor; the calls only fail if there is none.
    let status = Text::<64>::filled_by(|room| unsafe {
        let fd = real::open()(path.as_c_str().as_ptr(), libc::O_CLOEXEC);
        let read = real::read()(fd, room.as_mut_ptr().cast(), room.len() - 1);
        libc::close(fd);
        read
    });
    let state = status
        .as_deref()
        .and_then(|status| status.rsplit(|byte| *byte == b')').next());
    state.is_some_and(|state| state.starts_with(b" Z")) || !process_lives(id)
}

/// Stops this process and the postmaster, without returning to what was waited for.
pub(crate) fn end(why: core::fmt::Arguments<'_>) -> ! {
    log::line(format_args!("{why}; stopping"));
    if let Some(region) = attachment::region() {
        region.control().stop_reason.set(&log::format(why));
    }
    let postmaster = POSTMASTER.load(Ordering::Relaxed);
    // SAFETY: a signal to our own postmaster; `_exit` runs no handlers of Postgres.
    unsafe {
        if !is_postmaster() && postmaster > 0 {
            libc::kill(postmaster, libc::SIGQUIT);
        }
        libc::_exit(2)
    }
}
