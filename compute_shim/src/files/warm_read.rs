//! Reads whole pages without the system call that identifies their file, which would slow a warm scan by a tenth.
//!
//! The result itself shows that it is right, whatever the file is: no page is all zeros, and no
//! [hole](lakebed_shim_abi::holes) has changed meanwhile. A guess of the file's slot only decides whether to try, and feeds an estimate.

use core::sync::atomic::{AtomicU32, Ordering::Relaxed};

use lakebed_shim_abi::PAGE_SIZE;
use lakebed_shim_abi::region::{Region, SlotRef};
use lakebed_shim_abi::word::{State, Word};
use libc::{c_int, off_t, ssize_t};

use crate::base::errno;
use crate::files::iov::{Transfer, blocks};
use crate::files::{attachment, local_read};

/// By descriptor number: the slot that it last had, plus one.
static GUESSES: [AtomicU32; 1024] = [const { AtomicU32::new(0) }; 1024];

fn guess(fd: c_int) -> &'static AtomicU32 {
    &GUESSES[fd as usize % GUESSES.len()]
}

pub(crate) fn note(fd: c_int, of: Option<SlotRef>) {
    guess(fd).store(of.map_or(0, |of| of.slot + 1), Relaxed);
}

/// `None` if the read must be done in the general way.
pub(crate) fn attempt(fd: c_int, into: &impl Transfer, offset: off_t) -> Option<ssize_t> {
    let (region, bytes) = (attachment::region()?, into.bytes());
    let is_aligned = (offset as usize).is_multiple_of(PAGE_SIZE)
        && into
            .buffers()
            .iter()
            .all(|buffer| buffer.iov_len.is_multiple_of(PAGE_SIZE));
    if !is_aligned || into.may_be_cut() || !seems_warm(region, fd, blocks(offset as u64, bytes)) {
        return None;
    }
    let kept = errno::get();
    let count = region
        .control()
        .holes
        .unchanged_during(|| local_read::read(region, fd, into, offset).0);
    errno::set(kept);
    let count = count.filter(|count| *count == bytes as ssize_t && !into.has_zero_page(bytes))?;
    if let Some(slot) = guess(fd).load(Relaxed).checked_sub(1) {
        let (first, end) = blocks(offset as u64, bytes);
        region.working_set().note(slot, first..end);
    }
    Some(count)
}

/// The first read of a block drives read-ahead, and the next one on its own protects it from eviction. Shedding needs the file.
fn seems_warm(region: Region, fd: c_int, (first, end): (u32, u32)) -> bool {
    let admission = &region.control().admission;
    let marks_reuse = end - first == 1 && admission.is_full();
    let is_warm = |word: Word| {
        word.state() == State::Present && !word.is_unread() && !(marks_reuse && word.lacks_reuse())
    };
    let may_shed = end - first == 1 && admission.sheds();
    let slot = guess(fd).load(Relaxed).checked_sub(1);
    slot.is_none_or(|slot| !may_shed && region.slot_table().seems(slot, first..end, is_warm))
}
