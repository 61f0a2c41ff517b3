//! One endpoint's log on this agent: a directory of segments, each named after the time of its first block and with one
//! block a line, as JSON. An empty file `N.generation` records that no other agent has lines of that generation of the endpoint.
//! Everything here blocks.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Of one endpoint.
pub(super) const MAX_BYTES: u64 = 256 << 20;
const MAX_AGE: Duration = Duration::from_secs(30 * 86_400);
const SEGMENT_BYTES: u64 = 1 << 20;
/// Otherwise the old lines of a quiet endpoint would never expire.
const SEGMENT_MICROS: i64 = 86_400_000_000;
/// A page ends with the block that exceeds this.
const PAGE_BYTES: usize = 512 << 10;
/// With the version of the format.
const SUFFIX: &str = ".1.jsonl";
const GENERATION: &str = ".generation";

/// Consecutive lines of one file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Block {
    pub unix_micros: i64,
    pub file: String,
    pub text: String,
}

/// Oldest first.
fn segments(directory: &Path) -> io::Result<Vec<(i64, PathBuf)>> {
    numbered(directory, SUFFIX)
}

fn numbered(directory: &Path, suffix: &str) -> io::Result<Vec<(i64, PathBuf)>> {
    let mut found = Vec::new();
    for path in super::entries(directory)? {
        let start = || path.file_name()?.to_str()?.strip_suffix(suffix)?.parse().ok();
        found.extend(start().map(|start: i64| (start, path)));
    }
    found.sort();
    Ok(found)
}

pub(super) fn is_expired(path: &Path) -> bool {
    let modified = path.metadata().and_then(|status| status.modified());
    modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > MAX_AGE))
}

pub(super) fn note_generation(directory: &Path, generation: u64) -> io::Result<()> {
    super::create_private(directory)?;
    File::options()
        .create(true)
        .append(true)
        .open(directory.join(format!("{generation}{GENERATION}")))
        .map(drop)
}

/// The noted generations, and the last one that began so long ago that all earlier ones have expired.
pub(super) fn generations(directory: &Path) -> io::Result<(Vec<u64>, u64)> {
    let noted = numbered(directory, GENERATION)?;
    let number = |(generation, _): &(i64, PathBuf)| generation.unsigned_abs();
    let old = noted.iter().rfind(|(_, path)| is_expired(path));
    Ok((noted.iter().map(number).collect(), old.map_or(0, number)))
}

/// A block that is being written, or that a crash cut short, is left out. The latter is copied again.
fn blocks(segment: &Path) -> io::Result<Vec<Block>> {
    let bytes = match fs::read(segment) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        bytes => bytes?,
    };
    let lines = bytes.split(|byte| *byte == b'\n');
    Ok(lines
        .filter_map(|line| serde_json::from_slice(line).ok())
        .collect())
}

/// A page of the blocks after or before a time, nearest first, and whether there are more.
pub(super) fn read(directory: &Path, from: i64, backward: bool) -> io::Result<(Vec<Block>, bool)> {
    let mut segments = segments(directory)?;
    let begun = segments.partition_point(|(start, _)| *start <= from);
    if backward {
        segments.truncate(begun);
        segments.reverse();
    } else {
        segments.drain(..begun.saturating_sub(1));
    }
    let (mut page, mut bytes) = (Vec::new(), 0);
    for (_, segment) in segments {
        let mut blocks = blocks(&segment)?;
        blocks.retain(|block| {
            if backward {
                block.unix_micros < from
            } else {
                block.unix_micros > from
            }
        });
        if backward {
            blocks.reverse();
        }
        for block in blocks {
            if bytes > PAGE_BYTES {
                return Ok((page, true));
            }
            bytes += size_of::<Block>() + block.file.len() + block.text.len();
            page.push(block);
        }
    }
    Ok((page, false))
}

