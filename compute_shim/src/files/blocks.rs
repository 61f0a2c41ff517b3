//! Reading and writing the blocks of a managed file, by the protocol of [`lakebed_shim_abi::word`].
//!
//! A process holds several blocks BUSY in two cases: as a writer, taking them in ascending order, and as a reader
//! that has claimed a run and waits for the sidecar alone, never for another process. So no two wait for each other.

use core::ops::Range;
use core::sync::atomic::{AtomicU32, Ordering, fence};

use lakebed_shim_abi::demand::{self, MissCost};
use lakebed_shim_abi::message::{Blocks, Question};
use lakebed_shim_abi::region::Region;
use lakebed_shim_abi::slots::{Pin, Slot};
use lakebed_shim_abi::word::{PINNED, State, Word};
use lakebed_shim_abi::{PAGE_SIZE, admission, hints, map_page};
use libc::{c_int, off_t, ssize_t};

use crate::base::{errno, real};
use crate::files::caller::{self, Section};
use crate::files::interrupt::{self, Call};
use crate::files::iov::{MAX_BLOCKS, Transfer, blocks};
use crate::files::patience::Patience;
use crate::files::socket::{Delivery, Reply, ask_until_interrupt, now_us, tell};
use crate::files::status::Status;
use crate::files::{bypass, death, local_read};

/// Most blocks of one question.
const MAX_FILL: usize = 64;
/// The error of a wait that was abandoned for an [`interrupt`]. Only reads are.
const INTERRUPTED: c_int = libc::ECANCELED;

/// A managed file during one call. No error of Postgres may be raised meanwhile, because the slot has a destructor.
pub(crate) struct File {
    pub(crate) fd: c_int,
    pub(crate) slot: Slot,
    pub(crate) region: Region,
}

/// Reads at an offset, filling what is absent.
pub(crate) fn read(file: &File, into: &impl Transfer, offset: off_t) -> Result<ssize_t, c_int> {
    let (first, end) = blocks(offset as u64, into.bytes());
    if offset < 0 || first == end {
        return Ok(into.read_at(file.fd, offset));
    }
    file.region.working_set().note(file.slot.of().slot, first..end);
    let may_shed =
        end - first == 1 && file.region.control().admission.sheds() && !follows_last_reads(file, first);
    if !may_shed {
        read_ahead(file, first, end);
    }
    match bypass::read(file, into, offset) {
        Ok(true) => return Ok(PAGE_SIZE as ssize_t),
        Ok(false) => {}
        Err(error) => return failed_read(error),
    }
    if end - first == 1 && first < with_words(file) && file.region.control().admission.is_full() {
        let mark = |bits| {
            Some(Word::from_bits(bits))
                .filter(|word| word.lacks_reuse())
                .map(|word| word.with_reused(true).bits())
        };
        let _ = file
            .slot
            .word(first)
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, mark);
    }
    // Nearly every read is of one block: the small array costs nothing to clear.
    if end - first <= 4 {
        read_sized::<4>(file, into, offset, may_shed)
    } else {
        read_sized::<MAX_BLOCKS>(file, into, offset, false)
    }
}

fn failed_read(error: c_int) -> Result<ssize_t, c_int> {
    match error {
        INTERRUPTED => Ok(interrupt::fail_read() as ssize_t),
        error => Err(error),
    }
}

/// Requests the blocks that a read of `first..end` makes worth fetching.
fn read_ahead(file: &File, first: u32, end: u32) {
    let control = file.region.control();
    let count = with_words(file);
    let cost = || MissCost::new(control.miss_cost.load(Ordering::Relaxed));
    let adjusted = control.admission.for_read_ahead();
    let word = |block: u32| match load(file, block) {
        word if (first..end).contains(&block) => word,
        word => adjusted(word),
    };
    if !demand::seems_local(first..end, count, word)
        && let Some(regions) = demand::around(first..end, count, word, cost)
    {
        for region in regions {
            ask_ahead(file, region.start, region.len() as u32);
        }
    }
}

/// Whether this process seems to scan the file. Otherwise the present pages around a shed one would make any miss look like a scan.
fn follows_last_reads(file: &File, block: u32) -> bool {
    const NEAR: u32 = 16;
    static LAST: [[AtomicU32; 2]; 16] = [const { [const { AtomicU32::new(0) }; 2] }; 16];
    let [last, before] = &LAST[file.slot.of().slot as usize % LAST.len()];
    let last = last.swap(block, Ordering::Relaxed);
    let before = before.swap(last, Ordering::Relaxed);
    [block.abs_diff(last), last.abs_diff(before)]
        .iter()
        .all(|step| (1..=NEAR).contains(step))
}

