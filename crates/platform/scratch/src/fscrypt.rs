//! Directories encrypted by the kernel (fscrypt, version 2 policies) under a random key that only the kernel keeps.
//!
//! Layouts and request numbers are those of `<linux/fscrypt.h>`.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

// The sizes in these numbers are those of older or shorter structures than the kernel reads.
const SET_POLICY: Opcode = opcode::read::<[u8; 12]>(b'f', 19);
const GET_POLICY_EX: Opcode = opcode::read_write::<[u8; 9]>(b'f', 22);
const ADD_KEY: Opcode = opcode::read_write::<[u8; 80]>(b'f', 23);
const REMOVE_KEY: Opcode = opcode::read_write::<RemoveKey>(b'f', 24);

const POLICY_V2: u8 = 2;
const AES_256_XTS: u8 = 1;
const AES_256_CTS: u8 = 4;
const PAD_NAMES_TO_32: u8 = 3;
const BY_IDENTIFIER: u32 = 2;
const KEY_BYTES: usize = 64;

/// The kernel's name for a key. It is not secret.
type Identifier = [u8; 16];

#[repr(C)]
#[derive(Default)]
struct Policy {
    version: u8,
    contents_mode: u8,
    names_mode: u8,
    flags: u8,
    reserved: [u8; 4],
    key: Identifier,
}

#[repr(C)]
struct GetPolicy {
    size: u64,
    policy: Policy,
}

#[repr(C)]
#[derive(Default)]
struct KeySpecifier {
    kind: u32,
    reserved: u32,
    identifier: Identifier,
    padding: [u8; 16],
}

#[repr(C)]
struct AddKey {
    specifier: KeySpecifier,
    size: u32,
    reserved: [u32; 9],
    secret: [u8; KEY_BYTES],
}

#[repr(C)]
struct RemoveKey {
    specifier: KeySpecifier,
    status: [u32; 6],
}

const _: () = assert!(size_of::<Policy>() == 24 && size_of::<GetPolicy>() == 32);
const _: () = assert!(size_of::<AddKey>() == 80 + KEY_BYTES && size_of::<RemoveKey>() == 64);

fn specifier(identifier: Identifier) -> KeySpecifier {
    KeySpecifier {
        kind: BY_IDENTIFIER,
        identifier,
        ..Default::default()
    }
}

fn open_without_following(directory: &Path) -> Result<File, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::open(directory, flags, Mode::empty()).map(File::from)
}

/// Fails with `NODATA` if the directory could be encrypted but is not.
fn policy(directory: &File) -> Result<Policy, Errno> {
    let mut get = GetPolicy {
        size: size_of::<Policy>() as u64,
        policy: Policy::default(),
    };
    // SAFETY: the kernel writes at most `size` bytes after that field.
    unsafe { ioctl(directory, Updater::<GET_POLICY_EX, _>::new(&mut get)) }?;
    Ok(get.policy)
}

/// Checks that directories below `path`, which need not exist yet, can be encrypted. Changes nothing.
///
/// # Errors
/// They cannot; the message says what to do.
pub fn check_encryption(path: &Path) -> anyhow::Result<()> {
    let existing = path
        .ancestors()
        .find(|path| path.exists())
        .unwrap_or(Path::new("."));
    let directory = File::open(existing).with_context(|| format!("opening {}", existing.display()))?;
    let cause = match policy(&directory) {
        Err(Errno::NODATA) => return Ok(()),
        Ok(_) => "it is already encrypted under another key; choose another directory".to_owned(),
        Err(Errno::OPNOTSUPP) => {
            "encryption is off in its file system or in the kernel; for ext4, run `tune2fs -O encrypt DEVICE`"
                .to_owned()
        }
        Err(Errno::NOTTY) => "its file system does not support fscrypt; use ext4 or F2FS".to_owned(),
        Err(error) => format!("{error}; choose another directory"),
    };
    bail!(
        "cannot encrypt scratch files in {}: {cause}, or run without --encrypt-scratch (`encrypt_scratch`)",
        path.display()
    )
}

/// Encrypts empty directories in `parent` under one new key.
pub(crate) fn encrypt(parent: &Path, directories: &[PathBuf]) -> io::Result<()> {
    let parent = File::open(parent)?;
    let mut add = AddKey {
        specifier: specifier(Identifier::default()),
        size: KEY_BYTES as u32,
        reserved: [0; 9],
        secret: [0; KEY_BYTES],
    };
    File::open("/dev/urandom")?.read_exact(&mut add.secret)?;
    // SAFETY: the kernel reads 80 bytes and then `size` more, and writes the identifier.
    let added = unsafe { ioctl(&parent, Updater::<ADD_KEY, _>::new(&mut add)) };
    add.secret.fill(0);
    std::hint::black_box(&add);
    added?;
    let mut policy = Policy {
        version: POLICY_V2,
        contents_mode: AES_256_XTS,
        names_mode: AES_256_CTS,
        flags: PAD_NAMES_TO_32,
        reserved: [0; 4],
        key: add.specifier.identifier,
    };
    let set = directories.iter().try_for_each(|directory| {
        let directory = open_without_following(directory)?;
        // SAFETY: for this version, the kernel reads a `Policy`.
        unsafe { ioctl(&directory, Updater::<SET_POLICY, _>::new(&mut policy)) }
    });
    if set.is_err() {
        let key = Key {
            file_system: parent,
            identifier: policy.key,
        };
        key.destroy()?;
    }
    Ok(set?)
}

/// A key that [`encrypt`] gave to the kernel, perhaps in another process.
pub(crate) struct Key {
    file_system: File,
    identifier: Identifier,
}

impl Key {
    /// The key of `directory`, unless it has none or inherited it from `parent`: that one belongs to the operator.
    pub(crate) fn of(parent: &Path, directory: &Path) -> Option<Key> {
        let own = policy(&open_without_following(directory).ok()?).ok()?;
        let file_system = File::open(parent).ok()?;
        (own.version == POLICY_V2 && matches!(policy(&file_system), Err(Errno::NODATA))).then_some(Key {
            file_system,
            identifier: own.key,
        })
    }

    /// Makes the kernel forget the key. It first writes out the dirty pages of the file system.
    pub(crate) fn destroy(self) -> io::Result<()> {
        let mut remove = RemoveKey {
            specifier: specifier(self.identifier),
            status: [0; 6],
        };
        // SAFETY: the kernel reads and writes a `RemoveKey`.
        match unsafe { ioctl(&self.file_system, Updater::<REMOVE_KEY, _>::new(&mut remove)) } {
            // Already removed, or lost in a reboot.
            Err(Errno::NOKEY) => Ok(()),
            removed => Ok(removed?),
        }
    }
}
