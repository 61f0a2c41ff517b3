//! Reads a local file, and times a sample of the reads that wait for its disk. The sidecar compares them with fetches.

use core::sync::atomic::{AtomicU32, Ordering::Relaxed};

use lakebed_shim_abi::PAGE_SIZE;
use lakebed_shim_abi::region::Region;
use libc::{c_int, off_t, ssize_t};

use crate::base::{errno, real};
use crate::files::iov::Transfer;
use crate::files::socket::now_us;

/// One in so many reads of a single page. It is prime, so that the sample does not follow the pattern of a transaction.
const SAMPLE: u32 = 7;
static READS: AtomicU32 = AtomicU32::new(0);

/// Also returns whether the read is known to have waited. A cache that sheds needs to know that of every single page.
pub(crate) fn read(region: Region, fd: c_int, into: &impl Transfer, offset: off_t) -> (ssize_t, bool) {
    let is_sampled = into.bytes() == PAGE_SIZE && {
        let reads = READS.load(Relaxed);
        READS.store((reads + 1) % SAMPLE, Relaxed);
        reads == 0 || region.control().admission.sheds()
    };
    if !is_sampled {
        return (into.read_at(fd, offset), false);
    }
    // The clock alone could not tell the disk from a busy processor.
    let (buffers, before) = (into.buffers(), errno::get());
    // SAFETY: the caller's descriptor and buffers.
    let cached = unsafe {
        real::preadv2()(
            fd,
            buffers.as_ptr(),
            buffers.len() as c_int,
            offset,
            libc::RWF_NOWAIT,
        )
    };
    if cached == PAGE_SIZE as ssize_t {
        return (cached, false);
    }
    let needs_disk = cached > 0 || (cached < 0 && errno::get() == libc::EAGAIN);
    errno::set(before);
    let began = now_us();
    let count = into.read_at(fd, offset);
    if needs_disk {
        region.control().admission.disk_waits.add(now_us() - began);
    }
    (count, needs_disk)
}
