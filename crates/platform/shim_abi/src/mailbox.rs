//! Shared buffers through which the page of a [`READ`](crate::message::READ) reaches its reader.
//!
//! The reader first sleeps on the mailbox, and a page that arrives meanwhile needs no response on the socket. If none does, the reader
//! waits on the socket as for any request, which can then fail or be cancelled.

use core::cell::UnsafeCell;
use core::sync::atomic::AtomicU32;
use core::sync::atomic::Ordering::SeqCst;

use crate::PAGE_SIZE;

/// Further concurrent reads go through their files.
pub(crate) const MAILBOXES: usize = 64;

const FREE: u32 = 0;
/// The value on which the reader sleeps.
pub const AWAITED: u32 = 1;
const DELIVERED: u32 = 2;
const ON_SOCKET: u32 = 3;

/// It belongs to one reader from [`Mailbox::claim`] to [`Mailbox::release`]. That of a dead process is never reused.
#[repr(C, align(64))]
#[derive(Debug)]
pub struct Mailbox {
    page: UnsafeCell<[u8; PAGE_SIZE]>,
    /// A futex.
    pub state: AtomicU32,
}

impl Mailbox {
    fn change(&self, from: u32, to: u32) -> bool {
        self.state.compare_exchange(from, to, SeqCst, SeqCst).is_ok()
    }

    /// False if another reader has it.
    pub fn claim(&self) -> bool {
        self.state.load(SeqCst) == FREE && self.change(FREE, AWAITED)
    }

    /// For the sidecar. True if it must wake the reader, and false if it must respond on the socket.
    pub fn deliver(&self, page: &[u8; PAGE_SIZE]) -> bool {
        // SAFETY: the reader does not look before the change below, or the response.
        unsafe { self.page.get().copy_from_nonoverlapping(page, 1) };
        self.change(AWAITED, DELIVERED)
    }

    /// Ends the reader's sleep. False if a response will come on the socket.
    pub fn stop_waiting(&self) -> bool {
        !self.change(AWAITED, ON_SOCKET) && self.state.load(SeqCst) == DELIVERED
    }

    /// After the request has ended. Copies the page out if it succeeded.
    pub fn release(&self, page: Option<&mut [u8; PAGE_SIZE]>) {
        if let Some(page) = page {
            // SAFETY: the sidecar has finished with the mailbox.
            unsafe { self.page.get().copy_to_nonoverlapping(page, 1) };
        }
        self.state.store(FREE, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::tests::region;

    #[test]
    fn both_sides_agree_on_whether_a_response_follows() {
        let region = region(1, 8);
        let mailbox = &region.mailboxes()[MAILBOXES - 1];
        for (is_late, byte) in [(false, 1), (true, 2)] {
            assert!(mailbox.claim() && !mailbox.claim());
            assert!(!(is_late && mailbox.stop_waiting()));
            assert_eq!(mailbox.deliver(&[byte; PAGE_SIZE]), !is_late);
            assert_eq!(mailbox.stop_waiting(), !is_late);
            let mut page = [0; PAGE_SIZE];
            mailbox.release(Some(&mut page));
            assert!(page == [byte; PAGE_SIZE]);
        }
        assert!(
            region
                .inodes()
                .buckets
                .iter()
                .all(|bucket| bucket.load(SeqCst) == 0)
        );
    }
}
