//! Raises, inspects and catches errors of Postgres.

use core::ffi::{CStr, c_int};
use core::ptr;

use super::table::declare;
use super::{Opaque, Text};

declare! {
    headers { "utils/elog.h" "utils/palloc.h" }
    symbols {
        errstart: unsafe extern "C" fn(c_int, Text) -> bool;
        errmsg_internal: unsafe extern "C" fn(Text, ...) -> c_int;
        errcode: unsafe extern "C" fn(c_int) -> c_int;
        errhint: unsafe extern "C" fn(Text, ...) -> c_int;
        errfinish: unsafe extern "C" fn(Text, c_int, Text) -> !;
        geterrcode: unsafe extern "C" fn() -> c_int;
        pg_re_throw: unsafe extern "C" fn() -> !;
        FlushErrorState: unsafe extern "C" fn();
        PG_exception_stack: *mut Opaque;
        error_context_stack: *mut *mut ErrorContextCallback;
        CurrentMemoryContext: *mut Opaque;
        set_jump = __sigsetjmp: Opaque;
    }
    constants {
        ERROR: c_int = 21;
        ERRCODE_DISK_FULL: c_int = 4293;
        ERRCODE_FEATURE_NOT_SUPPORTED: c_int = 1088;
        ERRCODE_INTERNAL_ERROR: c_int = 2600;
    }
    structs {
        ErrorContextCallback {
            previous: *mut ErrorContextCallback,
            callback: Option<unsafe extern "C" fn(Opaque)>,
            arg: Opaque,
        }
    }
    facts { "sizeof(sigjmp_buf) <= 512" }
}

/// Aborts the current request.
pub(crate) fn raise(message: &CStr) -> ! {
    report(ERRCODE_INTERNAL_ERROR, message, None)
}

/// Aborts the current request with SQLSTATE 0A000.
pub(crate) fn raise_unsupported(message: &CStr, hint: &CStr) -> ! {
    report(ERRCODE_FEATURE_NOT_SUPPORTED, message, Some(hint))
}

fn report(code: c_int, message: &CStr, hint: Option<&CStr>) -> ! {
    // SAFETY: the steps of `ereport`, which does not return at this level.
    unsafe {
        errstart(ERROR, ptr::null());
        errcode(code);
        errmsg_internal(c"%s".as_ptr(), message.as_ptr());
        if let Some(hint) = hint {
            errhint(c"%s".as_ptr(), hint.as_ptr());
        }
        errfinish(ptr::null(), 0, ptr::null())
    }
}

/// Whether the message has SQLSTATE XX000.
///
/// # Safety
/// Postgres is assembling a message.
pub(crate) unsafe fn is_internal_error() -> bool {
    // SAFETY: the caller's promise.
    unsafe { geterrcode() == ERRCODE_INTERNAL_ERROR }
}

/// Replaces the text and hint of the message if it has SQLSTATE 53100, and returns whether it has.
///
/// # Safety
/// Postgres is assembling a message.
pub(crate) unsafe fn reword_disk_full(message: &CStr, hint: &CStr) -> bool {
    // SAFETY: the caller's promise. Both functions replace an earlier text.
    unsafe {
        let is_disk_full = geterrcode() == ERRCODE_DISK_FULL;
        if is_disk_full {
            errmsg_internal(c"%s".as_ptr(), message.as_ptr());
            errhint(c"%s".as_ptr(), hint.as_ptr());
        }
        is_disk_full
    }
}

/// Has Postgres call `callback` whenever it assembles a message, until it next resets its error contexts.
pub(crate) fn watch_messages(callback: unsafe extern "C" fn(Opaque)) {
    // Always the outermost context, so that it never points to a stack frame, however long it stays in the list.
    static mut CONTEXT: ErrorContextCallback = ErrorContextCallback {
        previous: ptr::null_mut(),
        callback: None,
        arg: ptr::null_mut(),
    };
    let (own, mut link) = (&raw mut CONTEXT, *error_context_stack);
    // SAFETY: the list's entries are alive, because their owners are among our callers.
    unsafe {
        (*own).callback = Some(callback);
        while !(*link).is_null() && *link != own {
            link = &raw mut (**link).previous;
        }
        *link = own;
    }
}

