//! Refuses a locale that differs from the one that the compute's start has checked. Backends load locales from files
//! at any time, so an upgrade of the host would otherwise change the order of indexes under a running server.

use core::cell::RefCell;
use core::ffi::CStr;
use core::ptr;
use std::sync::OnceLock;

use lakebed_locales::{LOCALES_VARIABLE, Locales, checksum, decode, is_built_in, resolve};
use libc::{c_char, c_int, locale_t};

use crate::base::{environment, errno, log, real};

/// In the order of their checksums.
const CATEGORIES: [c_int; 2] = [libc::LC_COLLATE, libc::LC_CTYPE];

static CHECKED: OnceLock<Locales> = OnceLock::new();

thread_local! {
    /// These are never freed, so glibc does not read their files again.
    static PINNED: RefCell<Vec<(c_int, String)>> = const { RefCell::new(Vec::new()) };
}

/// The start of glibc's `__locale_data`. A `locale_t` starts with a pointer to one for each category.
#[repr(C)]
struct Data {
    name: *const c_char,
    file: *const u8,
    length: usize,
}

/// In the constructor.
pub(crate) fn install() {
    if let Some(text) = environment::variable(LOCALES_VARIABLE) {
        CHECKED.get_or_init(|| decode(&text.to_string_lossy()));
    }
}

/// Checksums the mapped bytes, since the file may have changed again. `None` if [`Data`] does not describe this glibc.
unsafe fn loaded_checksum(locale: locale_t, category: c_int) -> Option<u32> {
    // SAFETY: a valid locale. Item 1 of both categories is a pointer into the file, which confirms the layout.
    unsafe {
        let data = &**locale.cast::<*const Data>().add(category as usize);
        let offset = libc::nl_langinfo_l(category << 16 | 1, locale)
            .addr()
            .checked_sub(data.file.addr())?;
        (offset < data.length && data.length < 1 << 30)
            .then(|| checksum(core::slice::from_raw_parts(data.file, data.length)))
    }
}

/// Whether these categories of a locale may be loaded. Otherwise `errno` is set.
unsafe fn admit(mask: c_int, pointer: *const c_char) -> bool {
    let Some(checked) = CHECKED.get().filter(|_| !pointer.is_null()) else {
        return true;
    };
    // SAFETY: the caller's C string.
    let name = unsafe { CStr::from_ptr(pointer) }.to_string_lossy();
    // Neither the environment's locale nor a saved list of categories is that of a collation.
    if name.is_empty() || name.contains('=') || is_built_in(&name) {
        return true;
    }
    for (index, category) in CATEGORIES.into_iter().enumerate() {
        let key = (category, name.to_string());
        if mask & 1 << category == 0 || PINNED.try_with(|pinned| pinned.borrow().contains(&key)) == Ok(true) {
            continue;
        }
        // SAFETY: the caller's C string.
        let locale = unsafe { real::newlocale()(1 << category, pointer, ptr::null_mut()) };
        if locale.is_null() {
            return false;
        }
        // SAFETY: just created.
        let loaded = unsafe { loaded_checksum(locale, category) };
        let is_same = |checksums: &[u32; 2]| Some(checksums[index]) == loaded;
        let is_checked = match resolve(&name, |name| checked.contains_key(name)) {
            Some(installed) => is_same(&checked[&installed]),
            None => checked.values().any(is_same),
        };
        if !is_checked {
            // SAFETY: nothing else has it.
            unsafe { libc::freelocale(locale) };
            log::line(format_args!(
                "locale {name:?} was installed or changed after this compute started; restart the endpoint"
            ));
            errno::set(libc::ESTALE);
            return false;
        }
        let _ = PINNED.try_with(|pinned| pinned.borrow_mut().push(key));
    }
    true
}

#[unsafe(no_mangle)]
unsafe extern "C" fn newlocale(mask: c_int, name: *const c_char, base: locale_t) -> locale_t {
    // SAFETY: the caller keeps the contract of libc's function.
    unsafe {
        if admit(mask, name) {
            real::newlocale()(mask, name, base)
        } else {
            ptr::null_mut()
        }
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn setlocale(category: c_int, name: *const c_char) -> *mut c_char {
    let mask = match category {
        libc::LC_ALL => libc::LC_ALL_MASK,
        libc::LC_COLLATE | libc::LC_CTYPE => 1 << category,
        _ => 0,
    };
    // SAFETY: the caller keeps the contract of libc's function.
    unsafe {
        if admit(mask, name) {
            real::setlocale()(category, name)
        } else {
            ptr::null_mut()
        }
    }
}
