//! The dedicated thread of a timeline that has a proposer.
//!
//! The streams, the owner and the disk share one single-threaded runtime, so a commit never waits for another thread to
//! wake, and a flush blocks only this timeline. An idle timeline has no thread.

use std::task::Poll;

use lakebed_proto::stream::first::go_first;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::Owner;
use crate::write::propose::ProposerStream;

/// Moves the owner to a new thread, and returns it when the last stream has ended. `None` if the timeline has stopped.
pub(super) async fn run(owner: Owner, first: ProposerStream, shutdown: CancellationToken) -> Option<Owner> {
    // The owner is sent only once the thread exists, so that a failure to spawn does not drop it.
    let (send_owner, received) = oneshot::channel::<Owner>();
    let (return_owner, returned) = oneshot::channel();
    let span = tracing::Span::current();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let spawned = runtime.and_then(|runtime| {
        let thread = std::thread::Builder::new().name("timeline".to_owned());
        thread.spawn(move || {
            go_first();
            // Entered once: entering it at each poll would cost more than many polls do.
            let _entered = span.enter();
            let serve = async move { received.await.ok()?.serve(first, &shutdown).await };
            // Spawned, because the runtime polls for I/O before each wake of the future in `block_on`.
            let _ = return_owner.send(runtime.block_on(async { tokio::spawn(serve).await.ok().flatten() }));
        })
    });
    if let Err(error) = spawned {
        tracing::error!(%error, "rejected a proposer: no thread is available to serve it");
        return Some(owner);
    }
    let _ = send_owner.send(owner);
    returned.await.ok().flatten()
}

/// Runs this thread's ready tasks, without the system call that [`tokio::task::yield_now`] causes.
pub(super) async fn yield_without_polling_io() {
    let mut yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
