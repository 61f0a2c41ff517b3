//! `lakebed logs`: the log files in the directory of `lakebed up`, whether or not it runs. While it does, and for a cluster,
//! the log of one branch or endpoint comes from [`crate::client::logs`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use lakebed_agent::layout;
use lakebed_agent::target::Target;
use lakebed_agent::tenant::TENANT;
use lakebed_fs::beneath::{Beneath, is_unavailable};
use lakebed_pghost::server_log::{COLLECTED, STANDARD_ERROR, collected, is_compressed};
use serde_json::json;

use crate::cli::LogsArgs;
use crate::client::logs::{self as remote, EndpointLog, print_line};
use crate::output::invalid;

const POLL: Duration = Duration::from_millis(250);
/// The files are most needed when the tier does not respond.
const TIER_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer line is printed in parts.
const MAX_LINE_BYTES: u64 = 1 << 20;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Log {
    is_compute: bool,
    source: String,
    /// Postgres's own log comes after its sidecar's.
    is_postgres: bool,
    /// Orders the files of one Postgres.
    rank: usize,
    directory: PathBuf,
    file: PathBuf,
}

impl Log {
    fn open(&self) -> io::Result<File> {
        if !self.is_postgres {
            return File::open(self.directory.join(&self.file));
        }
        let home = Beneath::open(&self.directory)?;
        match home.file(&self.file) {
            // Earlier releases created it as root.
            Err(_) if self.file == Path::new(STANDARD_ERROR) => home.of_user(0).file(&self.file),
            opened => opened,
        }
    }

    fn is_of(&self, wanted: &str) -> bool {
        self.source == wanted
            || match self.is_compute {
                true => wanted.split_once('/') == Some((TENANT, self.source.as_str())),
                false => self.source.split('-').next() == Some(wanted),
            }
    }
}

pub(super) fn open_for_appending(log: &Path) -> anyhow::Result<File> {
    let file = File::options().create(true).append(true).open(log);
    file.with_context(|| format!("cannot open {}", log.display()))
}

fn list(directory: &Path) -> io::Result<BTreeSet<Log>> {
    let mut logs = BTreeSet::new();
    for entry in fs::read_dir(directory.join("log"))? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str().and_then(|name| name.strip_suffix(".log")) else {
            continue;
        };
        let compute = name.strip_prefix("compute-");
        let log = |is_postgres, rank, directory, file| Log {
            is_compute: compute.is_some(),
            source: compute.unwrap_or(name).trim_start_matches('+').replace('@', "/"),
            is_postgres,
            rank,
            directory,
            file,
        };
        logs.insert(log(false, 0, directory.join("log"), entry.file_name().into()));
        if let Some(compute) = compute {
            let home = Target::new(TENANT, compute).directory(&directory.join("computes"));
            logs.insert(log(true, 0, home.clone(), STANDARD_ERROR.into()));
            let files = match Beneath::open(&home) {
                Err(error) if is_unavailable(&error) => continue,
                opened => collected(&opened?)?,
            };
            for (rank, (name, _)) in (1..).zip(files) {
                logs.insert(log(true, rank, home.clone(), Path::new(COLLECTED).join(name)));
            }
        }
    }
    Ok(logs)
}

/// How far a file has been printed.
#[derive(Default)]
struct Cursor {
    inode: u64,
    offset: u64,
}

impl Cursor {
    /// The last `limit` complete lines since the previous call.
    fn read(&mut self, mut file: File, limit: usize) -> io::Result<VecDeque<String>> {
        let mut lines = VecDeque::new();
        if is_compressed(&file) {
            return Ok(lines);
        }
        let found = file.metadata()?;
        if found.ino() != self.inode || found.len() < self.offset {
            (self.inode, self.offset) = (found.ino(), 0);
        }
        file.seek(SeekFrom::Start(self.offset))?;
        let mut reader = BufReader::new(file.take(found.len() - self.offset));
        loop {
            let mut line = Vec::new();
            let length = reader
                .by_ref()
                .take(MAX_LINE_BYTES)
                .read_until(b'\n', &mut line)? as u64;
            if line.pop_if(|last| *last == b'\n').is_none() && length < MAX_LINE_BYTES {
                return Ok(lines);
            }
            self.offset += length;
            lines.push_back(String::from_utf8_lossy(&line).into_owned());
            if lines.len() > limit {
                lines.pop_front();
            }
        }
    }
}

