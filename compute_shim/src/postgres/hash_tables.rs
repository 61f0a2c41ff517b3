//! Finds hash tables that Postgres does not export. Their keys are OIDs.

use core::ffi::{CStr, c_int};
use core::{ptr, slice};

use super::table::declare;
use super::{Opaque, errors, memory};

declare! {
    headers { "utils/hsearch.h" }
    symbols {
        hash_get_num_entries: unsafe extern "C" fn(Opaque) -> usize;
        hash_seq_init: unsafe extern "C" fn(Opaque, Opaque);
        hash_seq_search: unsafe extern "C" fn(Opaque) -> Opaque;
        hash_search: unsafe extern "C" fn(Opaque, *const u32, c_int, *mut bool) -> Opaque;
    }
    constants {
        HASH_FIND: c_int = 0;
    }
    facts { "sizeof(HASH_SEQ_STATUS) <= 64" }
}

/// `HTAB` has its memory context and its name as these words, and is at most `MAX_TABLE_WORDS` long.
const CONTEXT_WORD: usize = 6;
const NAME_WORD: usize = 7;
const MAX_TABLE_WORDS: usize = 16;

/// It must not be kept after the hook returns.
#[derive(Clone, Copy)]
pub(super) struct HashTable(Opaque);

impl HashTable {
    /// A table's memory context points to its name, which is stored just after it.
    pub fn named(name: &CStr) -> Option<HashTable> {
        let (context, name) = memory::find_context(c"dynahash", name)?;
        // SAFETY: the search moves back through the `HTAB`.
        let table = unsafe {
            (NAME_WORD + 1..=MAX_TABLE_WORDS)
                .map(|words| name.cast::<usize>().sub(words))
                .find(|table| {
                    *table.add(NAME_WORD) == name.addr() && *table.add(CONTEXT_WORD) == context.addr()
                })
        };
        let Some(table) = table else {
            errors::raise(c"cannot find the sequence values in this build of Postgres");
        };
        Some(HashTable(table.cast_mut().cast()))
    }

    pub fn entries<'a>(self) -> &'a [Opaque] {
        // SAFETY: the list has room for all entries and the final null, so the scan runs to its end.
        unsafe {
            let count = hash_get_num_entries(self.0);
            let list = memory::allocate((count + 1) * size_of::<Opaque>())
                .as_mut_ptr()
                .cast::<Opaque>();
            let mut scan = [0usize; 8];
            hash_seq_init(scan.as_mut_ptr().cast(), self.0);
            (0..=count).for_each(|index| list.add(index).write(hash_seq_search(scan.as_mut_ptr().cast())));
            slice::from_raw_parts(list, count)
        }
    }

    pub fn get(self, key: u32) -> Option<Opaque> {
        // SAFETY: the key is an OID.
        let entry = unsafe { hash_search(self.0, &raw const key, HASH_FIND, ptr::null_mut()) };
        (!entry.is_null()).then_some(entry)
    }
}
