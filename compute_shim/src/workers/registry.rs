//! The libraries whose background workers run or were refused, in memory that all processes of the server share.
//!
//! It has no locks, and needs no cleanup after a crash, which ends the whole server.

use core::fmt::{self, Display, Write};
use core::hash::{BuildHasher, BuildHasherDefault};
use core::ptr;
use core::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::hash::DefaultHasher;
use std::sync::OnceLock;

use crate::files::socket::now_us;

/// Further libraries share one entry for each verdict.
const MAX_LIBRARIES: usize = 64;
/// A refusal that no session has taken is overwritten after this many others.
const MAX_REFUSALS: usize = 256;
const NAME_BYTES: usize = 96;
/// How much later than planned the postmaster may restart a worker.
const RESTART_SLACK_SECONDS: u64 = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Allowed = 1,
    Isolated,
    /// The sidecar has a reason of its own, and reports it.
    Stopped,
}

/// Printable ASCII, which is valid in every encoding.
struct Name([AtomicU8; NAME_BYTES]);

impl Name {
    fn set(&self, text: &[u8]) {
        for (to, &from) in self.0.iter().zip(text) {
            to.store(if matches!(from, b' '..=b'~') { from } else { b'?' }, SeqCst);
        }
    }
}

impl Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.0.iter().map(|byte| byte.load(SeqCst));
        bytes
            .take_while(|&byte| byte != 0)
            .try_for_each(|byte| f.write_char(byte.into()))
    }
}

struct Entry {
    /// The hash of the library's name, or zero if the entry is free.
    key: AtomicU64,
    /// Zero until the names are complete.
    verdict: AtomicU8,
    library: Name,
    /// Of the library's first worker.
    kind: Name,
    running: AtomicU32,
    /// Until this time, a worker that has failed is expected to run again.
    restart_us: AtomicU64,
}

struct Registry {
    entries: [Entry; MAX_LIBRARIES + Verdict::Stopped as usize],
    /// A process ID in the upper half, and an entry's index in the lower.
    refusals: [AtomicU64; MAX_REFUSALS],
    next_refusal: AtomicUsize,
    posted_refusals: AtomicUsize,
}

static REGISTRY: OnceLock<&Registry> = OnceLock::new();

pub(super) fn create() -> Option<()> {
    let (access, flags) = (
        libc::PROT_READ | libc::PROT_WRITE,
        libc::MAP_SHARED | libc::MAP_ANONYMOUS,
    );
    // SAFETY: a new mapping that is never removed. Its zeros are an empty registry.
    unsafe {
        let memory = libc::mmap(ptr::null_mut(), size_of::<Registry>(), access, flags, -1, 0);
        REGISTRY
            .set((memory != libc::MAP_FAILED).then(|| &*memory.cast())?)
            .ok()
    }
}

fn registry() -> &'static Registry {
    REGISTRY.get().expect("created in the constructor")
}

/// The index of a library's entry, and whether this call has created it.
pub(super) fn enter(library: &[u8], kind: &[u8], verdict: Verdict) -> (usize, bool) {
    let claim = |index: usize, library: &[u8]| {
        let entry = &registry().entries[index];
        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one(library) | 1;
        if let Err(owner) = entry.key.compare_exchange(0, key, SeqCst, SeqCst) {
            return (owner == key).then_some((index, false));
        }
        entry.library.set(library);
        entry.kind.set(kind);
        entry.verdict.store(verdict as u8, SeqCst);
        Some((index, true))
    };
    (0..MAX_LIBRARIES)
        .find_map(|index| claim(index, library))
        .or_else(|| claim(MAX_LIBRARIES + verdict as usize - 1, b"(further libraries)"))
        .expect("a shared entry always has the same name")
}

pub(super) fn note_start(entry: usize) {
    registry().entries[entry].running.fetch_add(1, SeqCst);
}

pub(super) fn note_exit(entry: usize, restart_seconds: Option<u32>) {
    let entry = &registry().entries[entry];
    if let Some(seconds) = restart_seconds {
        let delay_us = (u64::from(seconds) + RESTART_SLACK_SECONDS) * 1_000_000;
        entry.restart_us.fetch_max(now_us() + delay_us, SeqCst);
    }
    entry.running.fetch_sub(1, SeqCst);
}

/// The longest result of [`report`].
pub(crate) const REPORT_BYTES: usize = size_of::<Registry>();

/// Writes a line for each library that is `running` or `isolated`: that word, its name and its first worker's type, with tabs between.
pub(crate) fn report(mut output: &mut [u8]) {
    use std::io::Write;
    for entry in &registry().entries {
        let state = if entry.running.load(SeqCst) > 0 || entry.restart_us.load(SeqCst) > now_us() {
            "running"
        } else if entry.verdict.load(SeqCst) == Verdict::Isolated as u8 {
            "isolated"
        } else {
            continue;
        };
        writeln!(output, "{state}\t{}\t{}", entry.library, entry.kind)
            .expect("a line is shorter than its entry");
    }
}

/// The message about an entry whose workers do not run.
pub(crate) struct Refusal(pub(super) usize);

impl Refusal {
    pub const MAX_BYTES: usize = 2 * NAME_BYTES + 256;
}

impl Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Entry {
            library,
            kind,
            verdict,
            ..
        } = &registry().entries[self.0];
        write!(
            f,
            "the background workers of {library}, such as \"{kind}\", do not run"
        )?;
        f.write_str(match verdict.load(SeqCst) == Verdict::Isolated as u8 {
            true => " on an isolated branch or a past state, unless the endpoint's setting lakebed.allowed_workers names that library",
            false => "; see the compute's notices",
        })
    }
}

pub(super) fn post_refusal(waiter: u32, entry: usize) {
    let registry = registry();
    let slot = registry.next_refusal.fetch_add(1, SeqCst) % MAX_REFUSALS;
    registry.refusals[slot].store(u64::from(waiter) << 32 | entry as u64, SeqCst);
    registry.posted_refusals.fetch_add(1, SeqCst);
}

/// Takes the refusals of the workers that this process has registered. It reads one counter unless there is a new refusal.
pub(crate) fn take_refusals(notify: fn(Refusal)) {
    static SEEN: AtomicUsize = AtomicUsize::new(0);
    let posted = registry().posted_refusals.load(SeqCst);
    if SEEN.load(SeqCst) == posted {
        return;
    }
    SEEN.store(posted, SeqCst);
    let own = u64::from(std::process::id());
    for slot in &registry().refusals {
        if let Ok(refusal) = slot.fetch_update(SeqCst, SeqCst, |found| (found >> 32 == own).then_some(0)) {
            notify(Refusal(refusal as u32 as usize));
        }
    }
}
