//! A role as a child process: started, watched, started again, stopped.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use lakebed_fs::log_files;
use lakebed_input::rfc3339;
use lakebed_proto::health::is_host_failure;
use lakebed_proto::reason::{Failure, Reason};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, Lines, Take};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::error::Elapsed;
use tokio_util::sync::CancellationToken;

use crate::exit_report;
use crate::spawner::spawn;

/// How long a daemon may take until it serves.
pub const READY: Duration = Duration::from_secs(120);
/// How long it may take to end.
const END: Duration = Duration::from_secs(45);
/// The same for a compute, which saves its unlogged tables and gives up by itself when that stalls.
pub const COMPUTE_END: Duration = Duration::from_secs(600);
/// Pause before one that died is started again.
const AGAIN: Duration = Duration::from_secs(1);
/// Limits the wait for an exit report, in case a descendant of a killed child keeps the pipe open.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
const MAX_LOG_BYTES: u64 = 1 << 20;

/// The variables that a compute still gets after [`hide_environment_from_computes`], by their beginning.
const HARMLESS_VARIABLES: &str =
    "PATH LANG LC_ LOCPATH LOCALE_ARCHIVE LD_ TZ TMPDIR SSL_CERT_ KRB5 POSTGIS_ PROJ_ LAKEBED_";
static HIDES_ENVIRONMENT: AtomicBool = AtomicBool::new(false);

/// For a process that holds the secrets of other roles, such as a bucket's: a superuser can read its compute's environment.
pub fn hide_environment_from_computes() {
    HIDES_ENVIRONMENT.store(true, Ordering::SeqCst);
}

/// What a role says when it serves.
#[derive(Clone, Debug, Deserialize)]
pub struct Ready {
    /// Of its admin pages.
    pub admin: String,
    /// For the operator.
    #[serde(default)]
    pub notices: Vec<String>,
}

/// How a child is started.
#[derive(Clone, Debug)]
pub struct Recipe {
    /// For people.
    pub name: String,
    /// Arguments of this program.
    pub arguments: Vec<String>,
    /// Where its standard error goes.
    pub log: PathBuf,
    /// Added to its environment.
    pub environment: Vec<(&'static str, String)>,
}

/// A child that serves.
#[derive(Debug)]
pub struct Running {
    child: Child,
    output: Lines<BufReader<Take<ChildStdout>>>,
    name: String,
    log: PathBuf,
    /// The log's length before this child.
    log_start: u64,
    /// What it said.
    pub ready: Ready,
}

impl Recipe {
    /// Starts it and waits until it serves.
    ///
    /// # Errors
    /// It ends before that, or takes too long: the error says what its log says.
    pub async fn start(&self) -> anyhow::Result<Running> {
        self.start_unless(&CancellationToken::new(), None).await
    }

