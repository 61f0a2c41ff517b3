//! `lakebed up --detach`: a launcher runs the same command in a new session, and waits until that is ready.
//!
//! The background process writes to the launcher's output until then. Its standard input is a socket, on which it sends the
//! launcher's exit code.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, bail};
use tokio_util::sync::CancellationToken;

use crate::exit_code::Reported;

/// Starts the background process, and blocks until it is ready or has failed.
pub fn launch() -> anyhow::Result<()> {
    let (mut ours, theirs) = UnixStream::pair()?;
    let mut child = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .arg("--detached")
        .stdin(OwnedFd::from(theirs))
        .spawn()
        .context("cannot start the background process")?;
    let mut code = [0];
    if ours.read_exact(&mut code).is_err() {
        let status = child.wait()?;
        // With 1, it has printed the cause.
        if status.code() != Some(1) {
            bail!("`lakebed up` stopped before it was ready ({status})");
        }
        code = [1];
    }
    match code {
        [0] => Ok(()),
        [code] => Err(Reported(code).into()),
    }
}

/// The background process's connection to the command that waits for it.
pub struct Launcher {
    socket: UnixStream,
    is_released: Arc<AtomicBool>,
}

impl Launcher {
    /// Also leaves the terminal's session, so that its signals reach only the launcher.
    pub fn connect() -> anyhow::Result<Launcher> {
        rustix::process::setsid().context("cannot leave the terminal's session")?;
        let socket = io::stdin().as_fd().try_clone_to_owned()?.into();
        redirect(libc::STDIN_FILENO, &File::open("/dev/null")?)?;
        Ok(Launcher {
            socket,
            is_released: Arc::default(),
        })
    }

    /// Makes Ctrl-C during the start stop the tier.
    pub fn cancel_if_interrupted(&self, shutdown: CancellationToken) -> io::Result<()> {
        let (mut socket, is_released) = (self.socket.try_clone()?, self.is_released.clone());
        std::thread::spawn(move || {
            if socket.read_exact(&mut [0]).is_err() && !is_released.load(Ordering::SeqCst) {
                shutdown.cancel();
            }
        });
        Ok(())
    }

    /// Sends all further output to `log`, and makes the launcher exit with `code`.
    pub fn release(mut self, log: &Path, code: u8) -> anyhow::Result<()> {
        let file = super::logs::open_for_appending(log)?;
        io::stdout().flush()?;
        redirect(libc::STDOUT_FILENO, &file)?;
        redirect(libc::STDERR_FILENO, &file)?;
        self.is_released.store(true, Ordering::SeqCst);
        self.socket
            .write_all(&[code])
            .context("the start was interrupted")
    }
}

/// Ends the wait of `systemctl start`, which is the launcher of a service (sd_notify(3)).
pub fn notify_service_manager() {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let address = match name.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&name),
    };
    if let Err(error) = address.and_then(|to| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &to)) {
        eprintln!("warning: cannot notify the service manager: {error}");
    }
}

fn redirect(standard_stream: libc::c_int, to: &File) -> io::Result<()> {
    // SAFETY: `to` is open, and the standard stream, which no Rust value owns, is replaced atomically.
    match unsafe { libc::dup2(to.as_raw_fd(), standard_stream) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
