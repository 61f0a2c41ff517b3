//! Who calls the shim: Postgres itself, or a thread, child process or signal handler of an extension.

use core::cell::Cell;

use libc::c_int;

use crate::files::death;
use crate::files::interrupt::{self, Call};

const PTHREAD_CANCEL_DISABLE: c_int = 1;

unsafe extern "C" {
    fn pthread_setcancelstate(state: c_int, previous: *mut c_int) -> c_int;
}

thread_local! {
    static IN_SECTION: Cell<bool> = const { Cell::new(false) };
}

fn thread_id() -> u32 {
    // SAFETY: no arguments.
    unsafe { libc::syscall(libc::SYS_gettid) as u32 }
}

/// False also in a child of `vfork` or `clone`, which runs no fork handlers and may share this memory.
pub(crate) fn is_main_thread() -> bool {
    thread_id() == death::pid()
}

/// Whether the caller may use Postgres's functions and process-local variables.
pub(crate) fn is_postgres() -> bool {
    death::is_server_process() && is_main_thread()
}

/// Whether an interrupt of Postgres may end the caller's wait.
pub(crate) fn can_abandon(call: Call) -> bool {
    is_postgres() && interrupt::can_abandon(call)
}

/// Fails in a signal handler that has interrupted a [`Section`], because it could wait for its own thread.
pub(crate) fn may_wait() -> Result<(), c_int> {
    if IN_SECTION.get() {
        Err(libc::EDEADLK)
    } else {
        Ok(())
    }
}

/// A span in which a thread may hold blocks, a name or a place in the WAL ring. No cancellation unwinds it.
pub(crate) struct Section {
    /// The ID under which it holds blocks.
    pub(crate) owner: u32,
    cancel_state: c_int,
}

impl Section {
    pub(crate) fn enter() -> Result<Section, c_int> {
        may_wait()?;
        IN_SECTION.set(true);
        let mut cancel_state = 0;
        // SAFETY: room for the previous state.
        unsafe { pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &raw mut cancel_state) };
        Ok(Section {
            owner: thread_id(),
            cancel_state,
        })
    }
}

impl Drop for Section {
    fn drop(&mut self) {
        // SAFETY: a state that libc returned.
        unsafe { pthread_setcancelstate(self.cancel_state, core::ptr::null_mut()) };
        IN_SECTION.set(false);
    }
}
