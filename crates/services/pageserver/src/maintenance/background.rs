//! Work that readers must not notice: merges, as long as there are not too many layers to read from.
//!
//! It runs on threads that leave the processor to any other that wants it ([`NICE`]), a slice of work on each: a thread
//! cannot get its priority back without a privilege, and starting one costs little beside a slice. Where all processors are
//! busy it hardly gets on, so anything that others may wait for must run [`at_normal_priority`].

use std::cell::Cell;
use std::sync::{LazyLock, mpsc};
use std::thread;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Nice value of such a thread, the last: of a processor that another thread wants as well it gets a seventieth
/// (`sched(7)`).
const NICE: i32 = 19;

type Job = Box<dyn FnOnce() + Send>;

/// A thread of normal priority. Each background thread queues at most one job for it.
static HELPER: LazyLock<mpsc::Sender<Job>> = LazyLock::new(|| {
    let (sender, jobs) = mpsc::channel::<Job>();
    let serve = move || jobs.into_iter().for_each(|job| job());
    if let Err(error) = thread::Builder::new()
        .name("background-help".to_owned())
        .spawn(serve)
    {
        tracing::warn!(%error, "cannot start a helper thread; compactions may delay reads");
    }
    sender
});

thread_local! {
    static IS_BACKGROUND: Cell<bool> = const { Cell::new(false) };
}

/// Runs what reads and writes files and computes, where it takes nobody's time. It goes on when nobody waits for it any
/// more.
///
/// # Errors
/// It panicked, or there is no thread for it; in words.
pub async fn run<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    // Started here, because a thread inherits the priority of its parent.
    LazyLock::force(&HELPER);
    let (done, result) = oneshot::channel();
    let (runtime, span) = (Handle::current(), tracing::Span::current());
    let body = move || {
        let _runtime = runtime.enter();
        let _span = span.enter();
        IS_BACKGROUND.set(true);
        let lowered = rustix::process::setpriority_process(None, NICE);
        if let Err(error) = lowered {
            tracing::debug!(%error, "could not lower the priority of a background thread");
        }
        // Nobody waits for it when its timeline is gone.
        let _ = done.send(work());
    };
    // The kernel keeps 15 bytes of a thread's name.
    let thread = thread::Builder::new().name("background".to_owned()).spawn(body);
    thread.map_err(|error| format!("{name}: cannot start a thread: {error}"))?;
    result.await.map_err(|_| format!("{name} panicked"))
}

/// Runs `work` to its end, but not on a background thread, which could be starved while it holds a lock.
pub fn at_normal_priority(work: impl FnOnce() + Send + 'static) {
    if !IS_BACKGROUND.get() {
        return work();
    }
    let (running, ended) = mpsc::channel::<()>();
    let job: Job = Box::new(move || {
        work();
        drop(running);
    });
    if let Err(mpsc::SendError(job)) = HELPER.send(job) {
        job();
    }
    let _ = ended.recv();
}

/// Leaves the processor to whoever waits for it. Such work calls this every hundred microseconds or so: however low its
/// priority, a thread that computes without asking the kernel for anything may go on until the timer's next tick, which is
/// up to 10 ms.
pub fn give_way() {
    thread::yield_now();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn it_has_a_lower_priority_and_tells_what_became_of_it() {
        let here = rustix::process::getpriority_process(None).unwrap();
        let there = run("looking", || rustix::process::getpriority_process(None).unwrap()).await;
        assert_eq!(there, Ok(NICE));
        assert_eq!(
            rustix::process::getpriority_process(None),
            Ok(here),
            "others keep theirs"
        );
        let panicked: Result<(), String> = run("failing", || panic!("as it should")).await;
        assert_eq!(panicked, Err("failing panicked".to_owned()));
        let on_the_runtime = run("waiting", || Handle::current().block_on(async { 7 })).await;
        assert_eq!(on_the_runtime, Ok(7));
    }

    #[tokio::test]
    async fn work_that_others_wait_for_keeps_the_normal_priority() {
        let priority = || rustix::process::getpriority_process(None).unwrap();
        let seen = run("evicting", move || {
            let (sender, seen) = mpsc::channel();
            at_normal_priority(move || sender.send(priority()).unwrap());
            seen.try_recv()
        });
        assert_eq!(seen.await, Ok(Ok(priority())));
    }
}
