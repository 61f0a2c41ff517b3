//! Reads of a file whose mount may hang.

use std::io;
use std::sync::Arc;

use tokio::sync::{Mutex, oneshot};

/// Runs one read at a time, with state `S`. A read that hangs cannot be cancelled, so it must not use the runtime's blocking
/// threads: the periodic checks would occupy all of them, and stop the node's disk I/O.
#[derive(Clone, Default)]
pub(crate) struct SerialReader<S>(Arc<Mutex<S>>);

impl<S: Send + 'static> SerialReader<S> {
    pub async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut S) -> T + Send + 'static,
    ) -> io::Result<T> {
        let mut state = self.0.clone().lock_owned().await;
        let (sender, result) = oneshot::channel();
        let thread = std::thread::Builder::new().name("key-reader".to_owned());
        thread.spawn(move || drop(sender.send(read(&mut state))))?;
        result.await.map_err(io::Error::other)
    }
}
