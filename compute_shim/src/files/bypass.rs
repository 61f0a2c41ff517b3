//! Reads and writes of shared buffers that stay out of a full cache. See [`lakebed_shim_abi::admission`].

use core::sync::atomic::{AtomicBool, Ordering, fence};

use lakebed_shim_abi::PAGE_SIZE;
use lakebed_shim_abi::slots::Pin;
use lakebed_shim_abi::word::{State, Word};
use libc::{c_int, off_t};

use crate::base::{errno, log, real};
use crate::files::blocks::{self, File};
use crate::files::caller::{self, Section};
use crate::files::interrupt::Call;
use crate::files::iov::{self, Transfer};
use crate::files::socket::now_us;
use crate::postgres::commits::is_in_io;

/// The block and the buffer of a transfer that may stay out. `event` is the wait event of Postgres's storage manager.
fn candidate(
    file: &File,
    transfer: &impl Transfer,
    offset: off_t,
    event: &[u8],
) -> Option<(u32, *mut [u8; PAGE_SIZE])> {
    let [buffer] = transfer.buffers() else { return None };
    let (first, end) = iov::blocks(offset as u64, buffer.iov_len);
    let is_candidate = buffer.iov_len == PAGE_SIZE
        && (offset as usize).is_multiple_of(PAGE_SIZE)
        && (first + 1..=blocks::with_words(file)).contains(&end)
        && file.slot.is_evictable()
        && is_in_io(event);
    is_candidate.then_some((first, buffer.iov_base.cast()))
}

/// False if the page must be read from the file.
pub(crate) fn read(file: &File, into: &impl Transfer, offset: off_t) -> Result<bool, c_int> {
    let admission = &file.region.control().admission;
    let found = admission
        .is_full()
        .then(|| candidate(file, into, offset, b"DataFileRead"));
    let Some((block, page)) = found.flatten() else {
        return Ok(false);
    };
    let word = blocks::load(file, block);
    if !admission.bypasses(word) {
        return Ok(false);
    }
    let section = Section::enter()?;
    let Some((index, mailbox)) = (0..)
        .zip(file.region.mailboxes())
        .find(|(_, mailbox)| mailbox.claim())
    else {
        return Ok(false);
    };
    if !blocks::claim(&section, file, block, word) {
        mailbox.release(None);
        return Ok(false);
    }
    let stamp = admission.stamp(|| {
        // SAFETY: Postgres's buffer, which nothing else uses during the read.
        let page = unsafe { &mut *page };
        let began = now_us();
        let fetched = blocks::fetch(file, block, 1, Some((index, mailbox)), Some(Call::Read));
        admission.fetch_waits.add(now_us() - began);
        mailbox.release(fetched.is_ok().then_some(&mut *page));
        fetched.and(Ok(&*page))
    });
    blocks::store(
        file,
        block,
        word.next(State::Busy, 0).next(State::Absent, stamp.unwrap_or(0)),
    );
    stamp.map(|_| true)
}

/// False if the page must be written to the file.
pub(crate) fn write(file: &File, from: &impl Transfer, offset: off_t) -> bool {
    let Some((block, page)) = candidate(file, from, offset, b"DataFileWrite") else {
        return false;
    };
    let (admission, word) = (&file.region.control().admission, blocks::load(file, block));
    admission.writes.fetch_add(1, Ordering::Relaxed);
    if !admission.is_full()
        || (word.state() == State::Present && !admission.sheds())
        || !caller::is_postgres()
    {
        return false;
    }
    // SAFETY: Postgres's buffer. Other processes may set hints in it, on which the result does not depend.
    let page = &unsafe { page.read() };
    match word.state() {
        State::Present => shed(file, block, word, || admission.skips(page, || word)),
        _ => admission.skips(page, || match blocks::load(file, block) {
            // It was stored meanwhile, and this process does not hold it.
            word if word.state() == State::Present => word.next(State::Busy, 0),
            word => word,
        }),
    }
}

/// Leaves a page that was read from a slow disk to the pageservers. `word` was its block's throughout the read.
pub(crate) fn after_slow_read(file: &File, from: &impl Transfer, offset: off_t, word: Word) {
    let admission = &file.region.control().admission;
    if caller::is_postgres()
        && let Some((block, page)) = candidate(file, from, offset, b"DataFileRead")
        // SAFETY: Postgres's buffer, which nothing else uses during the read.
        && admission.is_in_tier(unsafe { &*page }, word)
    {
        shed(file, block, word, || true);
    }
}

/// Makes a present block absent, if it still has this word, and if `may_go` agrees while it is held.
fn shed(file: &File, block: u32, word: Word, may_go: impl FnOnce() -> bool) -> bool {
    let (control, _kept) = (file.region.control(), errno::Kept::now());
    let Ok(section) = Section::enter() else {
        return false;
    };
    if !blocks::claim(&section, file, block, word) {
        return false;
    }
    // A later pin finds the block absent, and fills it.
    fence(Ordering::SeqCst);
    if file.slot.pin() != Pin::None || !may_go() {
        blocks::store(file, block, word);
        return false;
    }
    let (hole, bytes) = (
        libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
        PAGE_SIZE as off_t,
    );
    let punch = || loop {
        // SAFETY: no pointers.
        match unsafe { real::fallocate()(file.fd, hole, off_t::from(block) * bytes, bytes) } {
            0 => return Ok(()),
            _ if errno::get() == libc::EINTR => {}
            _ => return Err(errno::get()),
        }
    };
    // After a failure, no reader trusts a page without its word, so the block can be absent either way.
    let punched = control.holes.change(punch);
    file.slot.touch();
    blocks::store(file, block, word.next(State::Busy, 0).next(State::Absent, 0));
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    if let Err(error) = punched
        && !HAS_FAILED.swap(true, Ordering::Relaxed)
    {
        log::line(format_args!("cannot free a cached page: errno {error}"));
    }
    true
}
