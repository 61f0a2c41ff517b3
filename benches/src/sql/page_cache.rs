//! Eviction of files from the kernel's page cache, without privileges and without touching other files.

use std::fs::{self, File};
use std::io::{self, ErrorKind, IoSliceMut};
use std::path::Path;

use rustix::fs::{Advice, fadvise};
use rustix::io::{Errno, ReadWriteFlags, preadv2};

/// Evicts all files below a directory. Returns whether a read then had to wait for the disk, which on tmpfs none does.
pub fn evict(directory: &Path) -> io::Result<bool> {
    let mut evicted = false;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let result = match entry.file_type()? {
            kind if kind.is_dir() => evict(&entry.path()),
            kind if kind.is_file() => evict_file(&entry.path()),
            _ => continue,
        };
        match result {
            // Its server is running and may delete it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => evicted |= result?,
        }
    }
    Ok(evicted)
}

fn evict_file(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    // Dirty pages cannot be evicted.
    file.sync_data()?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    // No read-ahead, so that the check brings back only one page.
    fadvise(&file, 0, None, Advice::Random)?;
    let read = preadv2(&file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
    Ok(read == Err(Errno::AGAIN))
}
