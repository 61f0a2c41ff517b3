//! The directory of a compute: which paths Postgres can run in, and whether an earlier Postgres still does.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, test_kill_process};
use tokio::time::Instant;

/// How long the Postgres of a sidecar that was killed may take to end.
const PREDECESSOR: Duration = Duration::from_secs(10);
/// Longest path of a Unix socket on Linux.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// Checks that a path is usable in `LD_PRELOAD`, which the dynamic linker splits at colons and expands tokens in, and in
/// `unix_socket_directories`, which Postgres splits at commas and trims. With a space, the library needs a relative path.
///
/// # Errors
/// It is not; the message names the directory and the cause.
pub fn check_compute_directory(directory: &Path, pg_port: u16) -> anyhow::Result<()> {
    let text = directory.to_string_lossy();
    let socket_bytes = format!("{text}/.s.PGSQL.{pg_port}").len();
    let tokens = [
        "$ORIGIN",
        "$LIB",
        "$PLATFORM",
        "${ORIGIN}",
        "${LIB}",
        "${PLATFORM}",
    ];
    let cause = if directory.to_str().is_none() {
        "the path is not valid UTF-8".to_owned()
    } else if let Some(c) = separator(&text) {
        format!("Postgres or the dynamic linker would split the path at {c:?}")
    } else if let Some(token) = tokens.iter().find(|token| text.contains(**token)) {
        format!("the dynamic linker would expand {token}")
    } else if socket_bytes > MAX_SOCKET_PATH_BYTES {
        format!(
            "the path is {} bytes too long for a Unix socket",
            socket_bytes - MAX_SOCKET_PATH_BYTES
        )
    } else {
        return Ok(());
    };
    anyhow::bail!(
        "a compute cannot run in {text:?}: {cause}; choose another directory, or use a symbolic link to this one"
    )
}

/// The first character that ends a path in a list of paths.
fn separator(path: &str) -> Option<char> {
    let separates = |c: &char| (c.is_whitespace() && *c != ' ') || matches!(c, ':' | ',' | '"');
    path.chars()
        .find(separates)
        .or(path.ends_with(' ').then_some(' '))
}

/// The process that `postmaster.pid` names. A superuser can replace that file by a link, a pipe or a file of any size.
fn postmaster(data: &Path) -> Option<Pid> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(data.join("postmaster.pid"), flags, Mode::empty()).ok()?;
    let mut start = Vec::new();
    fs::File::from(file).take(32).read_to_end(&mut start).ok()?;
    let pid: i32 = String::from_utf8_lossy(&start)
        .lines()
        .next()?
        .trim()
        .parse()
        .ok()?;
    Pid::from_raw(pid.max(0))
}

/// Waits until the Postgres of an earlier sidecar in this directory has ended, as it does by itself.
///
/// # Errors
/// It does not end.
pub async fn wait_for_predecessor(data: &Path) -> anyhow::Result<()> {
    let Some(pid) = postmaster(data) else {
        return Ok(());
    };
    let is_postgres = || {
        let command = fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_nonzero()));
        test_kill_process(pid).is_ok()
            && command.is_ok_and(|command| command.contains(&*data.to_string_lossy()))
    };
    let deadline = Instant::now() + PREDECESSOR;
    while is_postgres() {
        if Instant::now() > deadline {
            bail!(
                "the Postgres of an earlier compute, process {}, still runs in {}: stop it",
                pid.as_raw_nonzero(),
                data.display()
            );
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_must_not_come_apart_in_a_list() {
        for (path, expected) in [
            ("/var/lib/lakebed/compute-1", None),
            ("/home/a b/compute", None),
            ("/home/compute ", Some(' ')),
            ("/srv/c:1", Some(':')),
            ("/srv/a,b", Some(',')),
            ("/srv/\"c\"", Some('"')),
        ] {
            assert_eq!(separator(path), expected, "{path}");
        }
    }

    #[test]
    fn only_a_plain_file_names_the_postmaster() {
        let data = tempfile::tempdir().unwrap();
        let [file, other] = ["postmaster.pid", "other"].map(|name| data.path().join(name));
        for (text, pid) in [("-7\n", None), ("7\n/data\n", Pid::from_raw(7))] {
            fs::write(&file, text).unwrap();
            assert_eq!(postmaster(data.path()), pid);
        }
        fs::rename(&file, &other).unwrap();
        std::os::unix::fs::symlink(&other, &file).unwrap();
        assert_eq!(postmaster(data.path()), None);
        fs::remove_file(&file).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &file, Mode::RWXU).unwrap();
        assert_eq!(postmaster(data.path()), None);
    }
}
