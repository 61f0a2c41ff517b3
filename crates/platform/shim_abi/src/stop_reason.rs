//! Why the shim stopped Postgres, for the sidecar to report. The postmaster's exit status is that of `pg_ctl stop`.

use core::sync::atomic::Ordering::SeqCst;
use core::sync::atomic::{AtomicBool, AtomicU8};

/// The first reason that any process has given, truncated to 512 bytes.
#[repr(C)]
#[derive(Debug)]
pub struct StopReason {
    is_set: AtomicBool,
    text: [AtomicU8; 512],
}

impl StopReason {
    /// Has no effect after the first call.
    pub fn set(&self, text: &[u8]) {
        if !self.is_set.swap(true, SeqCst) {
            for (place, byte) in self.text.iter().zip(text) {
                place.store(*byte, SeqCst);
            }
        }
    }

    /// As one line. Allocates.
    pub fn get(&self) -> Option<String> {
        let bytes = self.text.iter().map(|byte| byte.load(SeqCst));
        let bytes: Vec<u8> = bytes.take_while(|byte| *byte != 0).collect();
        (!bytes.is_empty()).then(|| String::from_utf8_lossy(&bytes).replace(char::is_control, " "))
    }
}
