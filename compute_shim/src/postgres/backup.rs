//! Refuses `pg_backup_start()`. Its caller is about to copy the data directory, where absent pages read as zeros.
//!
//! The function's entry in the table of built-in functions is replaced, which covers SQL, the fast path and aliases in
//! every process. JIT-compiled code calls the function by its symbol, so an access hook refuses it as well. `BASE_BACKUP`
//! uses neither, and reads its pages through the shim.

#![allow(non_snake_case, reason = "fields have their names in C")]

use core::ffi::c_int;
use core::{ptr, slice};

use super::table::declare;
use super::{Opaque, Text, bytes, errors};

type Function = unsafe extern "C" fn(Opaque) -> usize;

declare! {
    headers { "catalog/objectaccess.h" "utils/fmgroids.h" "utils/fmgrtab.h" }
    symbols {
        fmgr_builtins: Opaque;
        fmgr_nbuiltins: *const c_int;
        object_access_hook: *mut Option<unsafe extern "C" fn(c_int, u32, u32, c_int, Opaque)>;
    }
    constants {
        F_PG_BACKUP_START: u32 = 2172;
        OAT_FUNCTION_EXECUTE: c_int = 4;
    }
    structs {
        FmgrBuiltin { foid: u32, nargs: i16, strict: bool, retset: bool, funcName: Text, func: Function, }
    }
}

/// For the constructor, when no extension has set a hook yet. `None` if the table cannot be changed.
pub(crate) fn refuse_file_copies() -> Option<()> {
    let table = fmgr_builtins.cast::<FmgrBuiltin>();
    // SAFETY: the table has that many entries, each with a name, and the process has one thread.
    unsafe {
        let index = slice::from_raw_parts(table, fmgr_nbuiltins.read().try_into().ok()?)
            .iter()
            .position(|entry| {
                entry.foid == F_PG_BACKUP_START && bytes(entry.funcName) == b"pg_backup_start"
            })?;
        object_access_hook.write(Some(on_access));
        overwrite(&raw mut (*table.add(index)).func, refuse)
    }
}

unsafe extern "C" fn on_access(access: c_int, _class: u32, object: u32, _part: c_int, _argument: Opaque) {
    if (access, object) == (OAT_FUNCTION_EXECUTE, F_PG_BACKUP_START) {
        // SAFETY: an access hook may raise an error.
        unsafe { refuse(ptr::null_mut()) };
    }
}

unsafe extern "C" fn refuse(_call: Opaque) -> usize {
    // Tools often print only the message, so it names the remedy too.
    let message = c"pg_backup_start() is not supported on Lakebed, because a copy of the data directory would lack pages; use pg_basebackup on the primary";
    let hint = c"Any tool that streams its backup works, such as Barman with backup_method = postgres.";
    errors::raise_unsupported(message, hint)
}

/// Writes to a page that is usually read-only, and restores its protection.
///
/// # Safety
/// `place` is mapped and aligned, and nothing else uses it meanwhile.
unsafe fn overwrite(place: *mut Function, function: Function) -> Option<()> {
    let before = protection(place.addr())?;
    // SAFETY: the caller's promise. An aligned pointer lies within one page.
    unsafe {
        let size = usize::try_from(libc::sysconf(libc::_SC_PAGESIZE)).ok()?;
        let page = place.map_addr(|address| address - address % size).cast();
        let protect = |access| (libc::mprotect(page, size, access) == 0).then_some(());
        protect(libc::PROT_READ | libc::PROT_WRITE)?;
        place.write_volatile(function);
        protect(before)
    }
}

/// It depends on how the program was linked.
fn protection(address: usize) -> Option<c_int> {
    let maps = std::fs::read("/proc/self/maps").ok()?;
    String::from_utf8_lossy(&maps).lines().find_map(|line| {
        let (start, rest) = line.split_once('-')?;
        let (end, letters) = rest.split_once(' ')?;
        let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        let flags = letters
            .bytes()
            .zip([libc::PROT_READ, libc::PROT_WRITE, libc::PROT_EXEC]);
        range.contains(&address).then(|| {
            flags
                .filter(|(letter, _)| *letter != b'-')
                .map(|(_, flag)| flag)
                .sum()
        })
    })
}
