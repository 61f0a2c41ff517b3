//! Progress of long commands, on standard error: a spinner on a terminal, and occasional lines in a log.

use std::io::IsTerminal;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

const TICK: Duration = Duration::from_millis(100);
/// A step that ends sooner shows nothing.
const TERMINAL_DELAY: Duration = Duration::from_millis(400);
const LOG_DELAY: Duration = Duration::from_secs(2);
/// A log gets a line this often while the text changes.
const LOG_CHANGED: Duration = Duration::from_secs(5);
/// And this often while it does not, to show that the command is alive.
const LOG_UNCHANGED: Duration = Duration::from_secs(30);

/// A step under way; it ends when this is dropped. A thread shows it, so the step may block.
pub struct Progress {
    text: Arc<Mutex<String>>,
    shown: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Progress {
    /// Begins a step, such as `splitting tenant acme`.
    pub fn begin(what: impl Into<String>) -> Progress {
        Progress::with_detail(what, String::new)
    }

    /// As [`begin`](Self::begin), with a count of the bytes read from a store.
    pub fn reading(what: impl Into<String>, store: &lakebed_blobstore::BlobStore) -> Progress {
        let metrics = store.metrics().clone();
        Progress::with_detail(what, move || {
            format!(": {} read", HumanBytes(metrics.read_bytes()))
        })
    }

    fn with_detail(what: impl Into<String>, detail: impl Fn() -> String + Send + 'static) -> Progress {
        let (text, (stop, stopped)) = (Arc::new(Mutex::new(what.into())), mpsc::channel());
        let shared = text.clone();
        let line = move || shared.lock().unwrap_or_else(PoisonError::into_inner).clone() + &detail();
        let thread = thread::Builder::new()
            .name("progress".to_owned())
            .spawn(move || show(line, &stopped));
        // The command works without it.
        Progress {
            text,
            shown: thread.ok().map(|thread| (stop, thread)),
        }
    }

    /// Replaces the text, unless the new one is empty.
    pub fn set(&self, text: impl AsRef<str>) {
        if !text.as_ref().is_empty() {
            *self.text.lock().unwrap_or_else(PoisonError::into_inner) = text.as_ref().replace('\n', "; ");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.shown.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// Shows `what` while `work` runs.
pub async fn during<T>(what: impl Into<String>, work: impl Future<Output = T>) -> T {
    let _progress = Progress::begin(what);
    work.await
}

/// `done` of `total` bytes.
pub fn share(done: u64, total: u64) -> String {
    let percent = (u128::from(done) * 100)
        .checked_div(total.max(done).into())
        .unwrap_or(100);
    format!(
        "{} of {} ({percent}%)",
        HumanBytes(done),
        HumanBytes(total.max(done))
    )
}

fn show(line: impl Fn() -> String, stopped: &mpsc::Receiver<()>) {
    let (began, mut log, mut spinner) = (Instant::now(), Log::default(), None);
    let is_terminal =
        std::io::stderr().is_terminal() && std::env::var_os("TERM").is_some_and(|term| term != "dumb");
    while stopped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
        if !is_terminal {
            if let Some(line) = log.next(line(), began.elapsed()) {
                eprintln!("{line}");
            }
        } else if began.elapsed() >= TERMINAL_DELAY {
            let spinner = spinner.get_or_insert_with(|| {
                let style = ProgressStyle::with_template("{spinner} {elapsed} {msg}");
                ProgressBar::new_spinner()
                    .with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()))
            });
            spinner.set_message(line());
            spinner.tick();
        }
    }
    if let Some(spinner) = spinner {
        spinner.finish_and_clear();
    }
}

/// The last line that went to a log, and when.
#[derive(Default)]
struct Log(Option<(String, Duration)>);

impl Log {
    fn next(&mut self, text: String, elapsed: Duration) -> Option<String> {
        let due = match &self.0 {
            None => LOG_DELAY,
            Some((last, at)) if *last == text => *at + LOG_UNCHANGED,
            Some((_, at)) => *at + LOG_CHANGED,
        };
        (elapsed >= due).then(|| {
            let line = format!("{text} [{} s]", elapsed.as_secs());
            self.0 = Some((text, elapsed));
            line
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_gets_few_lines_but_never_falls_silent() {
        let mut log = Log::default();
        let text = |second: u64| format!("step {}", second.min(10));
        let lines: Vec<_> = (0..60)
            .filter_map(|second| log.next(text(second), Duration::from_secs(second)))
            .collect();
        assert_eq!(
            lines,
            ["step 2 [2 s]", "step 7 [7 s]", "step 10 [12 s]", "step 10 [42 s]"]
        );
        assert_eq!(
            [share(512, 2048), share(0, 0)],
            ["512 B of 2.00 KiB (25%)", "0 B of 0 B (100%)"]
        );
    }
}
