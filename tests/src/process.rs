//! A process of the program under test.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use lakebed_pgtest::wait_until;
use lakebed_s3test::CREDENTIALS;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::faults::Faults;
use crate::{build_dir, http};

/// Killed when dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
    /// Address of its service.
    pub address: String,
    /// Address of its admin pages.
    pub admin: String,
}

/// A process that has yet to report its addresses.
pub(crate) struct Starting(Process);

impl Starting {
    /// The process, without its addresses. It may never serve.
    pub(crate) fn without_waiting(self) -> Process {
        self.0
    }

    /// Waits until it serves. If it exits instead, returns its status and the end of its log.
    pub(crate) fn ready(self) -> Result<Process, String> {
        let Starting(mut process) = self;
        let out = process.child.stdout.take().expect("its output");
        let mut line = String::new();
        BufReader::new(out).read_line(&mut line).expect("a line");
        let Ok(ready) = serde_json::from_str::<Value>(&line) else {
            let (status, name) = (process.child.wait().expect("its end"), &process.name);
            return Err(format!(
                "{name} ended at its start: {status}\n{}",
                tail(&process.log)
            ));
        };
        let text = |key: &str| ready[key].as_str().expect("an address").to_owned();
        (process.address, process.admin) = (text("address"), text("admin"));
        Ok(process)
    }
}

impl Process {
    /// Starts `lakebed` and waits until it says that it serves.
    pub fn start(name: &str, arguments: &[String], log: &Path) -> Process {
        Process::start_with(name, arguments, log, None)
    }

    /// As [`Process::start`], with faults.
    pub fn start_with(name: &str, arguments: &[String], log: &Path, faults: Option<&Faults>) -> Process {
        match Process::try_start(name, arguments, log, faults) {
            Ok(process) => process,
            Err(why) => panic!("{why}"),
        }
    }

    /// As [`Process::start`]; how it ended and its log's end when it does not come to serve.
    pub fn try_start(
        name: &str,
        arguments: &[String],
        log: &Path,
        faults: Option<&Faults>,
    ) -> Result<Process, String> {
        Process::try_start_from(&build_dir(), name, arguments, log, faults)
    }

    /// As [`Process::try_start`], with the program in another directory.
    pub fn try_start_from(
        programs: &Path,
        name: &str,
        arguments: &[String],
        log: &Path,
        faults: Option<&Faults>,
    ) -> Result<Process, String> {
        Process::spawn(
            Command::new(programs.join("lakebed")),
            name,
            arguments,
            log,
            faults,
        )
        .ready()
    }

    /// Starts it without waiting. It is stopped when the calling thread ends, so concurrent starts cannot use threads.
    pub(crate) fn spawn(
        mut command: Command,
        name: &str,
        arguments: &[String],
        log: &Path,
        faults: Option<&Faults>,
    ) -> Starting {
        let file = File::options()
            .create(true)
            .append(true)
            .open(log)
            .expect("a log file");
        command.args(arguments).arg("--stop-with-parent");
        command.envs(CREDENTIALS);
        command.envs(faults.into_iter().flat_map(Faults::environment));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(file);
        let child = command
            .spawn()
            .unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Starting(Process {
            name: name.to_owned(),
            child,
            log: log.to_owned(),
            address: String::new(),
            admin: String::new(),
        })
    }

    /// Process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("a signal");
    }

    /// `kill -9`, and waits for its end.
    pub fn kill(mut self) {
        self.signal(Signal::KILL);
        self.child.wait().expect("its end");
    }

    /// Stops it in order.
    pub fn stop(mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait()
    }

    /// Freezes it, as an overloaded machine would.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        // The other threads keep serving until the one that takes the signal has had a processor.
        wait_until("the process to stop", || {
            let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
            !status.contains("State:\tR") && !status.contains("State:\tS")
        });
    }

    /// Thaws it.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends a signal to it and all its descendants, as if their host had failed or come back.
    pub fn signal_host(&self, signal: Signal) {
        // Each is stopped before its children are listed, so that none escapes or sees another die.
        let (mut all, mut next) = (vec![Pid::from_child(&self.child)], 0);
        while let Some(&pid) = all.get(next) {
            let _ = kill_process(pid, Signal::STOP);
            let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()))
                .into_iter()
                .flatten()
                .flatten();
            let children: String = threads
                .map(|thread| fs::read_to_string(thread.path().join("children")).unwrap_or_default())
                .collect();
            all.extend(
                children
                    .split_whitespace()
                    .filter_map(|child| Pid::from_raw(child.parse().ok()?)),
            );
            next += 1;
        }
        for pid in all.into_iter().rev() {
            let _ = kill_process(pid, signal);
        }
    }

    /// Waits for its end.
    pub fn wait(&mut self) -> ExitStatus {
        let what = format!("{} to end\n{}", self.name, tail(&self.log));
        let mut status = None;
        wait_until(&what, || {
            status = self.child.try_wait().expect("its state");
            status.is_some()
        });
        status.expect("its end")
    }

    /// Whether it still runs.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// What its `/v1/status` tells.
    pub fn status(&self) -> Value {
        self.admin("/v1/status")
    }

    /// What it tells at a path of its admin page.
    pub fn admin(&self, path: &str) -> Value {
        let body = http::get(&self.admin, path);
        serde_json::from_str(&body).unwrap_or_else(|error| panic!("{}: {error}: {body}", self.name))
    }

    /// Starts a pass of a safekeeper's scrubber; its number.
    pub fn scrub(&self) -> u64 {
        let (code, body) = http::post(&self.admin, "/v1/scrub");
        assert_eq!(code, 202, "{}: {body}", self.name);
        let answer: Value = serde_json::from_str(&body).expect("JSON");
        answer["pass"].as_u64().expect("a number")
    }

    /// Status code and text of its `/healthz`.
    pub fn health(&self) -> (u16, String) {
        http::answer(&self.admin, "/healthz")
    }

    /// Status code and text of its `/readyz`.
    pub fn readiness(&self) -> (u16, String) {
        http::answer(&self.admin, "/readyz")
    }

    /// Whether its `/readyz?serving` passes.
    pub fn is_serving(&self) -> bool {
        http::answer(&self.admin, "/readyz?serving").0 == 200
    }

    /// Status code and body of what a `PUT` at a path of its admin page answers.
    pub fn put(&self, path: &str, body: &str) -> (u16, String) {
        http::put(&self.admin, path, body)
    }

    /// Its metrics.
    pub fn metrics(&self) -> String {
        http::get(&self.admin, "/metrics")
    }

    /// Its log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- end of the log of {}\n{}", self.name, tail(&self.log));
        }
    }
}

/// The last lines of a log.
pub fn tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(15)..].join("\n")
}
