//! `lakebed down`. It sends a request to a socket in the data directory: a stored process ID could be another process's by now.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lakebed_agent::layout;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use crate::cli::DownArgs;
use crate::progress::Progress;

/// In a directory that only the tier's owner can enter.
const SOCKET: &str = "config/up.sock";
const STOP: u8 = b's';
/// How long a process that holds the directory may take to listen.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(35);
/// Longer than `lakebed up` waits for all its children.
const STOP_TIMEOUT: Duration = Duration::from_secs(900);
const POLL: Duration = Duration::from_millis(50);

/// The socket of a running `lakebed up`, which is removed when this is dropped.
pub struct Socket {
    path: PathBuf,
    /// The connections that have asked for the stop.
    waiting: mpsc::Receiver<OwnedFd>,
}

impl Socket {
    /// Cancels `shutdown` on request. The caller holds the directory's lock.
    pub fn listen(directory: &Path, shutdown: CancellationToken) -> anyhow::Result<Socket> {
        let path = directory.join(SOCKET);
        let _ = fs::remove_file(&path);
        let listener =
            UnixListener::bind(&path).with_context(|| format!("cannot listen on {}", path.display()))?;
        let (wait, waiting) = mpsc::channel();
        tokio::spawn(async move {
            loop {
                let Ok((mut stream, _)) = listener.accept().await else {
                    tokio::time::sleep(POLL).await;
                    continue;
                };
                let (shutdown, wait) = (shutdown.clone(), wait.clone());
                tokio::spawn(async move {
                    if stream.read_u8().await.is_ok_and(|request| request == STOP) {
                        let _ = stream.as_fd().try_clone_to_owned().map(|copy| wait.send(copy));
                        shutdown.cancel();
                        // The connection closes with the runtime, after the directory and the ports are released.
                        let _ = stream.read_u8().await;
                    }
                });
            }
        });
        Ok(Socket { path, waiting })
    }

    /// Makes each `lakebed down` that waits fail with this error. Returns whether there was one.
    pub fn report(&self, error: &str) -> bool {
        let tell = |it| std::os::unix::net::UnixStream::from(it).write_all(error.as_bytes());
        self.waiting.try_iter().map(tell).filter(Result::is_ok).count() > 0
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Succeeds once the tier is not running, unless its stop has left commits or branches out of the store.
pub async fn run(args: DownArgs, as_json: bool) -> anyhow::Result<()> {
    let directory = layout::directory(args.dir.as_deref())?;
    layout::read(&directory)?;
    let shown = directory.display();
    let mut error = String::new();
    let was_running = stop(&directory, &mut error)
        .await
        .with_context(|| format!("cannot stop `lakebed up` in {shown}"))?;
    ensure!(error.is_empty(), "`lakebed up` has stopped, but {error}");
    match (as_json, was_running) {
        (true, _) => println!(
            "{}",
            json!({ "dir": shown.to_string(), "was_running": was_running })
        ),
        (false, true) => eprintln!("stopped; the data stays in {shown}"),
        (false, false) => eprintln!("`lakebed up` is not running in {shown}"),
    }
    Ok(())
}

async fn stop(directory: &Path, error: &mut String) -> anyhow::Result<bool> {
    let (_progress, deadline) = (Progress::begin("stopping"), Instant::now() + LISTEN_TIMEOUT);
    let mut stream = loop {
        match UnixStream::connect(directory.join(SOCKET)).await {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {}
            connected => break connected?,
        }
        if !is_held(directory)? {
            return Ok(false);
        }
        ensure!(
            Instant::now() < deadline,
            "it does not accept the request, and may be of an earlier release; stop it with Ctrl-C or SIGTERM"
        );
        tokio::time::sleep(POLL).await;
    };
    // Both calls fail only because the process has ended.
    let _ = stream.write_u8(STOP).await;
    let closed = tokio::time::timeout(STOP_TIMEOUT, stream.read_to_string(error)).await;
    ensure!(closed.is_ok(), "it is still stopping; see `lakebed logs`");
    // Only a process that is killed leaves its socket behind.
    let again = UnixStream::connect(directory.join(SOCKET)).await;
    if again.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
        "it was killed first, so object storage may lack the newest commits; keep the data directory"
            .clone_into(error);
    }
    Ok(true)
}

fn is_held(directory: &Path) -> io::Result<bool> {
    let lock = match File::open(directory.join("lock")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        lock => lock?,
    };
    match lock.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_kill_during_the_stop_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join(SOCKET);
        fs::create_dir(socket.parent().unwrap()).unwrap();
        for is_killed in [false, true] {
            let listener = UnixListener::bind(&socket).unwrap();
            let up = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert_eq!(stream.read_u8().await.unwrap(), STOP);
                if !is_killed {
                    fs::remove_file(&socket).unwrap();
                }
                drop(listener);
            };
            let mut error = String::new();
            let ((), was_running) = tokio::join!(up, stop(directory.path(), &mut error));
            assert!(was_running.unwrap());
            assert_eq!(error.contains("was killed"), is_killed, "{error}");
        }
    }
}
