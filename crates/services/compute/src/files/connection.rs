//! The sidecar's end of a connection from the shim.
//!
//! A Unix socket reports that it is writable each time that its peer reads. Tokio's own stream would be woken by that after
//! every response, so this one is registered for reading only.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, Interest, ReadBuf};

/// A socket holds one response at a time, so it is full only if the host's `wmem_default` is tiny.
const FULL_PAUSE: Duration = Duration::from_millis(1);

pub(super) struct Connection(AsyncFd<UnixStream>);

impl Connection {
    pub(super) fn new(stream: tokio::net::UnixStream) -> io::Result<Connection> {
        let stream = stream.into_std()?;
        // SAFETY: the stream owns its descriptor, and is never replaced.
        Ok(Connection(unsafe {
            AsyncFd::register_with_interest(stream, Interest::READABLE)
        }?))
    }

    pub(super) async fn send(&self, frame: &[u8], page: &[u8]) -> io::Result<()> {
        let mut rest = &mut [IoSlice::new(frame), IoSlice::new(page)][..];
        while !rest.is_empty() {
            match self.0.get_ref().write_vectored(rest) {
                Ok(written) => IoSlice::advance_slices(&mut rest, written),
                Err(error) if error.kind() == ErrorKind::WouldBlock => tokio::time::sleep(FULL_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut readable = ready!(self.0.poll_read_ready(cx))?;
            if let Ok(count) = readable.try_io(|socket| socket.get_ref().read(buffer.initialize_unfilled())) {
                buffer.advance(count?);
                // A short read has emptied the socket. The end of the connection stays reported.
                if buffer.remaining() > 0 {
                    readable.clear_ready();
                }
                return Poll::Ready(Ok(()));
            }
        }
    }
}
