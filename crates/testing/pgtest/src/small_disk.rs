//! A small file system that a test can fill.
//!
//! Mounting one needs root, which these tests have wherever Postgres runs as another user.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::run;

/// A file system of its own, until this is dropped.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of this many bytes: the quickest, and without the habits of a disk when it is full.
    pub fn mount(at: &Path, bytes: u64) -> SmallDisk {
        fs::create_dir_all(at).expect("a directory");
        let size = format!("size={bytes}");
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "lakebed-test"])
            .arg(at));
        SmallDisk(at.to_owned())
    }

    /// Mounts an ext4 of this many bytes, which takes some of them for itself; it is in a file beside. Needs `mkfs.ext4`
    /// (Debian's e2fsprogs) and a loop device.
    pub fn ext4(at: &Path, bytes: u64) -> SmallDisk {
        Self::prepared_ext4(at, bytes, |_| {})
    }

    /// Like [`Self::ext4`], for `xfs` or `btrfs`, which need 300 MiB.
    pub fn of_kind(kind: &str, at: &Path, bytes: u64) -> SmallDisk {
        Self::formatted(at, bytes, kind, |image| {
            drop(run(Command::new(format!("mkfs.{kind}")).arg("-q").arg(image)))
        })
    }

    /// Like [`Self::ext4`], with fscrypt enabled.
    pub fn ext4_with_encryption(at: &Path, bytes: u64) -> SmallDisk {
        Self::prepared_ext4(at, bytes, |image| {
            run(Command::new("tune2fs").args(["-O", "encrypt"]).arg(image));
        })
    }

    /// An image can be changed only before its first mount: a mount namespace that another test creates keeps it mounted
    /// after `umount`.
    fn prepared_ext4(at: &Path, bytes: u64, prepare: impl FnOnce(&Path)) -> SmallDisk {
        Self::formatted(at, bytes, "ext4", |image| {
            // Usually a part is kept for root, as which these tests run.
            run(Command::new("mkfs.ext4")
                .args(["-q", "-b", "4096", "-m", "0"])
                .arg(image));
            prepare(image);
        })
    }

    fn formatted(at: &Path, bytes: u64, kind: &str, format: impl FnOnce(&Path)) -> SmallDisk {
        fs::create_dir_all(at).expect("a directory");
        let image = at.with_extension(kind);
        File::create(&image)
            .and_then(|file| file.set_len(bytes))
            .expect("a file for a disk");
        format(&image);
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(at));
        SmallDisk(at.to_owned())
    }

    /// Takes all the room that is left, to the last byte.
    pub fn fill(&self) {
        let mut ballast = File::create(self.ballast()).expect("a file");
        // Without optimisation, `io::repeat` takes seconds.
        let mut zeros = io::BufReader::with_capacity(1 << 20, File::open("/dev/zero").expect("/dev/zero"));
        let mut length = 0;
        loop {
            let error = io::copy(&mut zeros, &mut ballast).expect_err("an end of the room");
            assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
            // A file system gives back what it had set aside to note where it writes this.
            ballast.sync_all().expect("ballast on the disk");
            let before = std::mem::replace(&mut length, ballast.metadata().expect("its length").len());
            if length == before {
                return;
            }
        }
    }

    /// Gives it back.
    pub fn make_room(&self) {
        fs::remove_file(self.ballast()).expect("the ballast gone");
    }

    fn ballast(&self) -> PathBuf {
        self.0.join("ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: a process under test may still have files open.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
