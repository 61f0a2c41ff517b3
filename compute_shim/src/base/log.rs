//! Lines to standard error, where the server log is, without allocation.

use core::fmt::{self, Write};

/// Room for the longest text from the sidecar, and a prefix.
const LINE_BYTES: usize = 1280;

pub(crate) type Line = crate::base::text::Text<LINE_BYTES>;

/// Truncates what does not fit.
pub(crate) fn format(message: fmt::Arguments<'_>) -> Line {
    let mut line = Line::new();
    let _ = line.write_fmt(message);
    line
}

/// Writes one line.
pub(crate) fn line(message: fmt::Arguments<'_>) {
    let _kept = crate::base::errno::Kept::now();
    format(format_args!("lakebed shim [{}]: {message}", std::process::id())).with_newline(|line| {
        // SAFETY: the slice. A failure to log cannot be reported anywhere.
        unsafe { crate::base::real::write()(2, line.as_ptr().cast(), line.len()) };
    });
}

/// Logs what is refused, and returns the `errno` for it.
pub(crate) fn refusal(what: &str) -> libc::c_int {
    line(format_args!("refused {what}"));
    libc::EPERM
}

/// Text from outside, made printable.
pub(crate) struct Text<'a>(pub(crate) &'a [u8]);

impl fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            f.write_str(chunk.valid())?;
            if !chunk.invalid().is_empty() {
                f.write_char('?')?;
            }
        }
        Ok(())
    }
}