/// Prints the last `limit` new lines of each log. The files of one Postgres count as one log.
fn print(
    logs: &[Log],
    cursors: &mut BTreeMap<PathBuf, Cursor>,
    limit: usize,
    as_json: bool,
) -> anyhow::Result<()> {
    for files in logs.chunk_by(|a, b| a.is_postgres && a.directory == b.directory) {
        let mut lines = VecDeque::new();
        for log in files {
            let path = log.directory.join(&log.file);
            let read = match log.open() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                file => file.and_then(|file| cursors.entry(path.clone()).or_default().read(file, limit)),
            };
            let read = read.with_context(|| format!("cannot read {}", path.display()))?;
            lines.extend(read.into_iter().map(|line| (log, line)));
            lines.drain(..lines.len().saturating_sub(limit));
        }
        for (log, line) in lines {
            print_line(
                &log.source,
                &line,
                as_json.then(|| json!({ "file": log.file.to_string_lossy() })),
            );
        }
    }
    Ok(())
}

/// The default directory of `lakebed up`, if it has a log of `source`.
pub fn default_directory_with(source: Option<&str>) -> Option<PathBuf> {
    let directory = layout::directory(None).ok()?;
    layout::read(&directory).ok()?;
    let logs = list(&directory).ok()?;
    source
        .is_none_or(|wanted| logs.iter().any(|log| log.is_of(wanted)))
        .then_some(directory)
}

/// Prints each log's last lines, and with `--follow` all later ones.
pub async fn run(args: LogsArgs, as_json: bool) -> anyhow::Result<()> {
    let local = layout::directory(args.client.dir.as_deref())
        .and_then(|directory| layout::read(&directory).map(|_| directory));
    let source = args.source.as_deref();
    let logs = local
        .iter()
        .flat_map(|directory| list(directory).unwrap_or_default());
    let is_service = logs
        .filter(|log| !log.is_compute)
        .any(|log| source.is_none_or(|wanted| log.is_of(wanted)));
    if let (Some(cluster), Ok(_)) = (&args.client.connect, &local)
        && !args.given.has("connect")
        && !args.given.has("context")
    {
        eprintln!("reading {cluster}, because the local tier has no log of that name");
    }
    if args.client.connect.is_some() || args.since.is_some() {
        let source = source.ok_or_else(|| {
            invalid("name a branch or an endpoint; the services of a cluster log to their standard error")
        })?;
        return remote::run(&args, source, as_json).await;
    }
    let mut endpoint = None;
    if let Some(source) = source.filter(|_| !is_service) {
        let found =
            tokio::time::timeout(TIER_TIMEOUT, EndpointLog::find(&args.client, source, as_json)).await;
        endpoint = found.ok().and_then(Result::ok);
    }
    run_locally(&args, &local?, endpoint, as_json).await
}

/// The log of `endpoint` takes the place of Postgres's files unless it is empty, because it follows renames.
async fn run_locally(
    args: &LogsArgs,
    directory: &Path,
    mut endpoint: Option<EndpointLog>,
    as_json: bool,
) -> anyhow::Result<()> {
    let logs = || list(directory).with_context(|| format!("cannot list the logs in {}", directory.display()));
    let is_wanted = |log: &Log| args.source.as_ref().is_none_or(|wanted| log.is_of(wanted));
    if let (Some(wanted), None) = (&args.source, &endpoint)
        && !logs()?.iter().any(is_wanted)
    {
        let sources: Vec<_> = logs()?
            .into_iter()
            .filter(|log| !log.is_postgres)
            .map(|log| log.source)
            .collect();
        bail!("{wanted} has no log; there are logs of {}", sources.join(", "));
    }
    let mut cursors = BTreeMap::new();
    let mut print_files = |with_postgres: bool, limit| {
        let wanted = logs()?
            .into_iter()
            .filter(|log| is_wanted(log) && (with_postgres || !log.is_postgres));
        print(&wanted.collect::<Vec<_>>(), &mut cursors, limit, as_json)
    };
    if let Some(log) = &mut endpoint {
        print_files(false, args.tail)?;
        if !log.print_history(args).await.unwrap_or(false) {
            endpoint = None;
        }
    }
    print_files(endpoint.is_none(), args.tail)?;
    if !args.follow {
        return Ok(());
    }
    loop {
        tokio::time::sleep(POLL).await;
        print_files(endpoint.is_none(), usize::MAX)?;
        if let Some(log) = &mut endpoint {
            // The tier may be stopped and started again; the next call continues at the same place.
            let _ = log.print_new().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_returns_each_complete_line_once_and_survives_rotation() {
        let (file, mut cursor) = (tempfile::NamedTempFile::new().unwrap(), Cursor::default());
        for (contents, expected) in [
            ("a\nb\nc\nd", &["b", "c"][..]),
            ("a\nb\nc\nde", &[]),
            ("a\nb\nc\ndef\n", &["def"]),
            ("g\n", &["g"]),
        ] {
            fs::write(&file, contents).unwrap();
            assert_eq!(cursor.read(file.reopen().unwrap(), 2).unwrap(), expected);
        }
    }
}
