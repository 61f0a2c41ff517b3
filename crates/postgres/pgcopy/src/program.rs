//! Runs client programs such as `pg_dump`, with their input and output in pipes.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

/// A program without this process's environment, which holds credentials, and whose `PG*` variables would redirect it.
pub fn isolated(program: &Path, directory: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("LC_ALL", "C").env("HOME", "/nonexistent");
    command.envs(std::env::var_os("LD_LIBRARY_PATH").map(|path| ("LD_LIBRARY_PATH", path)));
    command.current_dir(directory);
    command
}

/// A process, which is killed when it is dropped, and its pipes.
pub type Spawned = (Child, ChildStdin, ChildStdout, ChildStderr);

/// Starts a program.
///
/// # Errors
/// It cannot be executed.
pub fn spawn(command: &mut Command) -> anyhow::Result<Spawned> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = command.kill_on_drop(true).spawn();
    let mut child =
        child.with_context(|| format!("cannot run {}", command.as_std().get_program().display()))?;
    let pipes = child
        .stdin
        .take()
        .zip(child.stdout.take())
        .zip(child.stderr.take());
    let ((stdin, stdout), stderr) = pipes.context("no pipes")?;
    Ok((child, stdin, stdout, stderr))
}

/// Writes and closes a program's input.
///
/// # Errors
/// None, because a program that stops reading says why. The result suits `try_join!`.
pub async fn feed(mut stdin: ChildStdin, input: &[u8]) -> anyhow::Result<()> {
    let _ = stdin.write_all(input).await;
    Ok(())
}

/// Reads a pipe to its end.
///
/// # Errors
/// It has more than `limit` bytes. The message then ends with `advice`.
pub async fn read(pipe: impl AsyncRead + Unpin, limit: u64, advice: &str) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.take(limit + 1).read_to_end(&mut bytes).await?;
    ensure!(
        bytes.len() as u64 <= limit,
        "the schema is larger than {limit} bytes{advice}"
    );
    Ok(bytes)
}
