//! Logs that other processes write: their bounds, and how they end.
//!
//! A log that has become large is copied to a file beside it, in the place of the one that was there, and begins anew. It
//! cannot be renamed, since its writer keeps it open and appends. What is written between copy and cut is lost.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use tokio_util::sync::CancellationToken;

/// From this size on a log begins anew.
const MOST_BYTES: u64 = 64 << 20;
/// Pause between two looks.
const LOOK: Duration = Duration::from_secs(10);

/// Bounds every `*.log` in a directory until `stop`.
pub async fn bound(directory: PathBuf, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(LOOK)).await.is_some() {
        let look = {
            let directory = directory.clone();
            move || begin_anew(&directory, MOST_BYTES)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(look).await {
            tracing::warn!(directory = %directory.display(), %error, "could not copy a log file before rotating it");
        }
    }
}

fn begin_anew(directory: &Path, most_bytes: u64) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let log = entry?.path();
        if log.extension() != Some("log".as_ref()) || fs::symlink_metadata(&log)?.len() < most_bytes {
            continue;
        }
        // A Postgres superuser can put a link in the place of either file.
        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::open(&log, flags, Mode::empty())?);
        let (older, status) = (log.with_extension("log.1"), file.metadata()?);
        // If this fails, so does the creation.
        let _ = fs::remove_file(&older);
        let copy = File::options()
            .write(true)
            .create_new(true)
            .mode(status.mode() & 0o666)
            .open(older);
        let copied = copy.and_then(|mut copy| {
            io::copy(&mut file, &mut copy)?;
            fchown(&copy, Some(status.uid()), None)
        });
        // Also when there was no room for the copy: this makes some.
        file.set_len(0)?;
        copied?;
    }
    Ok(())
}

/// What a log has gained since its length was `start`, or the last `limit` bytes of that. Empty if it is unreadable, or a pipe.
pub fn tail(log: &Path, start: u64, limit: u64) -> String {
    let mut bytes = Vec::new();
    let _ = File::open(log).and_then(|mut file| {
        let length = file.metadata()?.len();
        // A shorter log has been rotated.
        let start = if start > length { 0 } else { start };
        file.seek(SeekFrom::Start(start.max(length.saturating_sub(limit))))?;
        file.take(limit).read_to_end(&mut bytes)
    });
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_log_takes_no_more_than_two_files_while_its_writer_goes_on() {
        let home = tempfile::tempdir().unwrap();
        let (log, older) = (
            home.path().join("postgres.log"),
            home.path().join("postgres.log.1"),
        );
        fs::write(home.path().join("data"), [0; 100]).unwrap();
        std::os::unix::fs::symlink("data", &older).unwrap();
        let mut writer = File::options().create(true).append(true).open(&log).unwrap();
        for round in 0..48 {
            writeln!(writer, "line {round:04}").unwrap();
            begin_anew(home.path(), 50).unwrap();
        }
        assert_eq!(fs::read(home.path().join("data")).unwrap(), [0; 100]);
        let of = |path| fs::read_to_string(path).unwrap();
        let lines = |from: u32, to: u32| {
            (from..to)
                .map(|round| format!("line {round:04}\n"))
                .collect::<String>()
        };
        assert_eq!((of(&older), of(&log)), (lines(40, 45), lines(45, 48)));
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 3);
    }
}
