//! Shows the server's background workers to the agent as `lakebed.workers`, and warns a client whose worker was refused.

use std::io::{Cursor, Write};

use crate::postgres::settings::{self, Context, Variable};
use crate::postgres::{Text, memory};
use crate::workers::registry::{self, REPORT_BYTES, Refusal};

pub(super) fn begin() {
    static UNUSED: Variable = Variable::new();
    settings::define(c"lakebed.workers", &UNUSED, Context::Nobody, None, Some(show));
    // They are for an earlier process with this ID.
    registry::take_refusals(|_| {});
}

extern "C" fn show() -> Text {
    let text = memory::allocate(REPORT_BYTES + 1);
    registry::report(text);
    text.as_ptr().cast()
}

/// Sends the warnings before a statement's outcome. To the extension, a refused worker looks like one that has finished.
pub(super) fn outgoing(kind: u8) {
    if !matches!(kind, b'C' | b'E') {
        return;
    }
    registry::take_refusals(|refusal| {
        let mut body = Cursor::new([0; Refusal::MAX_BYTES + 32]);
        write!(body, "SWARNING\0VWARNING\0C01000\0M{refusal}\0\0").expect("it fits");
        super::send(b'N', &body.get_ref()[..body.position() as usize]);
    });
}
