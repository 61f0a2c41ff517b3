//! Postgres's side of [`lakebed_shim_abi::backpressure`].

use core::mem::MaybeUninit;
use core::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use lakebed_shim_abi::backpressure::{Consumer, MAX_PAUSES, PAUSE};
use lakebed_shim_abi::region::Region;

use crate::base::errno;
use crate::files::interrupt;
use crate::postgres::interrupts;

/// Bytes that a process writes between two measurements.
const STEP: usize = 128 << 10;
/// Bytes until the next measurement. A new process gets more, so that the evictor's short sessions do not wait.
static ALLOWANCE: AtomicUsize = AtomicUsize::new(4 * STEP);

/// Before a write of pages that have no disk space yet. The caller must hold no block.
pub(crate) fn pages(region: &Region, bytes: usize) {
    match interrupt::in_transaction() {
        true => consume(region, Consumer::Transaction, bytes),
        false => consume(region, Consumer::Background, bytes),
    }
}

/// After a write of WAL.
pub(crate) fn wal(region: &Region, bytes: usize) {
    consume(region, Consumer::Wal, bytes);
}

/// Before a statement extends a logged relation. It waits for as long as only pageservers can make room.
pub(crate) fn wait_for_pageservers(region: &Region) {
    while region.control().backpressure.awaits_pageservers()
        && must_pause(region, Consumer::Transaction)
        && pause_unless_interrupted()
    {}
}

/// False if the statement is being cancelled.
pub(crate) fn pause_unless_interrupted() -> bool {
    if interrupts::is_pending() {
        return false;
    }
    std::thread::sleep(PAUSE);
    super::socket::check_sidecar();
    true
}

fn must_pause(region: &Region, consumer: Consumer) -> bool {
    let control = region.control();
    control
        .backpressure
        .must_pause(consumer, || free_bytes().min(control.quotas.disk.free()))
}

fn consume(region: &Region, consumer: Consumer, bytes: usize) {
    region.control().quotas.disk.add(bytes as u64);
    let left = ALLOWANCE.load(Relaxed).checked_sub(bytes);
    ALLOWANCE.store(left.unwrap_or(STEP), Relaxed);
    if left.is_some() {
        return;
    }
    let _kept = errno::Kept::now();
    for _ in 0..MAX_PAUSES {
        if !must_pause(region, consumer) {
            return;
        }
        std::thread::sleep(PAUSE);
    }
}

/// Of the data directory, in which Postgres runs. A file system that cannot tell counts as large.
fn free_bytes() -> u64 {
    let mut found = MaybeUninit::<libc::statvfs>::uninit();
    // SAFETY: a C string, and room for the result, which a successful call fills.
    let found = unsafe {
        if libc::statvfs(c".".as_ptr(), found.as_mut_ptr()) != 0 {
            return u64::MAX;
        }
        found.assume_init()
    };
    found.f_bavail.saturating_mul(found.f_frsize)
}
