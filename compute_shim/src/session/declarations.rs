//! Keeps a function's variables from having the types of another client's schema.
//!
//! PL/pgSQL resolves them at a backend's first call, and never again. If a declared name exists in several schemas, and that
//! call found it outside the function's own, the backend serves no other client. Any remaining conflict is an error.

use core::ffi::CStr;
use core::hash::Hasher;
use std::collections::BTreeMap;
use std::hash::DefaultHasher;
use std::sync::{Mutex, MutexGuard};

use super::pool;
use crate::postgres::{errors, statements, type_names};

#[derive(Clone, Copy)]
struct Compiled {
    /// The last search path under which it was checked.
    path: [u32; 32],
    types: u64,
    /// Its first caller is the backend's last client.
    is_private: bool,
}

fn compiled() -> MutexGuard<'static, BTreeMap<u32, Compiled>> {
    static COMPILED: Mutex<BTreeMap<u32, Compiled>> = Mutex::new(BTreeMap::new());
    super::locked(&COMPILED)
}

/// Before a call.
pub(super) fn check(function: u32) {
    let path = statements::search_path();
    let old = compiled().get(&function).copied();
    if old.is_some_and(|old| old.is_private || old.path == path) {
        return;
    }
    let [body, settings] = type_names::source(function);
    let (mut hasher, mut is_ambiguous, mut is_private) = (DefaultHasher::new(), false, false);
    if find(settings, b"search_path=").is_none() {
        for_each_declared(body, |name| {
            if let Some(found) = type_names::resolve(name, function) {
                hasher.write_u32(found.oid);
                is_ambiguous |= found.is_ambiguous;
                is_private |= found.is_ambiguous && !found.is_local;
            }
        });
    }
    let types = hasher.finish();
    if is_ambiguous && old.is_some_and(|old| old.types != types) {
        pool::retire();
        errors::raise(
            c"this pooled backend has compiled a function with the types of another search_path; \
            qualify the types of its variables, or declare them as record",
        );
    }
    if is_private {
        pool::retire();
    }
    compiled().insert(
        function,
        Compiled {
            path,
            types,
            is_private,
        },
    );
}

fn find(text: &[u8], part: &[u8]) -> Option<usize> {
    text.windows(part.len()).position(|window| window == part)
}

/// Visits the unqualified identifiers between each `DECLARE` and its `BEGIN`.
fn for_each_declared(mut text: &[u8], mut visit: impl FnMut(&CStr)) {
    let is_letter = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(**byte, b'_' | b'$' | 0x80..);
    let (mut is_declaring, mut is_qualified) = (false, false);
    while !text.is_empty() {
        let through = |end: &[u8]| find(&text[1..], end).map_or(text.len(), |at| 1 + at + end.len());
        let letters = text.iter().take_while(is_letter).count();
        let length = match text {
            [b'-', b'-', ..] => through(b"\n"),
            [b'/', b'*', ..] => through(b"*/"),
            [b'\'' | b'"', ..] => through(&text[..1]),
            _ => letters.max(1),
        };
        let (token, rest) = text.split_at(length);
        let word = match token {
            [b'"', quoted @ .., b'"'] => quoted,
            _ => &token[..letters],
        };
        is_declaring &= !token.eq_ignore_ascii_case(b"begin");
        if is_declaring && !is_qualified && !word.is_empty() {
            let mut name = [0; 64];
            name[..63].iter_mut().zip(word).for_each(|(to, from)| *to = *from);
            name[..letters.min(63)].make_ascii_lowercase();
            visit(CStr::from_bytes_until_nul(&name).expect("the last byte is zero"));
        }
        is_declaring |= token.eq_ignore_ascii_case(b"declare");
        (text, is_qualified) = (rest, token == b".");
    }
}