fn read_sized<const N: usize>(
    file: &File,
    into: &impl Transfer,
    offset: off_t,
    may_shed: bool,
) -> Result<ssize_t, c_int> {
    let (first, last) = blocks(offset as u64, into.bytes());
    let mut seen = [0u64; N];
    loop {
        let end = last.min(with_words(file));
        for block in first..end {
            match present(file, block, end, Some(Call::Read)) {
                Ok(word) => seen[(block - first) as usize] = word.bits(),
                Err(error) => return failed_read(error),
            }
        }
        let (result, waited) = local_read::read(file.region, file.fd, into, offset);
        // Pairs with the evictor: had it punched a hole before our read, its word would be visible now.
        fence(Ordering::SeqCst);
        let unchanged = end == last.min(with_words(file))
            && (first..end).all(|block| load(file, block).bits() == seen[(block - first) as usize]);
        if unchanged {
            if may_shed && waited && result == PAGE_SIZE as ssize_t {
                bypass::after_slow_read(file, into, offset, Word::from_bits(seen[0]));
            }
            return Ok(result);
        }
        let repeated = &file.region.control().counters.reads_repeated;
        repeated.fetch_add(1, Ordering::Relaxed);
    }
}

/// Writes at an offset.
pub(crate) fn write(file: &File, from: &impl Transfer, offset: off_t) -> Result<ssize_t, c_int> {
    let (first, end) = blocks(offset as u64, from.bytes());
    if offset < 0 || first == end {
        return Ok(from.write_at(file.fd, offset));
    }
    if bypass::write(file, from, offset) {
        Ok(PAGE_SIZE as ssize_t)
    } else if end - first <= 4 {
        write_sized::<4>(file, from, offset)
    } else {
        write_sized::<MAX_BLOCKS>(file, from, offset)
    }
}

fn write_sized<const N: usize>(file: &File, from: &impl Transfer, offset: off_t) -> Result<ssize_t, c_int> {
    let (first, end) = blocks(offset as u64, from.bytes());
    let end = end.min(get_words(file, end));
    let needs_space = |word: Word| word.bits() == 0 || word.state() != State::Present;
    if (first..end).any(|block| needs_space(load(file, block))) {
        crate::files::backpressure::pages(&file.region, from.bytes());
    }
    let page = PAGE_SIZE as u64;
    let (begin, stop) = (offset as u64, offset as u64 + from.bytes() as u64);
    let section = Section::enter()?;
    // What each block falls back to if the write does not reach its end.
    let mut before = [Word::from_bits(0); N];
    for block in first..end {
        let whole = begin <= u64::from(block) * page && (u64::from(block) + 1) * page <= stop;
        match lock(&section, file, block, !whole) {
            Ok(word) => before[(block - first) as usize] = word,
            Err(error) => {
                (first..block).for_each(|locked| release(file, locked, before[(locked - first) as usize]));
                return Err(error);
            }
        }
    }
    // Postgres writes buffers back one at a time. A word of 0 belongs to a block that is new.
    let is_one_page = from.bytes() == PAGE_SIZE && begin.is_multiple_of(page) && first < end;
    let was_present = before[0].state() == State::Present && before[0].bits() != 0;
    let is_map = file.slot.file().numbers().1 == map_page::FORK;
    let sets_hints = is_one_page && was_present && !is_map && sets_only_hints(file, from, offset);
    let result = from.write_at(file.fd, offset);
    file.slot.touch();
    let kept = errno::Kept::now();
    let written = begin + u64::try_from(result).unwrap_or(0);
    let epoch = match sets_hints {
        true => before[0].epoch(),
        false => write_epoch(file),
    };
    for block in first..end {
        let old = before[(block - first) as usize];
        let complete = (u64::from(block) + 1) * page <= written;
        if complete || old.state() == State::Present {
            store(
                file,
                block,
                old.next(State::Busy, 0)
                    .next(State::Present, epoch)
                    .with_reused(old.is_reused()),
            );
        } else {
            release(file, block, old);
        }
    }
    drop(kept);
    Ok(result)
}

