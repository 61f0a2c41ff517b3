//! Postgres's replaceable table of functions that write to the client.

use libc::{c_char, c_int};

pub(crate) type PutMessage = unsafe extern "C" fn(u8, *const u8, usize) -> c_int;
pub(crate) type QueueMessage = unsafe extern "C" fn(c_char, *const u8, usize);

/// `PQcommMethods` of `libpq/libpq.h`, the same in Postgres 15 to 18.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Methods {
    pub others: [unsafe extern "C" fn(); 4],
    pub put_message: PutMessage,
    /// Only walsenders call it.
    pub putmessage_noblock: QueueMessage,
}
