//! Memory that all processes of the server share, and counts of the commands that concern other sessions' pooled backends.

use core::ptr;
use core::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::OnceLock;

#[derive(Clone, Copy)]
pub(super) enum Command {
    /// It may wait for all other backends to leave a database, or set a connection limit.
    Database,
    Setval,
    /// A read of `pg_stat_xact_*`. It is never marked as seen.
    Statistics,
    Termination,
    /// A backend has joined a pool. It is never marked as seen.
    Pooling,
}

static COUNTS: OnceLock<Option<&[AtomicU64; 5]>> = OnceLock::new();
static SEEN: [AtomicU64; 5] = [const { AtomicU64::new(0) }; 5];

/// Maps memory that this process shares with its future children.
///
/// # Safety
/// `T` consists of atomics.
pub(super) unsafe fn zeroed<T>() -> Option<&'static T> {
    let (access, flags) = (
        libc::PROT_READ | libc::PROT_WRITE,
        libc::MAP_SHARED | libc::MAP_ANONYMOUS,
    );
    // SAFETY: a new mapping that is never removed.
    unsafe {
        let memory = libc::mmap(ptr::null_mut(), size_of::<T>(), access, flags, -1, 0);
        (memory != libc::MAP_FAILED).then(|| &*memory.cast())
    }
}

/// In the constructor. If it fails, each command always counts as new.
pub(super) fn install() {
    // SAFETY: an array of atomics.
    COUNTS.get_or_init(|| unsafe { zeroed() });
}

impl Command {
    fn count(self) -> Option<&'static AtomicU64> {
        Some(&(*COUNTS.get()?)?[self as usize])
    }

    pub fn announce(self) {
        if let Some(count) = self.count() {
            count.fetch_add(1, SeqCst);
        }
    }

    /// Whether any session has announced it since this backend's last [`Command::mark_seen`].
    pub fn is_new(self) -> bool {
        self.count()
            .is_none_or(|count| count.load(SeqCst) != SEEN[self as usize].load(SeqCst))
    }

    pub fn total(self) -> u64 {
        self.count().map_or(0, |count| count.load(SeqCst))
    }

    pub fn mark_seen(self) {
        SEEN[self as usize].store(self.total(), SeqCst);
    }
}
