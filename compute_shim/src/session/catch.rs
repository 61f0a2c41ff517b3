//! The equivalent of `PG_TRY`, for an error that leaves nothing to clean up.

use libc::c_int;

use super::server::{Opaque, server};

/// Calls a function of Postgres, and discards its error if that has the packed SQLSTATE `code`.
///
/// # Safety
/// `function` accepts `argument`, and raises that error before it acquires anything or adds an error context.
pub(super) unsafe fn ignoring(code: c_int, function: Opaque, argument: Opaque) {
    let (server, mut buffer) = (server(), [0u128; 32]);
    // SAFETY: static variables of Postgres. The buffer is larger than `sigjmp_buf`, and is unlinked on each path.
    unsafe {
        let (memory, buffer) = (*server.current_memory, buffer.as_mut_ptr().cast());
        let outer = server.error_handler.replace(buffer);
        let has_failed = jumps(buffer, function, argument);
        server.error_handler.write(outer);
        if has_failed {
            if (server.error_code)() != code {
                (server.raise_again)();
            }
            server.current_memory.cast_mut().write(memory);
            (server.forget_error)();
        }
    }
}

/// Whether the function ended with a jump to `buffer`. Rust has no calls that return twice, so one block makes both calls.
unsafe fn jumps(buffer: Opaque, function: Opaque, argument: Opaque) -> bool {
    let result: c_int;
    // SAFETY: a return and a jump both restore the stack pointer and the callee-saved registers.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        core::arch::asm!(
            "call r12", "test eax, eax", "jnz 2f", "mov rdi, r14", "call r13", "xor eax, eax", "2:",
            in("rdi") buffer, in("rsi") 0usize, in("r12") server().set_jump, in("r13") function, in("r14") argument,
            lateout("eax") result, clobber_abi("C"),
        );
        #[cfg(target_arch = "aarch64")]
        core::arch::asm!(
            "blr x20", "cbnz w0, 2f", "mov x0, x22", "blr x21", "mov w0, wzr", "2:",
            in("x0") buffer, in("x1") 0usize, in("x20") server().set_jump, in("x21") function, in("x22") argument,
            lateout("x0") result, clobber_abi("C"),
        );
        // Elsewhere the error ends the session, because Postgres makes one without a handler fatal.
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        {
            server().error_handler.write(core::ptr::null_mut());
            core::mem::transmute::<Opaque, unsafe extern "C" fn(Opaque) -> usize>(function)(argument);
            result = 0;
        }
    }
    result != 0
}
