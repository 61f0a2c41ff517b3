//! What the dynamic linker knows about the program. These functions work before `main`, when no function of Postgres does.

use core::ffi::{CStr, c_int};
use core::{ptr, slice};

use super::Opaque;

pub(super) fn address_of(name: &CStr) -> Option<Opaque> {
    // SAFETY: a C string.
    let found = unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) };
    (!found.is_null()).then_some(found)
}

/// The size of the exported variable at this address.
pub(super) fn size_at(address: Opaque) -> Option<u64> {
    const RTLD_DL_SYMENT: c_int = 1;
    let mut entry = ptr::null_mut();
    // SAFETY: with this flag, the call stores a pointer into the program's symbol table, or leaves it null.
    unsafe {
        let mut info = core::mem::zeroed();
        libc::dladdr1(address, &raw mut info, &raw mut entry, RTLD_DL_SYMENT);
        entry
            .cast::<libc::Elf64_Sym>()
            .as_ref()
            .map(|entry| entry.st_size)
    }
}

/// From the text that `postgres --version` prints, because no exported variable has the version.
pub(super) fn major_version() -> Option<u32> {
    // Client programs have that text too.
    address_of(c"PostmasterMain")?;
    let mut numbers = after_constant(b"postgres (PostgreSQL) ")?.split(|byte| !byte.is_ascii_digit());
    str::from_utf8(numbers.next()?).ok()?.parse().ok()
}

/// The bytes that follow `text` in the program's read-only data.
pub(super) fn after_constant(text: &[u8]) -> Option<&'static [u8]> {
    type Segments = (usize, &'static [libc::Elf64_Phdr]);
    unsafe extern "C" fn first(object: *mut libc::dl_phdr_info, _size: usize, result: Opaque) -> c_int {
        // SAFETY: the first object is the program, whose headers stay mapped. `result` is the variable below.
        unsafe {
            let headers = slice::from_raw_parts((*object).dlpi_phdr, (*object).dlpi_phnum.into());
            result
                .cast::<Segments>()
                .write(((*object).dlpi_addr as usize, headers));
        }
        1
    }
    let mut program: Segments = (0, &[]);
    // SAFETY: see the callback.
    unsafe { libc::dl_iterate_phdr(Some(first), (&raw mut program).cast()) };
    let (base, segments) = program;
    // Constants follow the code, which is much larger.
    segments
        .iter()
        .rev()
        .filter(|segment| segment.p_type == libc::PT_LOAD && segment.p_flags & !libc::PF_X == libc::PF_R)
        .find_map(|segment| {
            let (start, len) = (base + segment.p_vaddr as usize, segment.p_filesz as usize);
            // SAFETY: the segment is mapped, readable and constant.
            unsafe {
                let found = libc::memmem(start as Opaque, len, text.as_ptr().cast(), text.len());
                let all = slice::from_raw_parts(start as *const u8, len);
                (!found.is_null()).then(|| &all[found.addr() - start + text.len()..])
            }
        })
}
