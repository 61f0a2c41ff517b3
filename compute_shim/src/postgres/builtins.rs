//! Replaces entries in the table of built-in functions, which covers SQL, the fast path and aliases in every process.
//! JIT-compiled code calls a function by its symbol instead.

#![allow(non_snake_case, reason = "fields have their names in C")]

use core::ffi::c_int;
use core::slice;

use super::table::declare;
use super::{Opaque, Text, bytes};

pub(super) type Function = unsafe extern "C" fn(Opaque) -> usize;

declare! {
    headers { "utils/fmgrtab.h" }
    symbols {
        fmgr_builtins: Opaque;
        fmgr_nbuiltins: *const c_int;
    }
    fields {
        ARGUMENTS: NullableDatum = FunctionCallInfoBaseData.args [32; 5];
    }
    structs {
        NullableDatum { value: usize, isnull: bool, }
        FmgrBuiltin { foid: u32, nargs: i16, strict: bool, retset: bool, funcName: Text, func: Function, }
    }
}

pub(super) fn first_argument(call: Opaque) -> *mut usize {
    ARGUMENTS.of(call).cast()
}

/// For the constructor. `None` if the table cannot be changed.
pub(super) fn replace(oid: u32, name: &[u8], function: Function) -> Option<()> {
    let table = fmgr_builtins.cast::<FmgrBuiltin>();
    // SAFETY: the table has that many entries, each with a name, and the process has one thread.
    unsafe {
        let index = slice::from_raw_parts(table, fmgr_nbuiltins.read().try_into().ok()?)
            .iter()
            .position(|entry| entry.foid == oid && bytes(entry.funcName) == name)?;
        overwrite(&raw mut (*table.add(index)).func, function)
    }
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