/// Runs `work` in an error context that only carries `mark`. Postgres removes it if an error leaves `work`.
pub(super) fn with_mark(mark: &'static u8, work: impl FnOnce()) {
    unsafe extern "C" fn add_nothing(_mark: Opaque) {}
    // SAFETY: a static variable. The entry is unlinked before its frame ends.
    unsafe {
        let mut context = ErrorContextCallback {
            previous: error_context_stack.read(),
            callback: Some(add_nothing),
            arg: ptr::from_ref(mark).cast_mut().cast(),
        };
        let own = &raw mut context;
        error_context_stack.write(own);
        work();
        error_context_stack.write((*own).previous);
    }
}

/// Whether the caller runs within [`with_mark`].
pub(super) fn has_mark(mark: &'static u8) -> bool {
    // SAFETY: the list's entries are alive, because their owners are among our callers.
    unsafe {
        core::iter::successors(error_context_stack.read().as_ref(), |context| {
            context.previous.as_ref()
        })
        .any(|context| ptr::addr_eq(context.arg, mark))
    }
}

/// The equivalent of `PG_TRY`: returns the function's result, or `None` if it raises the packed SQLSTATE `code`.
///
/// # Safety
/// `function` accepts `argument`, and raises that error before it acquires anything or adds an error context.
pub(super) unsafe fn catching(
    code: c_int,
    function: unsafe extern "C" fn(Opaque) -> usize,
    argument: Opaque,
) -> Option<usize> {
    let mut buffer = [0u128; 32];
    // SAFETY: static variables of Postgres. The buffer is larger than `sigjmp_buf`, and is unlinked on each path.
    unsafe {
        let (memory, buffer) = (CurrentMemoryContext.read(), buffer.as_mut_ptr().cast());
        let outer = PG_exception_stack.replace(buffer);
        let result = call_until_jump(buffer, function, argument);
        PG_exception_stack.write(outer);
        if result.is_none() {
            if geterrcode() != code {
                pg_re_throw();
            }
            CurrentMemoryContext.write(memory);
            FlushErrorState();
        }
        result
    }
}

/// Elsewhere an error in [`catching`] ends the session, because Postgres makes one without a handler fatal.
pub(super) const CAN_CATCH: bool = cfg!(any(target_arch = "x86_64", target_arch = "aarch64"));

/// `None` if the function ended with a jump to `buffer`. Rust has no calls that return twice, so one block makes both calls.
unsafe fn call_until_jump(
    buffer: Opaque,
    function: unsafe extern "C" fn(Opaque) -> usize,
    argument: Opaque,
) -> Option<usize> {
    let (jumped, result): (c_int, usize);
    // SAFETY: a return and a jump both restore the stack pointer and the callee-saved registers.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        core::arch::asm!(
            "call r12", "test eax, eax", "jnz 2f", "mov rdi, r14", "call r13", "mov rdx, rax", "xor eax, eax", "2:",
            in("rdi") buffer, in("rsi") 0usize, in("r12") *set_jump, in("r13") function, in("r14") argument,
            lateout("eax") jumped, lateout("rdx") result, clobber_abi("C"),
        );
        #[cfg(target_arch = "aarch64")]
        core::arch::asm!(
            "blr x20", "cbnz w0, 2f", "mov x0, x22", "blr x21", "mov x1, x0", "mov w0, wzr", "2:",
            in("x0") buffer, in("x1") 0usize, in("x20") *set_jump, in("x21") function, in("x22") argument,
            lateout("x0") jumped, lateout("x1") result, clobber_abi("C"),
        );
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        {
            PG_exception_stack.write(ptr::null_mut());
            (jumped, result) = (0, function(argument));
        }
    }
    (jumped == 0).then_some(result)
}
