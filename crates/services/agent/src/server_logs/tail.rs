//! Reads what was added to the log files in a compute's directory. Everything here blocks.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use lakebed_fs::beneath::{Beneath, is_unavailable};
use lakebed_pghost::server_log::{COLLECTED, STANDARD_ERROR, collected, is_compressed};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::journal::{self, Block};

/// A longer line is split.
const BLOCK_BYTES: u64 = 256 << 10;
const FINGERPRINT_BYTES: u64 = 1024;

/// How far a file has been read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    offset: u64,
    /// Of the bytes before the offset. A file may be truncated and grow again between two reads.
    fingerprint: u64,
    modified_micros: i64,
}

/// By file.
pub(super) type Positions = BTreeMap<String, Position>;

fn micros(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH)
        .map_or(0, |time| time.as_micros().try_into().unwrap_or(i64::MAX))
}

fn read_at(mut file: &File, offset: u64, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn fingerprint(file: &File, offset: u64) -> io::Result<u64> {
    let length = offset.min(FINGERPRINT_BYTES);
    Ok(XxHash3_64::oneshot(&read_at(file, offset - length, length)?))
}

impl Position {
    fn is_in(&self, file: &File) -> io::Result<bool> {
        Ok(self.offset == 0 || fingerprint(file, self.offset)? == self.fingerprint)
    }

    fn advance(&mut self, file: &File, bytes: u64) -> io::Result<()> {
        self.fingerprint = fingerprint(file, self.offset + bytes)?;
        self.offset += bytes;
        Ok(())
    }
}

/// One pass over the files.
pub(super) struct Tail<F> {
    output: F,
    /// A line without an end is complete.
    has_stopped: bool,
    /// Limits the time of a pass, whatever size a superuser gives the files.
    room: u64,
}

/// Moves the positions to the ends of the files.
pub(super) fn skip(home: &Path, positions: &mut Positions) -> io::Result<()> {
    Tail {
        output: |_| Ok(()),
        has_stopped: true,
        room: 0,
    }
    .read(home, positions)
}

impl<F: FnMut(Block) -> io::Result<()>> Tail<F> {
    pub fn new(has_stopped: bool, output: F) -> Tail<F> {
        Tail {
            output,
            has_stopped,
            room: journal::MAX_BYTES,
        }
    }

    pub fn read(mut self, home: &Path, positions: &mut Positions) -> io::Result<()> {
        let home = match Beneath::open(home) {
            Err(error) if is_unavailable(&error) => return Ok(()),
            home => home?,
        };
        let mut files: Vec<(PathBuf, Metadata)> = match home.status(STANDARD_ERROR) {
            Err(error) if is_unavailable(&error) => Vec::new(),
            status => vec![(STANDARD_ERROR.into(), status?)],
        };
        files.extend(
            collected(&home)?
                .into_iter()
                .map(|(name, status)| (Path::new(COLLECTED).join(name), status)),
        );
        let mut present = Positions::new();
        for (path, status) in files {
            let (name, modified) = (path.to_string_lossy().into_owned(), micros(status.modified()?));
            let position = positions.entry(name.clone()).or_default();
            if (position.offset, position.modified_micros) != (status.len(), modified) {
                match home.file(&path) {
                    Err(error) if is_unavailable(&error) => {
                        self.remark(&name, &format!("cannot be read: {error}"))?;
                        position.offset = status.len();
                    }
                    Ok(file) if name != STANDARD_ERROR && is_compressed(&file) => {
                        self.remark(&name, "is compressed, and is not collected")?;
                        position.offset = status.len();
                    }
                    file => self.follow(&home, &name, &file?, position)?,
                }
                position.modified_micros = modified;
            }
            present.insert(name, *position);
        }
        *positions = present;
        Ok(())
    }

    fn follow(&mut self, home: &Beneath, name: &str, file: &File, position: &mut Position) -> io::Result<()> {
        if !position.is_in(file)? {
            if let Ok(rotated) = home.file(format!("{name}.1"))
                && position.is_in(&rotated)?
            {
                self.copy(name, &rotated, position)?;
            }
            self.remark(
                name,
                "was truncated or replaced; lines written at that moment may be missing",
            )?;
            *position = Position::default();
        }
        self.copy(name, file, position)
    }

    fn copy(&mut self, name: &str, file: &File, position: &mut Position) -> io::Result<()> {
        let status = file.metadata()?;
        let excess = status
            .len()
            .saturating_sub(position.offset)
            .saturating_sub(self.room);
        if excess > 0 {
            self.remark(name, &format!("grew too fast; {excess} bytes are missing"))?;
            position.advance(file, excess)?;
        }
        while position.offset < status.len() {
            let mut bytes = read_at(
                file,
                position.offset,
                BLOCK_BYTES.min(status.len() - position.offset),
            )?;
            match bytes.iter().rposition(|byte| *byte == b'\n') {
                Some(last) => bytes.truncate(last + 1),
                None if bytes.len() as u64 == BLOCK_BYTES || (self.has_stopped && !bytes.is_empty()) => {}
                None => break,
            }
            (self.output)(Block {
                // After a crash of the agent, lines are read long after they were written.
                unix_micros: micros(status.modified()?.min(SystemTime::now())),
                file: name.to_owned(),
                text: String::from_utf8_lossy(&bytes).into_owned(),
            })?;
            self.room -= bytes.len() as u64;
            position.advance(file, bytes.len() as u64)?;
        }
        Ok(())
    }

    /// Not as a line of the file itself, which may be CSV or JSON.
    fn remark(&mut self, name: &str, problem: &str) -> io::Result<()> {
        (self.output)(Block {
            unix_micros: micros(SystemTime::now()),
            file: STANDARD_ERROR.to_owned(),
            text: format!("lakebed: {name:?} {problem}\n"),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_line_is_read_once_and_gaps_are_marked() {
        let (home, mut positions) = (tempfile::tempdir().unwrap(), Positions::new());
        let log = home.path().join(STANDARD_ERROR);
        let mut read = |content: &str, has_stopped, room| {
            fs::write(&log, content).unwrap();
            let mut text = String::new();
            let output = |block: Block| {
                text += if block.text.starts_with("lakebed: ") {
                    "!"
                } else {
                    &block.text
                };
                Ok(())
            };
            Tail {
                output,
                has_stopped,
                room,
            }
            .read(home.path(), &mut positions)
            .unwrap();
            text
        };
        assert_eq!(read("a\nb", false, 99), "a\n");
        assert_eq!(read("a\nbc\n", false, 99), "bc\n");
        fs::write(home.path().join("postgres.log.1"), "a\nbc\nd\n").unwrap();
        assert_eq!(read("longer\n", false, 99), "d\n!longer\n");
        assert_eq!(read("longer\ne\nf\ng", true, 3), "!f\ng");
        fs::create_dir(home.path().join(COLLECTED)).unwrap();
        fs::write(home.path().join("log/old.gz"), b"\x1f\x8b\x08\0\n").unwrap();
        assert_eq!(read("longer\ne\nf\ng", true, 99), "!");
        fs::remove_file(&log).unwrap();
        std::os::unix::fs::symlink("secret", &log).unwrap();
        assert_eq!(read("secret\n", true, 99), "!");
    }
}
