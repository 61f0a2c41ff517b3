//! Logs the pages of free space maps, so that branches and the computes after a crash have them.
//!
//! A page is logged when Postgres writes it, so the tier has what a disk would. Stock recovery also repeats the effect of each vacuum
//! on the map. No pageserver can do that without reading the table, so the pages are written back during a vacuum and at its end.

use core::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use lakebed_shim_abi::map_page::{DEFERRED_FILE, FORK, Record};
use lakebed_shim_abi::{FileId, PAGE_SIZE};
use libc::{c_int, off_t};

use crate::base::text::Text;
use crate::base::{errno, log, real};
use crate::files::descriptor::Meaning;
use crate::files::iov::{self, Transfer};
use crate::files::place::{Name, Path, Place, inode_of};
use crate::files::socket::now_us;
use crate::files::{attachment, caller};
use crate::postgres::commits::{is_between_rounds, is_in_io};
use crate::postgres::interrupts::Holds;
use crate::postgres::{self, maps, process, transactions, xlog};

/// `pd_lower` and `pd_upper` of a page without items, as every page of a map is.
const NO_ITEMS: [u8; 4] = [24, 0, 0, 32];
/// The shortest time between the write-backs during a vacuum. Each logs all changed pages.
const PAUSE_US: u64 = 5_000_000;

fn is_primary() -> bool {
    attachment::region().is_some() && postgres::is_server() && !xlog::in_recovery()
}

/// The file of a descriptor, if it is of a logged relation and this process can log a record now.
pub(super) fn logged_file(fd: c_int, is_wanted: impl FnOnce(u8) -> bool) -> Option<FileId> {
    let name = Name::of_descriptor(fd)?;
    let file = attachment::region()?.stored_files().file(&name)?;
    // Records are assembled in critical sections, if a buffer can be written meanwhile.
    let may_log = caller::is_postgres() && is_primary() && Holds::current().critical_sections == 0;
    let start = name.iter().rposition(|byte| *byte == b'/')? + 1;
    let digits = name[start..]
        .iter()
        .take_while(|byte| byte.is_ascii_digit())
        .count();
    let init_fork = Text::<160>::join(&[&name[..start + digits], b"_init"])?;
    (is_wanted(file.numbers().1) && may_log && inode_of(&init_fork).is_none()).then_some(file)
}

pub(super) fn last_page(from: &impl Transfer) -> Option<*const [u8; PAGE_SIZE]> {
    let buffer = from.buffers().last().filter(|it| it.iov_len >= PAGE_SIZE)?;
    Some(
        buffer
            .iov_base
            .wrapping_byte_add(buffer.iov_len - PAGE_SIZE)
            .cast_const()
            .cast(),
    )
}

/// The file, block and bytes of a write, if it is Postgres's own to the map of a logged relation. Of several pages, only the last one counts:
/// they are zeros that extend the map.
pub(crate) fn page_to_log(
    fd: c_int,
    meaning: &Meaning,
    from: &impl Transfer,
    offset: off_t,
) -> Option<(FileId, u32, *const [u8; PAGE_SIZE])> {
    let page = last_page(from)?;
    match meaning {
        Meaning::Tracked(file) if file.slot.file().numbers().1 == FORK => {}
        // SAFETY: within the caller's buffer.
        Meaning::Local
            if [NO_ITEMS, [0; 4]].contains(&unsafe { page.byte_add(12).cast::<[u8; 4]>().read() }) => {}
        _ => return None,
    }
    if !is_in_io(b"DataFileWrite") && !is_in_io(b"DataFileExtend") {
        return None;
    }
    let (_, end) = iov::blocks(offset as u64, from.bytes());
    Some((logged_file(fd, |fork| fork == FORK)?, end.checked_sub(1)?, page))
}

/// Precedes the write, so that the page is evicted only when the tier has it. Nothing with a destructor may be alive.
#[inline(never)]
pub(crate) fn log((file, block, page): (FileId, u32, *const [u8; PAGE_SIZE])) {
    // SAFETY: Postgres's buffer. Other processes may change it meanwhile, which a map tolerates.
    let (record, kept) = (Record::new(file, block, &unsafe { page.read() }), errno::get());
    if maps::makes_checkpoints() && !is_in_production() {
        defer(&record);
    } else {
        // SAFETY: [`page_to_log`] has checked the process, and the shutdown checkpoint has not begun.
        unsafe { maps::log(record.data()) };
        maps::flush_soon();
    }
    errno::set(kept);
}

/// Calls `transfer` with a descriptor of a file in the data directory.
fn with_file(name: &str, flags: c_int, transfer: impl FnOnce(c_int) -> bool) -> bool {
    let Some(path) = Path::join(&[attachment::data_directory(), name.as_bytes()]) else {
        return false;
    };
    let fd = Place::at(libc::AT_FDCWD, path.as_c_str()).open(flags | libc::O_CLOEXEC, 0o600);
    if fd < 0 {
        return false;
    }
    let result = transfer(fd);
    // SAFETY: opened above.
    unsafe { libc::close(fd) };
    result
}

/// Postgres changes the state in its control file before it begins a shutdown checkpoint, and panics if WAL is written during it.
fn is_in_production() -> bool {
    with_file("global/pg_control", libc::O_RDONLY, |fd| {
        let mut state: c_int = 0;
        // SAFETY: room for the state.
        unsafe {
            real::pread()(
                fd,
                (&raw mut state).cast(),
                size_of::<c_int>(),
                maps::control_state_offset(),
            )
        };
        state == maps::DB_IN_PRODUCTION
    })
}

fn defer(record: &Record) {
    let (bytes, flags) = (
        record.with_length(),
        libc::O_WRONLY | libc::O_CREAT | libc::O_APPEND,
    );
    // SAFETY: the record's bytes.
    let write = |fd| unsafe { real::write()(fd, bytes.as_ptr().cast(), bytes.len()) } == bytes.len() as isize;
    if !with_file(DEFERRED_FILE, flags, write) {
        log::line(format_args!(
            "cannot save a page of a free space map: errno {}",
            errno::get()
        ));
    }
}

pub(crate) fn after_utility(name: &[u8]) {
    if name == b"VACUUM" && is_primary() {
        maps::write_back();
    }
}

/// Before a wait for events. Later vacuums skip the pages that this one marks all-visible, so a crash or a branch must not lose their free space.
///
/// Returns whether the wait must start again: a write-back can use the latch itself.
pub(crate) fn follow_vacuum() -> bool {
    static NEXT_US: AtomicU64 = AtomicU64::new(0);
    let is_due = process::is_background_writer()
        && is_between_rounds()
        && caller::is_postgres()
        && is_primary()
        && now_us() >= NEXT_US.load(Relaxed)
        && attachment::region().is_some_and(|region| region.slot_table().is_vacuumed().swap(false, Relaxed));
    if is_due {
        NEXT_US.store(now_us() + PAUSE_US, Relaxed);
        maps::write_back();
        process::set_latch();
    }
    is_due
}

/// At the opening of a relation's file. An autovacuum worker runs no hook, but opens a catalog while it starts.
pub(crate) fn watch_autovacuum() {
    static IS_WATCHED: AtomicBool = AtomicBool::new(false);
    extern "C" fn at_exit(status: c_int, _argument: usize) {
        // After an error, the status is 0 too.
        if status == 0 && transactions::is_idle() {
            transactions::run_between_requests(maps::write_back);
        }
    }
    if process::is_autovacuum_worker()
        && process::in_transaction()
        && caller::is_postgres()
        && !IS_WATCHED.swap(true, Relaxed)
    {
        process::before_exit(at_exit, 0);
    }
}