/// Whether the tier already has all else of the page that is about to be written. This process holds its block.
///
/// The old page may have left the kernel's cache, so it is read only where the LSN cannot tell.
fn sets_only_hints(file: &File, from: &impl Transfer, offset: off_t) -> bool {
    let [buffer] = from.buffers() else { return false };
    // SAFETY: the caller's buffer, which is a whole page. Other processes may set hints in it, on which the result does not depend.
    let page = &unsafe { buffer.iov_base.cast::<[u8; PAGE_SIZE]>().read() };
    if !file.region.control().admission.is_settled_heap(page) {
        return false;
    }
    let (_kept, mut old) = (errno::Kept::now(), hints::Header::default());
    // SAFETY: room on the stack.
    let mut read_old = || unsafe {
        real::pread()(file.fd, old.as_mut_ptr().cast(), old.len(), offset) == old.len() as ssize_t
    };
    let is_logged = file.slot.is_evictable();
    (is_logged && !admission::is_all_visible(page))
        || (read_old()
            && page
                .first_chunk()
                .is_some_and(|new| hints::only_hints_differ(&old, new)))
}

/// The epoch of blocks that the caller has changed and still holds.
fn write_epoch(file: &File) -> u32 {
    match file.slot.pin() {
        Pin::None => file.region.control().epoch.load(Ordering::SeqCst),
        _ => PINNED,
    }
}

/// `ftruncate`. The removed blocks become present, so that the file grows again with local ones.
pub(crate) fn truncate(file: &File, len: off_t) -> Result<(), c_int> {
    // SAFETY: no pointers, here and below.
    if len < 0 || unsafe { real::fcntl()(file.fd, libc::F_GETFL) } & libc::O_ACCMODE == libc::O_RDONLY {
        return Err(libc::EINVAL);
    }
    if !(len as usize).is_multiple_of(PAGE_SIZE) {
        pin(file)?;
    }
    let (_, end) = blocks(0, Status::of(file.fd)?.size as usize);
    let removed = blocks(0, len as usize).1..end.min(with_words(file));
    let section = Section::enter()?;
    // Held until they are gone, or a reader would find the hole of an absent block.
    for block in removed.clone() {
        lock(&section, file, block, false)?;
    }
    while unsafe { real::ftruncate()(file.fd, len) } != 0 {
        match errno::get() {
            libc::EINTR => {}
            error if removed.is_empty() => return Err(error),
            // Which of the blocks were absent is no longer known.
            error => death::end(format_args!("cannot truncate a relation file: errno {error}")),
        }
    }
    file.slot.touch();
    let epoch = write_epoch(file);
    removed.for_each(|block| store(file, block, load(file, block).next(State::Present, epoch)));
    Ok(())
}

/// Makes every block present for good, after which the shim ignores the file. Does not use the descriptor.
pub(crate) fn pin(file: &File) -> Result<(), c_int> {
    // From here on, a writer pins its blocks itself, including those that get words later.
    file.slot.raise_pin(Pin::Requested);
    fence(Ordering::SeqCst);
    let end = with_words(file);
    for block in 0..end {
        present(file, block, end, None)?;
        let section = Section::enter()?;
        let word = lock(&section, file, block, true)?;
        store(
            file,
            block,
            word.next(State::Busy, 0).next(State::Present, PINNED),
        );
    }
    file.slot.raise_pin(Pin::Complete);
    Ok(())
}

/// Asks the sidecar for blocks that will be read soon, from the first absent one to the last.
pub(crate) fn ask_ahead(file: &File, first: u32, count: u32) {
    let end = first.saturating_add(count).min(with_words(file));
    let mut absent = (first..end).filter(|&block| load(file, block).state() == State::Absent);
    if let Some(first) = absent.next() {
        tell(&Question::Prefetch(Blocks {
            of: file.slot.of(),
            first,
            count: absent.next_back().unwrap_or(first) + 1 - first,
        }));
    }
}

/// The runs of local blocks among these.
pub(crate) fn local_runs(file: &File, mut blocks: Range<u32>) -> impl Iterator<Item = Range<u32>> {
    let is_local =
        move |block: &u32| *block >= with_words(file) || load(file, *block).state() == State::Present;
    core::iter::from_fn(move || {
        let first = blocks.find(is_local)?;
        Some(first..blocks.find(|block| !is_local(block)).unwrap_or(blocks.end))
    })
}

/// How many blocks of the file have words. Those behind are local.
pub(crate) fn with_words(file: &File) -> u32 {
    file.slot.blocks()
}

/// The same for a file that grows or changes up to `end`, after getting memory for more words.
fn get_words(file: &File, end: u32) -> u32 {
    let known = with_words(file);
    if known >= end {
        return known;
    }
    let _kept = errno::Kept::now();
    file.slot.extend(end, get_memory)
}

/// Gets memory for the page that a word is in. False if there is none left: the kernel has to find the page of a futex,
/// and says so where a touch of ours would end the process.
pub(crate) fn get_memory(word: &AtomicU32) -> bool {
    // SAFETY: a word in the shared mapping, which nobody waits on.
    let woken = unsafe { libc::syscall(libc::SYS_futex, core::ptr::from_ref(word), libc::FUTEX_WAKE, 1) };
    woken >= 0 || errno::get() != libc::EFAULT
}

