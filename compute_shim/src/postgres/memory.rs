//! Memory contexts.

use core::ffi::CStr;
use core::{iter, slice};

use super::table::declare;
use super::{Opaque, Text, bytes};

declare! {
    headers { "nodes/memnodes.h" "utils/memutils.h" }
    symbols {
        palloc0: unsafe extern "C" fn(usize) -> *mut u8;
        TopMemoryContext: *const Opaque;
        MessageContext: *const Opaque;
        CurrentMemoryContext: *const Opaque;
    }
    fields {
        FIRST_CHILD: Opaque = MemoryContextData.firstchild [32; 5];
        NEXT_CHILD: Opaque = MemoryContextData.nextchild [48; 5];
        NAME: Text = MemoryContextData.name [56; 5];
        IDENTIFIER: Text = MemoryContextData.ident [64; 5];
    }
}

/// Zeroed bytes in the current context, aligned for any word. They must not be kept after the hook returns.
pub(crate) fn allocate<'a>(len: usize) -> &'a mut [u8] {
    // SAFETY: it returns that many bytes or raises an error.
    unsafe { slice::from_raw_parts_mut(palloc0(len), len) }
}

/// A copy in the current context.
pub(crate) fn c_string<'a>(text: &[u8]) -> &'a CStr {
    let copy = allocate(text.len() + 1);
    copy[..text.len()].copy_from_slice(text);
    CStr::from_bytes_until_nul(copy).expect("the last byte is zero")
}

/// Whether the current context is that of the client's message.
pub(super) fn in_message_context() -> bool {
    // SAFETY: static variables.
    unsafe { CurrentMemoryContext.read() == MessageContext.read() }
}

pub(super) fn current_name<'a>() -> &'a [u8] {
    // SAFETY: the context is live, and its name is a static C string.
    unsafe { bytes(*NAME.of(CurrentMemoryContext.read())) }
}

/// A child of the top context, and the address of its identifier.
pub(super) fn find_context(name: &CStr, identifier: &CStr) -> Option<(Opaque, Text)> {
    let present = |context: Opaque| (!context.is_null()).then_some(context);
    // SAFETY: the contexts are live, and their names and identifiers are null or C strings.
    unsafe {
        let first = present(*FIRST_CHILD.of(TopMemoryContext.read()));
        iter::successors(first, |&context| present(*NEXT_CHILD.of(context)))
            .filter(|&context| bytes(*NAME.of(context)) == name.to_bytes())
            .map(|context| (context, *IDENTIFIER.of(context)))
            .find(|&(_, found)| bytes(found) == identifier.to_bytes())
    }
}
