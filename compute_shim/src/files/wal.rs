//! WAL segments: writes are published, `fdatasync` waits until a quorum has them.
//!
//! So "flushed" means "on a quorum" to Postgres, and all its own rules follow: no commit is acknowledged, no row
//! visible and no dirty page written before that. A wait is not interruptible: a cancel is taken up after it.
//!
//! `fsync` of a segment does not wait: `durable_rename` calls it with names of segments while it holds locks. The
//! sidecar starts Postgres with `fsync=on` and `wal_sync_method=fdatasync`, else nothing would ever wait.

use core::fmt::Write;
use core::ptr;
use core::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use lakebed_shim_abi::path::WalSegment;
use lakebed_shim_abi::region::Region;
use lakebed_shim_abi::ring::{Wait, WalWrite};
use libc::{c_int, off_t, ssize_t};

use crate::base::errno;
use crate::base::text::Text;
use crate::files::caller::{self, Section};
use crate::files::iov::Transfer;
use crate::files::socket::now_us;
use crate::files::status::Status;
use crate::files::{attachment, backpressure, place, replica};
use crate::postgres;

/// How often a wait looks whether the sidecar still lives.
const CHECK_NS: i64 = 100_000_000;
/// Without a flush, the sidecar is woken once for this much WAL or time. A load would otherwise wake it for each page.
const BATCH_BYTES: u32 = 512 << 10;
const BATCH_US: u64 = 10_000;
/// When this process last woke it for a batch.
static WOKEN_US: AtomicU64 = AtomicU64::new(0);

/// The segment that Postgres is writing, or the next one.
#[derive(Clone, Copy)]
pub(crate) struct Segment {
    region: Region,
    number: u64,
    name: WalSegment,
}

impl Segment {
    /// Compares a file with the two that have those names now. Postgres recycles segments, so nothing is remembered.
    pub(crate) fn identify(region: Region, status: &Status) -> Option<Segment> {
        let (bytes, latest) = region
            .wal_segment()
            .filter(|(bytes, _)| status.size == off_t::from(*bytes))?;
        let per_log = (1 << 32) / u64::from(bytes);
        (latest..=latest + 1).find_map(|number| {
            let name = WalSegment {
                timeline: 1,
                log: (number / per_log) as u32,
                segment: (number % per_log) as u32,
            };
            let mut path = Text::<32>::new();
            write!(
                path,
                "pg_wal/{:08X}{:08X}{:08X}",
                name.timeline, name.log, name.segment
            )
            .ok()?;
            (place::inode_of(&path)? == status.inode).then_some(Segment { region, number, name })
        })
    }

    /// Writes, and publishes the range.
    pub(crate) fn write(self, fd: c_int, from: &impl Transfer, offset: off_t) -> Result<ssize_t, c_int> {
        let start = u32::try_from(offset).map_err(|_| libc::EINVAL)?;
        let _section = Section::enter()?;
        let written = from.write_at(fd, offset);
        if written > 0 {
            if self
                .region
                .wal_segment()
                .is_some_and(|(_, latest)| latest < self.number)
            {
                self.region.wal_enter_segment(self.number);
            }
            publish(
                &self.region,
                WalWrite {
                    segment: self.name,
                    offset: start,
                    len: written as u32,
                },
            );
        }
        Ok(written)
    }
}

/// Whether Postgres takes the current call for a write of WAL that the quorum must get.
pub(crate) fn is_being_written() -> bool {
    let is_primary = attachment::region().is_some() && !replica::is_replica();
    is_primary && postgres::commits::is_writing_wal() && caller::is_postgres()
}

/// Whether Postgres is syncing a segment, which needs no descriptor: only the quorum makes it durable.
pub(crate) fn is_being_flushed() -> bool {
    attachment::region().is_some() && postgres::commits::is_flushing_wal() && caller::is_postgres()
}

fn publish(region: &Region, write: WalWrite) {
    let _kept = errno::Kept::now();
    let sequence = region.wal_reserve();
    while let Some(wait) = region.wal_wait_for_room(sequence) {
        let full = &region.control().counters.ring_full;
        full.fetch_add(1, Ordering::Relaxed);
        wake(region.wal_wake_reader());
        sleep(&wait);
    }
    let (now, sleeper) = (now_us(), region.wal_publish(sequence, write));
    if write.offset % BATCH_BYTES + write.len >= BATCH_BYTES
        || now >= WOKEN_US.load(Ordering::Relaxed) + BATCH_US
    {
        WOKEN_US.store(now, Ordering::Relaxed);
        wake(sleeper);
    }
    backpressure::wal(region, write.len as usize);
}

/// Returns when a quorum has all that was written before the call; otherwise never.
pub(crate) fn flush(region: &Region) -> Result<(), c_int> {
    caller::may_wait()?;
    let _kept = errno::Kept::now();
    let sequence = region.wal_reserved();
    let Some(mut wait) = region.wal_wait_for_ack(sequence) else {
        return Ok(());
    };
    let counters = &region.control().counters;
    counters.flush_waits.fetch_add(1, Ordering::Relaxed);
    let begin = now_us();
    loop {
        // Each time: another process may have reserved its entry before this call, and published it later.
        wake(region.wal_wake_reader_for(sequence));
        sleep(&wait);
        match region.wal_wait_for_ack(sequence) {
            Some(next) => wait = next,
            None => break,
        }
    }
    let waited = now_us() - begin;
    counters.flush_wait_us.fetch_add(waited, Ordering::Relaxed);
    Ok(())
}

/// Returns when a quorum has the boot checkpoint, which Postgres considers flushed from the start.
pub(crate) fn wait_for_boot_record(region: &Region) {
    while let Some(wait) = region.wal_wait_for_boot_record() {
        sleep(&wait);
    }
}

/// Until the word changes, a signal comes or the time is over; after the latter, only if the sidecar lives.
fn sleep(wait: &Wait<'_>) {
    let timeout = libc::timespec {
        tv_sec: 0,
        tv_nsec: CHECK_NS,
    };
    // Not a private futex: the other side is another process.
    // SAFETY: a word in the shared mapping, a timeout on the stack.
    let result = unsafe {
        let word = ptr::from_ref::<AtomicU32>(wait.word);
        libc::syscall(
            libc::SYS_futex,
            word,
            libc::FUTEX_WAIT,
            wait.value,
            &raw const timeout,
        )
    };
    if result != 0 && errno::get() == libc::ETIMEDOUT {
        super::socket::check_sidecar();
    }
}

fn wake(word: Option<&AtomicU32>) {
    let Some(word) = word else { return };
    // SAFETY: a word in the shared mapping.
    unsafe { libc::syscall(libc::SYS_futex, ptr::from_ref(word), libc::FUTEX_WAKE, i32::MAX) };
}