    /// As [`Recipe::start`], but kills the child if `cancel` comes before it serves.
    pub(crate) async fn start_unless(
        &self,
        cancel: &CancellationToken,
        input: Option<Vec<u8>>,
    ) -> anyhow::Result<Running> {
        let program = std::env::current_exe().context("finding this program")?;
        let log = File::options().create(true).append(true).open(&self.log);
        let log = log.with_context(|| format!("opening {}", self.log.display()))?;
        let log_start = log.metadata().map_or(0, |log| log.len());
        // After an upgrade the file is gone, and children must be of this release all the same.
        let mut command = Command::new(if program.exists() {
            &program
        } else {
            Path::new("/proc/self/exe")
        });
        command.arg0(&program);
        if HIDES_ENVIRONMENT.load(Ordering::SeqCst)
            && self.arguments.first().is_some_and(|it| it == "compute")
        {
            let is_harmless = |name: &str| HARMLESS_VARIABLES.split(' ').any(|it| name.starts_with(it));
            let kept = std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_harmless));
            command.env_clear().envs(kept).env_remove("LAKEBED_TOKEN");
        }
        command
            .envs(self.environment.iter().cloned())
            .env_remove(crate::layout::PASSWORD_VARIABLE)
            .args(&self.arguments)
            .arg("--stop-with-parent")
            .stdin(input.as_ref().map_or_else(Stdio::null, |_| Stdio::piped()))
            .stdout(Stdio::piped())
            .stderr(log)
            // A Ctrl-C at the terminal is for the parent, which stops its children in order.
            .process_group(0);
        let mut child = spawn(command)
            .await
            .with_context(|| format!("starting {}", self.name))?;
        if let Some((mut pipe, input)) = child.stdin.take().zip(input) {
            tokio::spawn(async move { pipe.write_all(&input).await });
        }
        let out = child.stdout.take().context("its standard output")?;
        let mut output = BufReader::new(out.take(MAX_OUTPUT_BYTES)).lines();
        let ready = ready_line(&mut output, READY);
        let Some(line) = cancel.run_until_cancelled(ready).await else {
            let _ = child.kill().await;
            bail!(
                "the start of {} was cancelled; see {}",
                self.name,
                self.log.display()
            );
        };
        let line = match line {
            Ok(line) => line.with_context(|| format!("reading from {}", self.name))?,
            Err(_) => {
                let _ = child.kill().await;
                bail!(
                    "{} was not ready after {READY:?}; see {}",
                    self.name,
                    self.log.display()
                );
            }
        };
        let reported = line.as_deref().and_then(exit_report::parse);
        let (Some(line), None) = (line, reported) else {
            let status = child.wait().await?;
            let message = last_message(&self.log, log_start);
            let reason = match reported {
                Some(reason) => reason,
                // An older release, or a failure before `main`. After a signal, the log ends with an unrelated line.
                None if status.code().is_some() && is_host_failure(&message) => Reason::HostFailure,
                None => Reason::Unspecified,
            };
            bail!(reason.error(format!("{} failed to start ({status}): {message}", self.name)));
        };
        let ready = serde_json::from_str(&line)
            .with_context(|| format!("unexpected output from {}: `{line}`", self.name))?;
        Ok(Running {
            child,
            output,
            name: self.name.clone(),
            log: self.log.clone(),
            log_start,
            ready,
        })
    }

    /// Keeps it running until `stop`, then stops it. Says when it dies, and returns the error of its stop.
    pub async fn keep(self, mut running: Running, stop: CancellationToken) -> Option<String> {
        loop {
            tokio::select! {
                () = stop.cancelled() => return running.stop_for_error(END).await,
                ended = running.ended() => {
                    eprintln!("{} exited ({ended}); restarting it", self.name);
                }
            }
            loop {
                tokio::select! {
                    () = stop.cancelled() => {
                        return Some(format!("{} was not running, so keep the data directory; its log says why", self.name));
                    }
                    () = tokio::time::sleep(AGAIN) => {}
                }
                match self.start().await {
                    Ok(again) => {
                        running = again;
                        break;
                    }
                    Err(error) => eprintln!("{error:#}"),
                }
            }
        }
    }
}

impl Running {
    pub(crate) fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Waits for its end; says how it ended and why.
    pub async fn ended(&mut self) -> String {
        match self.child.wait().await {
            Ok(status) if status.success() => status.to_string(),
            Ok(status) => format!("{status}: {}", last_message(&self.log, self.log_start)),
            Err(error) => error.to_string(),
        }
    }

    /// As [`Running::ended`], with the reason from its exit report.
    pub(crate) async fn failed(&mut self) -> Failure {
        let message = self.ended().await;
        let reported = match tokio::time::timeout(REPORT_TIMEOUT, self.output.next_line()).await {
            Ok(Ok(Some(line))) => exit_report::parse(&line),
            _ => None,
        };
        reported.unwrap_or_default().error(message)
    }

    /// Stops it in order; kills it when that takes too long.
    pub async fn stop(self, timeout: Duration) {
        self.stop_and_read(timeout).await;
    }

    /// As [`Running::stop`], and returns the last line that it prints.
    pub(crate) async fn stop_and_read(mut self, timeout: Duration) -> String {
        let mut output = self.output;
        let reader = tokio::spawn(async move {
            let mut last = String::new();
            while let Ok(Some(line)) = output.next_line().await {
                last = line;
            }
            last
        });
        terminate(&mut self.child, &self.name, timeout).await;
        let read = tokio::time::timeout(REPORT_TIMEOUT, reader).await;
        read.ok().and_then(Result::ok).unwrap_or_default()
    }

