//! Keeps a storage node's resident memory near what it uses. A start or a burst takes much more for a while.

pub(super) fn return_when_freed() {
    if let Err(error) = lakebed_allocator::return_freed_memory() {
        tracing::warn!(%error, "cannot start the allocator's threads; freed memory is returned late");
    }
}

/// One small allocation keeps a whole huge page resident, and only pageservers gain from them. Child processes inherit this.
pub(super) fn avoid_huge_pages() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot disable huge pages");
    }
}
