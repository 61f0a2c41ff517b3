//! The sidecar's end of a connection from the shim.
//!
//! A Unix socket reports that it is writable each time that its peer reads. Tokio's own stream would be woken by that after
//! every response, so this one is registered for reading only.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, Interest, ReadBuf};

pub(super) struct Connection(AsyncFd<UnixStream>);

impl Connection {
    pub(super) fn new(stream: tokio::net::UnixStream) -> io::Result<Connection> {
        let stream = stream.into_std()?;
        // SAFETY: the stream owns its descriptor, and is never replaced.
        Ok(Connection(unsafe {
            AsyncFd::register_with_interest(stream, Interest::READABLE)
        }?))
    }

    /// The socket holds one response at a time, for which even the smallest buffer has room.
    pub(super) fn send(&self, frame: &[u8]) -> io::Result<()> {
        self.0.get_ref().write_all(frame)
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
