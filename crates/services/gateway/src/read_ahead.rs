//! Reads ahead of a pooled client's requests, so that none runs after the client has left.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use lakebed_pgwire::tracker::Tracker;
use tokio::io::Interest;
use tokio::time::{Sleep, sleep};

use crate::statements::protocol::put;
use crate::wire::ClientWire;

pub const READ_AHEAD_BYTES: usize = 128 << 10;
/// A socket with unread bytes causes no wake-up when it closes.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct ReadAhead {
    /// Runs while the buffer is full.
    timer: Option<Pin<Box<Sleep>>>,
}

impl ReadAhead {
    /// Reads up to [`READ_AHEAD_BYTES`], and is ready if the client has closed.
    pub fn poll_departure(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut ClientWire,
        tracker: &Tracker,
    ) -> Poll<io::Error> {
        while client.input.len() < READ_AHEAD_BYTES {
            self.timer = None;
            if let Err(error) = ready!(client.poll_fill(cx)) {
                return Poll::Ready(error);
            }
        }
        loop {
            let state = client.stream.socket().ready(Interest::READABLE).now_or_never();
            if matches!(state, Some(Ok(state)) if state.is_read_closed()) {
                return Poll::Ready(io::ErrorKind::UnexpectedEof.into());
            }
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL)));
            ready!(timer.poll_unpin(cx));
            self.timer = None;
            // The end of the stream may be behind bytes that the client's host cannot send yet. That host answers with a reset.
            if client.is_flushed() && tracker.can_report_error() && !tracker.is_in_copy() {
                put(&mut client.output, b'S', &[b"lakebed.custom\0\0"]);
            }
            if let Poll::Ready(Err(error)) = client.poll_flush(cx) {
                return Poll::Ready(error);
            }
        }
    }
}
