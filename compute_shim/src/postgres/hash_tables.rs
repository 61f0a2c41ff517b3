//! Finds hash tables that Postgres does not export.
//!
//! No header declares `HTAB`, so the search must first find a table that the shim has created itself.

use core::ffi::{CStr, c_int};
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use core::{ptr, slice};

use super::table::{ByMajor, declare};
use super::{Opaque, Text, memory};

declare! {
    headers { "utils/hsearch.h" }
    symbols {
        hash_create: unsafe extern "C" fn(Text, i64, Opaque, c_int) -> Opaque;
        hash_destroy: unsafe extern "C" fn(Opaque);
        hash_get_num_entries: unsafe extern "C" fn(Opaque) -> usize;
        hash_seq_init: unsafe extern "C" fn(Opaque, Opaque);
        hash_seq_search: unsafe extern "C" fn(Opaque) -> Opaque;
        hash_search: unsafe extern "C" fn(Opaque, *const u32, c_int, *mut bool) -> Opaque;
    }
    constants {
        HASH_FIND: c_int = 0;
        HASH_ELEM: c_int = 0x08;
        HASH_BLOBS: c_int = 0x20;
    }
    fields {
        KEY_BYTES: usize = HASHCTL.keysize [32, 32, 32, 32, 8];
        ENTRY_BYTES: usize = HASHCTL.entrysize [40, 40, 40, 40, 16];
    }
    facts { "sizeof(HASH_SEQ_STATUS) <= 64" "sizeof(HASHCTL) <= 128" }
}

/// The length of `HTAB`, and the positions of its memory context and its name. The name itself follows the table.
const TABLE_WORDS: ByMajor<usize> = ByMajor([12, 12, 12, 12, 11]);
const CONTEXT_WORD: ByMajor<usize> = ByMajor([6, 6, 6, 6, 7]);
const NAME_WORD: ByMajor<usize> = ByMajor([7, 7, 7, 7, 8]);
/// `HTAB` begins with a pointer to `HASHHDR`, which has the sizes of a key and of an entry here.
const SIZES_WORD: usize = 100;

/// A table is not laid out as expected.
pub(super) struct Mismatch;

/// It must not be kept after the hook returns.
#[derive(Clone, Copy)]
pub(super) struct HashTable(Opaque);

impl HashTable {
    /// The table with this name, whose keys and entries must have these sizes.
    pub fn named(name: &CStr, sizes: [usize; 2]) -> Result<Option<HashTable>, Mismatch> {
        static IS_CHECKED: AtomicBool = AtomicBool::new(false);
        if !IS_CHECKED.load(Relaxed) && !HashTable::finds_own() {
            return Err(Mismatch);
        }
        IS_CHECKED.store(true, Relaxed);
        match HashTable::locate(name) {
            // SAFETY: the search has found our own table.
            Some((table, context)) if unsafe { table.matches(context, sizes) } => Ok(Some(table)),
            Some(_) => Err(Mismatch),
            None => Ok(None),
        }
    }

    /// Where the table should be, and its memory context, which points to its name.
    fn locate(name: &CStr) -> Option<(HashTable, Opaque)> {
        let (context, name) = memory::find_context(c"dynahash", name)?;
        let table = name.cast_mut().cast::<usize>().wrapping_sub(TABLE_WORDS.get());
        Some((HashTable(table.cast()), context))
    }

    /// # Safety
    /// It points to a table that is [`TABLE_WORDS`] long.
    unsafe fn matches(self, context: Opaque, sizes: [usize; 2]) -> bool {
        let words = self.0.cast::<*mut usize>();
        // SAFETY: the header is read only if it is in the context's first block of 8 KiB, just after the name.
        unsafe {
            let (header, name) = (*words, words.add(TABLE_WORDS.get()).addr());
            (*words.add(CONTEXT_WORD.get())).addr() == context.addr()
                && (*words.add(NAME_WORD.get())).addr() == name
                && (name..name + 1024).contains(&header.addr())
                && *header.add(SIZES_WORD).cast::<[usize; 2]>() == sizes
        }
    }

    fn finds_own() -> bool {
        let (name, sizes, mut options) = (c"lakebed check", [4, 56], [0usize; 16]);
        let options = options.as_mut_ptr().cast();
        // SAFETY: the buffer is larger than `HASHCTL`, and only the table that was just created is read.
        unsafe {
            (*KEY_BYTES.of(options), *ENTRY_BYTES.of(options)) = sizes.into();
            let own = hash_create(name.as_ptr(), 1, options, HASH_ELEM | HASH_BLOBS);
            let is_found = HashTable::locate(name)
                .is_some_and(|(table, context)| table.0 == own && table.matches(context, sizes));
            hash_destroy(own);
            is_found
        }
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

    /// For a table whose keys are OIDs.
    pub fn get(self, key: u32) -> Option<Opaque> {
        // SAFETY: the key is an OID.
        let entry = unsafe { hash_search(self.0, &raw const key, HASH_FIND, ptr::null_mut()) };
        (!entry.is_null()).then_some(entry)
    }
}
