//! Makes jemalloc the allocator of a program that has `use lakebed_allocator as _`.
//!
//! The functions behind every allocation are compiled in the crate that declares the allocator. The programs' own crates are
//! not optimised in every profile, and this one is.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