pub(crate) fn load(file: &File, block: u32) -> Word {
    Word::from_bits(file.slot.word(block).load(Ordering::Acquire))
}

pub(crate) fn store(file: &File, block: u32, word: Word) {
    let place = file.slot.word(block);
    place.store(word.bits(), Ordering::Release);
}

/// Ends our hold on a block with the state and epoch it had.
fn release(file: &File, block: u32, before: Word) {
    let word = before.next(State::Busy, 0).next(before.state(), before.epoch());
    store(file, block, word);
}

/// Makes the block ours if its word is still this one.
pub(crate) fn claim(section: &Section, file: &File, block: u32, word: Word) -> bool {
    let busy = word.next(State::Busy, section.owner);
    let place = file.slot.word(block);
    place
        .compare_exchange(word.bits(), busy.bits(), Ordering::AcqRel, Ordering::Relaxed)
        .is_ok()
}

/// Waits until the block is present; fills absent ones, this and those that follow it up to `end`, in one question.
/// An interrupt ends the wait if `call` can be abandoned.
fn present(file: &File, block: u32, end: u32, call: Option<Call>) -> Result<Word, c_int> {
    let mut patience = Patience::new();
    loop {
        let word = load(file, block);
        match word.state() {
            State::Present if word.is_unread() => {
                let (place, read) = (file.slot.word(block), word.with_unread(false));
                // The word is loaded again whether or not this wins.
                let _ = place.compare_exchange(word.bits(), read.bits(), Ordering::AcqRel, Ordering::Relaxed);
            }
            State::Present => return Ok(word),
            State::Absent => fill_run(file, block, end, call)?,
            State::Busy if patience.is_stalled() && call.is_some_and(caller::can_abandon) => {
                return Err(INTERRUPTED);
            }
            State::Busy | State::Evicting => {
                caller::may_wait()?;
                patience.wait(file, block, word);
            }
        }
    }
}

/// Claims what is absent from `first` on without a gap, and has it filled.
fn fill_run(file: &File, first: u32, end: u32, call: Option<Call>) -> Result<(), c_int> {
    let section = Section::enter()?;
    let mut before = [Word::ABSENT; MAX_FILL];
    let mut count = 0;
    for block in (first..end).take(MAX_FILL) {
        let word = load(file, block);
        if word.state() != State::Absent || !claim(&section, file, block, word) {
            break;
        }
        before[count] = word;
        count += 1;
    }
    if count == 0 {
        return Ok(());
    }
    let filled = fetch(file, first, count as u32, None, call);
    for (block, word) in (first..).zip(&before[..count]) {
        let state = if filled.is_ok() {
            State::Present
        } else {
            State::Absent
        };
        store(file, block, word.next(State::Busy, 0).next(state, 0));
    }
    filled
}

/// Takes a block for writing and returns the word it had. With `must_fill`, an absent block is filled first and the word
/// returned says present.
fn lock(section: &Section, file: &File, block: u32, must_fill: bool) -> Result<Word, c_int> {
    let mut patience = Patience::new();
    loop {
        let word = load(file, block);
        match word.state() {
            State::Busy | State::Evicting => patience.wait(file, block, word),
            State::Present | State::Absent if !claim(section, file, block, word) => {}
            State::Absent if must_fill => {
                if let Err(unavailable) = fetch(file, block, 1, None, None) {
                    release(file, block, word);
                    return Err(unavailable);
                }
                return Ok(word.next(State::Present, 0));
            }
            State::Present | State::Absent => return Ok(word),
        }
    }
}

/// Has the sidecar put blocks that we hold into the file, or one into a mailbox.
pub(crate) fn fetch(
    file: &File,
    first: u32,
    count: u32,
    delivery: Delivery<'_>,
    call: Option<Call>,
) -> Result<(), c_int> {
    let begin = now_us();
    let of = file.slot.of();
    let reply = ask_until_interrupt(&Question::Fill(Blocks { of, first, count }), delivery, call);
    let counters = &file.region.control().counters;
    counters
        .fill_wait_us
        .fetch_add(now_us() - begin, Ordering::Relaxed);
    match reply {
        Some(Reply::Done) => {
            counters
                .blocks_filled
                .fetch_add(u64::from(count), Ordering::Relaxed);
            Ok(())
        }
        Some(_) => Err(libc::EIO),
        None => Err(INTERRUPTED),
    }
}
