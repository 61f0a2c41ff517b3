//! Makes jemalloc the allocator of a program that has `use lakebed_allocator as _`.
//!
//! The functions behind every allocation are compiled in the crate that declares the allocator. The programs' own crates are
//! not optimised in every profile, and this one is.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Starts threads that return freed memory to the kernel. Otherwise only later allocations do that, so a process that has become
/// idle keeps its peak.
pub fn return_freed_memory() -> std::io::Result<()> {
    let (mut enabled, none) = (true, std::ptr::null_mut::<()>());
    // SAFETY: this setting takes a `bool`, and its former value is not requested.
    let error = unsafe {
        tikv_jemalloc_sys::mallctl(
            c"background_thread".as_ptr(),
            none.cast(),
            none.cast(),
            (&raw mut enabled).cast(),
            size_of::<bool>(),
        )
    };
    match error {
        0 => Ok(()),
        error => Err(std::io::Error::from_raw_os_error(error)),
    }
}