    async fn stop_for_error(mut self, timeout: Duration) -> Option<String> {
        let has_succeeded = terminate(&mut self.child, &self.name, timeout).await;
        (!has_succeeded).then(|| {
            format!(
                "{} failed: {}",
                self.name,
                last_message(&self.log, self.log_start)
            )
        })
    }
}

/// Whether it exited successfully.
async fn terminate(child: &mut Child, name: &str, timeout: Duration) -> bool {
    if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)) {
        let _ = kill_process(pid, Signal::TERM);
    }
    let Ok(status) = tokio::time::timeout(timeout, child.wait()).await else {
        eprintln!("{name} did not stop within {timeout:?}; killing it");
        let _ = child.kill().await;
        return false;
    };
    status.is_ok_and(|status| status.success())
}

/// A compute prints an empty line to get more time: to rebuild indexes, or to wait for a rebooting safekeeper and stop cleanly.
async fn ready_line(
    lines: &mut Lines<BufReader<impl AsyncRead + Unpin>>,
    mut limit: Duration,
) -> Result<std::io::Result<Option<String>>, Elapsed> {
    loop {
        match tokio::time::timeout(limit, lines.next_line()).await? {
            Ok(Some(line)) if line.is_empty() => limit = 2 * COMPUTE_END,
            line => return Ok(line),
        }
    }
}

/// The error that a child has logged since `start`, or else its last message. Either may span lines.
fn last_message(log: &Path, start: u64) -> String {
    let text = log_files::tail(log, start, MAX_LOG_BYTES);
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    // Ordinary log lines begin with a timestamp.
    let is_log_line = |line: &str| line.split(' ').next().and_then(rfc3339::parse).is_some();
    // Its tasks may still log while it exits, so its error or panic need not come last.
    let is_fatal = |line: &str| line.starts_with("error: ") || line.starts_with("thread 'main'");
    let error = lines.iter().rposition(|line| is_fatal(line));
    let Some(first) = error.or_else(|| lines.iter().rposition(|line| is_log_line(line))) else {
        return (*lines.last().unwrap_or(&"its log has no message")).to_owned();
    };
    let more = lines[first + 1..].iter().take_while(|line| !is_log_line(line));
    let message = lines[first..=first + more.count()].join("\n");
    message.trim_start_matches("error: ").to_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[tokio::test]
    async fn only_a_compute_that_announces_its_stop_outlasts_the_limit() {
        let ((_hung, silent), (mut stopping, announced)) = (tokio::io::duplex(1), tokio::io::duplex(1));
        stopping.write_all(b"\n").await.unwrap();
        let [mut silent, mut announced] = [silent, announced].map(|out| BufReader::new(out).lines());
        let (ended, ()) = tokio::join!(ready_line(&mut announced, Duration::ZERO), async {
            assert!(ready_line(&mut silent, Duration::from_millis(20)).await.is_err());
            drop(stopping);
        });
        assert!(matches!(ended, Ok(Ok(None))), "{ended:?}");
    }

    #[test]
    fn only_the_end_of_a_log_is_read() {
        let log = tempfile::NamedTempFile::new().unwrap();
        log.as_file().write_all_at(b"\nerror: full\n", 1 << 40).unwrap();
        assert_eq!(last_message(log.path(), 0), "full");
    }

    #[test]
    fn a_child_is_quoted_with_its_own_error_whatever_it_logs_afterwards() {
        let (earlier, info) = (
            "error: an earlier run\n",
            "2027-01-04T09:33:40.396417Z  INFO retrying",
        );
        let log = tempfile::NamedTempFile::new().unwrap();
        for (own, expected) in [
            (
                format!("{info}\nerror: refused\n  {info}\n{info}\n"),
                format!("refused\n  {info}"),
            ),
            (format!("{info}\npanicked\n"), format!("{info}\npanicked")),
            (
                format!("thread 'main' panicked\n{info}\n"),
                "thread 'main' panicked".to_owned(),
            ),
            (String::new(), "its log has no message".to_owned()),
        ] {
            std::fs::write(log.path(), format!("{earlier}{own}")).unwrap();
            assert_eq!(last_message(log.path(), earlier.len() as u64), expected);
        }
        std::fs::write(log.path(), "error: rotated\n").unwrap();
        assert_eq!(last_message(log.path(), 1000), "rotated");
    }
}
