//! Logs the empty pages that Postgres adds without WAL, so that a branch's relations are as large as its parent's.
//!
//! Those are the pages of visibility maps, and from Postgres 16 the pages by which it extends a table in bulk. Any other extension ends with a page that is used at once.
//!
//! The record follows the write, during which no other process can use a table's page, so it precedes every change of that page.
//! On 15 a vacuum can overtake the record of a map's page, which then only clears bits.

use lakebed_shim_abi::map_page::{VISIBILITY_FORK, empty_page};
use lakebed_shim_abi::{FileId, PAGE_SIZE};
use libc::{c_int, off_t};

use crate::base::errno;
use crate::files::descriptor::Meaning;
use crate::files::free_space::{last_page, logged_file};
use crate::files::iov::{self, Transfer};
use crate::postgres::commits::is_in_io;
use crate::postgres::maps;

const MAIN_FORK: u8 = 0;
const HEADER_BYTES: usize = 24;

/// The last block that a call adds to a file.
#[derive(Clone, Copy)]
pub(crate) struct Extension(FileId, u32);

impl Extension {
    /// Of a call that adds zeros.
    pub(crate) fn of_zeros(fd: c_int, meaning: &Meaning, offset: off_t, bytes: usize) -> Option<Extension> {
        let is_wanted = |fork| fork == VISIBILITY_FORK || (fork == MAIN_FORK && bytes > PAGE_SIZE);
        let may_be_wanted = match meaning {
            Meaning::Tracked(file) => is_wanted(file.slot.file().numbers().1),
            Meaning::Local => true,
            Meaning::None | Meaning::Wal(_) => false,
        };
        if !may_be_wanted || !is_in_io(b"DataFileExtend") {
            return None;
        }
        let (_, end) = iov::blocks(u64::try_from(offset).ok()?, bytes);
        Some(Extension(logged_file(fd, is_wanted)?, end.checked_sub(1)?))
    }

    /// Of a write. A copy of a relation also extends it, with pages that have their own records.
    pub(crate) fn of_write(
        fd: c_int,
        meaning: &Meaning,
        from: &impl Transfer,
        offset: off_t,
    ) -> Option<Extension> {
        let page = last_page(from).filter(|_| is_in_io(b"DataFileExtend"))?;
        // SAFETY: the caller's buffer, which is Postgres's own during an extension.
        let page = unsafe { &*page };
        let is_empty = || {
            page[..8]
                .iter()
                .chain(&page[HEADER_BYTES..])
                .all(|byte| *byte == 0)
        };
        Extension::of_zeros(fd, meaning, offset, from.bytes()).filter(|_| is_empty())
    }

    /// Once the call has succeeded. Nothing with a destructor may be alive.
    pub(crate) fn log(self) {
        let kept = errno::get();
        // SAFETY: `logged_file` has checked the process, and no checkpoint extends a relation.
        unsafe { maps::log(&empty_page(self.0, self.1)) };
        errno::set(kept);
    }
}