/// Deletes the segments that are too old or beyond `limit`, and returns the size of the others.
pub(super) fn trim(directory: &Path, limit: u64) -> io::Result<u64> {
    let (mut seen, mut kept) = (0, 0);
    for (_, segment) in segments(directory)?.into_iter().rev() {
        let status = segment.metadata()?;
        seen += status.len();
        if (kept > 0 && seen > limit) || is_expired(&segment) {
            fs::remove_file(segment)?;
        } else {
            kept += status.len();
        }
    }
    let old = numbered(directory, GENERATION)?
        .into_iter()
        .rev()
        .filter(|(_, path)| is_expired(path));
    old.skip(usize::from(kept > 0))
        .try_for_each(|(_, path)| fs::remove_file(path))?;
    Ok(kept)
}

/// Appends to a journal, which must have no other writer meanwhile.
pub(super) struct Writer<'a> {
    directory: &'a Path,
    /// The time of the journal's last block, if it is known.
    last: &'a mut Option<i64>,
    segment: Option<(i64, File)>,
}

impl<'a> Writer<'a> {
    pub fn new(directory: &'a Path, last: &'a mut Option<i64>) -> Writer<'a> {
        Writer {
            directory,
            last,
            segment: None,
        }
    }

    /// The block's time is raised above the previous one's, because readers use it as their position.
    pub fn append(&mut self, mut block: Block) -> io::Result<()> {
        if self.segment.is_none()
            && let Some((start, path)) = segments(self.directory)?.pop()
        {
            let mut file = File::options().append(true).open(&path)?;
            if self.last.is_none() {
                // Ends a block that was cut short.
                file.write_all(b"\n")?;
                *self.last = Some(blocks(&path)?.last().map_or(start, |block| block.unix_micros));
            }
            self.segment = Some((start, file));
        }
        let time = block.unix_micros.max(self.last.take().unwrap_or(0) + 1);
        let has_room = |(start, file): &(i64, File)| {
            time - start < SEGMENT_MICROS && file.metadata().is_ok_and(|status| status.len() < SEGMENT_BYTES)
        };
        if !self.segment.as_ref().is_some_and(has_room) {
            self.sync()?;
            super::create_private(self.directory)?;
            trim(self.directory, MAX_BYTES - SEGMENT_BYTES)?;
            self.segment = Some((
                time,
                File::create_new(self.directory.join(format!("{time}{SUFFIX}")))?,
            ));
            lakebed_fs::atomic::sync_directory(self.directory)?;
        }
        block.unix_micros = time;
        let mut line = serde_json::to_vec(&block)?;
        line.push(b'\n');
        let (_, file) = self.segment.as_mut().expect("opened above");
        file.write_all(&line)?;
        *self.last = Some(time);
        Ok(())
    }

    pub fn sync(&self) -> io::Result<()> {
        self.segment.as_ref().map_or(Ok(()), |(_, file)| file.sync_data())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(directory: &Path, backward: bool) -> Vec<i64> {
        let mut times = vec![if backward { i64::MAX } else { 0 }];
        loop {
            let (page, more) = read(directory, times[times.len() - 1], backward).unwrap();
            times.extend(page.iter().map(|block| block.unix_micros));
            if !more {
                return times.split_off(1);
            }
        }
    }

    #[test]
    fn pages_have_each_block_once_despite_a_torn_write_and_a_clock_that_went_back() {
        let home = tempfile::tempdir().unwrap();
        let (home, golden) = (
            home.path(),
            include_str!("../../../../../tests/fixtures/server-log-1.jsonl"),
        );
        fs::write(home.join("7.1.jsonl"), format!("{golden}{{\"unix_mi")).unwrap();
        for _ in 0..9 {
            let block = Block {
                unix_micros: 3,
                file: "f".to_owned(),
                text: "x".repeat(300 << 10),
            };
            Writer::new(home, &mut None).append(block).unwrap();
        }
        assert_eq!(times(home, false), Vec::from_iter(7..=16));
        assert_eq!(times(home, true), Vec::from_iter((7..=16).rev()));
        assert!(trim(home, 2 << 20).unwrap() <= 2 << 20);
        assert_eq!(times(home, false), Vec::from_iter(12..=16));
        let oldest = File::open(home.join("12.1.jsonl")).unwrap();
        oldest.set_modified(std::time::UNIX_EPOCH).unwrap();
        trim(home, MAX_BYTES).unwrap();
        assert_eq!(times(home, false), [16]);
    }
}
