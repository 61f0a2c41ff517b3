//! Paths and messages on the stack, because the shim also runs where allocation is unsafe.

use core::ffi::CStr;
use core::fmt;
use core::ops::Deref;

/// Fewer than `N` bytes, followed by a zero.
pub(crate) struct Text<const N: usize> {
    bytes: [u8; N],
    len: usize,
}

impl<const N: usize> Text<N> {
    pub(crate) fn new() -> Self {
        Text {
            bytes: [0; N],
            len: 0,
        }
    }

    /// The parts of a path. `None` if they do not fit.
    pub(crate) fn join(parts: &[&[u8]]) -> Option<Self> {
        let mut text = Text::new();
        for part in parts {
            if text.len > 0 {
                text.push(b"/").ok()?;
            }
            text.push(part).ok()?;
        }
        Some(text)
    }

    /// The output of a call that returns its length. `None` if it failed or may be truncated.
    pub(crate) fn filled_by(call: impl FnOnce(&mut [u8]) -> isize) -> Option<Self> {
        let mut text = Text::new();
        text.len = usize::try_from(call(&mut text.bytes))
            .ok()
            .filter(|len| *len < N)?;
        Some(text)
    }

    /// Appends what fits, and fails if that is not all.
    fn push(&mut self, bytes: &[u8]) -> fmt::Result {
        let count = bytes.len().min(N - 1 - self.len);
        self.bytes[self.len..][..count].copy_from_slice(&bytes[..count]);
        self.len += count;
        if count == bytes.len() {
            Ok(())
        } else {
            Err(fmt::Error)
        }
    }

    pub(crate) fn as_c_str(&self) -> &CStr {
        CStr::from_bytes_until_nul(&self.bytes).expect("the last byte stays zero")
    }

    /// With a newline in place of the zero.
    pub(crate) fn with_newline(mut self, then: impl FnOnce(&[u8])) {
        self.bytes[self.len] = b'\n';
        then(&self.bytes[..=self.len]);
    }
}

impl<const N: usize> fmt::Write for Text<N> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.push(text.as_bytes())
    }
}

impl<const N: usize> Deref for Text<N> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}
