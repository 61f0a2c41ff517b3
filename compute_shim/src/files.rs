//! Calls that name a file.
//!
//! A managed file exists for Postgres if the local file exists *or* the tier has it. The shared
//! [file table](lakebed_shim_abi::file_table) decides most calls. The others ask the sidecar, which makes the local file
//! (sparse, at its right size) and says where the states of its blocks are. `stat` and `access` ask only when there is no
//! local file.

use core::ffi::CStr;
use core::sync::atomic::Ordering;
use std::os::fd::{FromRawFd, IntoRawFd, OwnedFd};

use lakebed_shim_abi::PAGE_SIZE;
use lakebed_shim_abi::file_table::{Directory, Failure, FileState, SharedFile};
use lakebed_shim_abi::message::{Outcome, Question};
use lakebed_shim_abi::path::{
    DirKind, MAX_PATH_BYTES, PathKind, WalSegment, classify, classify_dir, relative,
};
use lakebed_shim_abi::region::{Region, SlotRef};
use libc::{DIR, FILE, c_char, c_int, mode_t, off_t};

use crate::blocks::{self, File};
use crate::fds::{self, Meaning};
use crate::interrupt::Call;
use crate::socket::{Reply, ask, ask_or_raise, greet};
use crate::tablespaces::{Name, through_link};
use crate::{death, errno, listing, new_relations, real, replica, start, walsender};

/// The path below the data directory and what it is; nothing while the shim is inert.
///
/// # Safety
/// `path` is null or a C string that outlives the result.
unsafe fn known<'a>(path: *const c_char) -> Option<(Region, Name<'a>, PathKind)> {
    let region = start::region()?;
    if path.is_null() {
        return None;
    }
    // SAFETY: by the caller.
    let bytes = unsafe { CStr::from_ptr(path) }.to_bytes();
    let path = relative(bytes, start::data_directory()).map(Name::Given);
    let path = path.or_else(|| through_link(bytes))?;
    if path.len() > MAX_PATH_BYTES {
        return None;
    }
    let kind = classify(&path);
    Some((region, path, kind))
}

/// Whether a managed file is known to exist neither locally nor in the tier.
///
/// # Safety
/// `path` is a C string.
unsafe fn is_nowhere(path: *const c_char, name: &[u8]) -> bool {
    // SAFETY: by the caller.
    new_relations::contains(name)
        && unsafe { real::access()(path, libc::F_OK) } != 0
        && errno::get() == libc::ENOENT
}

/// Whether the tier has it; then it exists locally now.
fn materialise(path: &[u8]) -> bool {
    let create = false;
    matches!(
        ask_or_raise(&Question::Open { create, path }, Call::Lookup),
        Reply::Opened(Outcome::Existing, _)
    )
}

/// `open`.
///
/// # Safety
/// As `open`.
pub(crate) unsafe fn open(path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
    // SAFETY: the caller's arguments, here and below.
    let plain = |flags| unsafe { real::open()(path, flags, mode) };
    let fd = match unsafe { known(path) } {
        Some((region, name, PathKind::Managed)) if flags & libc::O_DIRECTORY == 0 => {
            if let Some(result) = open_shared(region, &name, flags, plain) {
                return result;
            }
            if flags & libc::O_CREAT == 0 && unsafe { is_nowhere(path, &name) } {
                return errno::fail(libc::ENOENT);
            }
            return open_managed(region, &name, flags, plain);
        }
        Some((_, name, PathKind::Wal(segment))) => return open_wal(&name, segment, flags, plain),
        _ => plain(flags),
    };
    fds::clear(fd);
    fd
}

/// The result of `open`, if the file table decides it.
fn open_shared(region: Region, path: &[u8], flags: c_int, plain: impl Fn(c_int) -> c_int) -> Option<c_int> {
    let file = SharedFile::find(region, path)?;
    let create = flags & libc::O_CREAT != 0;
    let open_with = |more| match plain(flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC) | more) {
        // SAFETY: just opened by us.
        fd @ 0.. => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(errno::get()),
    };
    let opened = match create.then(|| file.create(|| open_with(libc::O_CREAT | libc::O_TRUNC))) {
        Some(Err(Failure::Exists)) if flags & libc::O_EXCL == 0 => file.open(|| open_with(0)),
        Some(created) => created,
        None => file.open(|| open_with(0)),
    };
    Some(match opened {
        Ok((fd, of)) => {
            region.control().counters.opens.fetch_add(1, Ordering::Relaxed);
            finish_open(
                File {
                    fd: fd.into_raw_fd(),
                    of,
                    region,
                },
                flags,
            )
        }
        // The file was removed meanwhile, or the sidecar has yet to create its directory.
        Err(Failure::Missing | Failure::System(libc::ENOENT)) if create => return None,
        Err(failure) => errno::fail(error_of(failure)?),
    })
}

/// None if the sidecar must decide.
fn error_of(failure: Failure<c_int>) -> Option<c_int> {
    match failure {
        Failure::Missing => Some(libc::ENOENT),
        Failure::Exists => Some(libc::EEXIST),
        Failure::System(error) => Some(error),
        Failure::Undecided => None,
    }
}

fn open_managed(region: Region, path: &[u8], flags: c_int, plain: impl Fn(c_int) -> c_int) -> c_int {
    let create = flags & libc::O_CREAT != 0;
    let opens = &region.control().counters.opens;
    opens.fetch_add(1, Ordering::Relaxed);
    let question = Question::Open { create, path };
    // An error must not bypass the cleanup of an SLRU's buffer, and opening a segment needs no pageserver as a rule.
    let is_slru = path.starts_with(b"pg_") && !path.starts_with(b"pg_tblspc/");
    loop {
        let reply = match is_slru {
            true => ask(&question),
            false => ask_or_raise(&question, Call::OpenRelation),
        };
        let of = match reply {
            Reply::Opened(Outcome::Existing, _) if create && flags & libc::O_EXCL != 0 => {
                return errno::fail(libc::EEXIST);
            }
            Reply::Opened(Outcome::Existing | Outcome::Created, of) => of,
            Reply::Opened(Outcome::Missing, _) => return errno::fail(libc::ENOENT),
            Reply::Done | Reply::Removed { .. } | Reply::Refused => return errno::fail(libc::EIO),
        };
        // The name may have passed to another file since the response, which only the table can tell.
        if let Some(result) = open_shared(region, path, flags & !libc::O_EXCL, &plain) {
            return result;
        }
        if SharedFile::find(region, path).is_some_and(|file| file.has_entry()) {
            continue;
        }
        let fd = plain(flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC));
        if fd < 0 {
            // Removed by another process since the answer; whoever creates tries again.
            if create && errno::get() == libc::ENOENT {
                continue;
            }
            return fd;
        }
        return finish_open(File { fd, of, region }, flags);
    }
}

fn finish_open(file: File, flags: c_int) -> c_int {
    if !has_meaning(file.fd, managed(file.of)) {
        return errno::fail(libc::EMFILE);
    }
    if flags & libc::O_TRUNC != 0 && blocks::truncate(file, 0) != 0 {
        return errno::fail(libc::EIO);
    }
    file.fd
}

/// A file without a slot (generation 0) is whole, and local from now on.
fn managed(of: SlotRef) -> Meaning {
    if of.generation == 0 {
        Meaning::None
    } else {
        Meaning::Managed(of)
    }
}

fn open_wal(path: &[u8], segment: WalSegment, flags: c_int, plain: impl Fn(c_int) -> c_int) -> c_int {
    // A writer that probes for a segment must not get one from the tier.
    let reads = flags & (libc::O_ACCMODE | libc::O_CREAT) == libc::O_RDONLY;
    if replica::is_replica() {
        let fd = replica::wal_refusal(segment, reads).map_or_else(|| plain(flags), replica::refuse);
        fds::clear(fd);
        return fd;
    }
    // A reader may want WAL from before this compute, which even the local boot segment lacks. The startup process needs
    // only the boot checkpoint, and must not wait for a download.
    if reads && !walsender::is_starting() {
        let create = false;
        if !matches!(ask(&Question::Open { create, path }), Reply::Opened(..)) {
            // Postgres reports a missing segment as removed.
            let incomplete = plain(flags);
            if incomplete < 0 {
                return incomplete;
            }
            // SAFETY: just opened by us.
            unsafe { real::close()(incomplete) };
            return errno::fail(libc::EIO);
        }
    }
    let fd = plain(flags);
    if fd >= 0 && !has_meaning(fd, Meaning::Wal(segment)) {
        return errno::fail(libc::EMFILE);
    }
    fd
}

/// Closes a descriptor that cannot be given its meaning.
fn has_meaning(fd: c_int, meaning: Meaning) -> bool {
    let set = fds::set(fd, meaning);
    if !set {
        // SAFETY: just opened by us.
        unsafe { real::close()(fd) };
    }
    set
}

/// `fopen`. libc reads the file behind our back afterwards, so all of it is made local first.
///
/// # Safety
/// As `fopen`.
pub(crate) unsafe fn fopen(path: *const c_char, mode: *const c_char) -> *mut FILE {
    // SAFETY: the caller's arguments, here and below.
    unsafe {
        let known = known(path);
        if known.as_ref().is_some_and(|(_, name, _)| replica::hides(name)) {
            replica::refuse("it cannot be promoted; start a primary compute on the branch instead");
            return core::ptr::null_mut();
        }
        if let Some((region, _, PathKind::Managed | PathKind::Wal(_))) = known
            && *mode == b'r' as c_char
        {
            let fd = open(path, libc::O_RDONLY, 0);
            if fd < 0 {
                return core::ptr::null_mut();
            }
            let filled = match fds::get(fd) {
                Meaning::Managed(of) => blocks::fill_all(File { fd, of, region }),
                Meaning::None | Meaning::Wal(_) => true,
            };
            let kept = errno::Kept::now();
            fds::clear(fd);
            real::close()(fd);
            drop(kept);
            if !filled {
                errno::set(libc::EIO);
                return core::ptr::null_mut();
            }
        }
        let file = real::fopen()(path, mode);
        if !file.is_null() {
            fds::clear(libc::fileno(file));
        }
        file
    }
}

/// The file's name in the file table.
///
/// # Safety
/// `path` is null or a C string.
unsafe fn shared(path: *const c_char) -> Option<SharedFile> {
    // SAFETY: by the caller.
    match unsafe { known(path) }? {
        (region, name, PathKind::Managed) => SharedFile::find(region, &name),
        _ => None,
    }
}

/// `stat` or `lstat`. A remote file stays remote, and has the owner and times of the data directory.
///
/// # Safety
/// As `stat`.
pub(crate) unsafe fn stat(path: *const c_char, status: *mut libc::stat, follow: bool) -> c_int {
    // SAFETY: the caller's arguments.
    unsafe {
        let Some(FileState::Remote(blocks)) = shared(path).map(|file| file.state()) else {
            return exists_after_all(path, || real::stat(path, status, follow));
        };
        let result = real::stat(c".".as_ptr(), status, true);
        if result == 0 {
            let status = &mut *status;
            status.st_mode = libc::S_IFREG | 0o600;
            status.st_size = off_t::from(blocks) * PAGE_SIZE as off_t;
            (status.st_ino, status.st_nlink, status.st_blocks) = (0, 1, 0);
        }
        result
    }
}

/// A call that answers ENOENT when there is no local file, and is made again when the tier has it.
///
/// # Safety
/// `path` is a C string.
pub(crate) unsafe fn exists_after_all(path: *const c_char, call: impl Fn() -> c_int) -> c_int {
    // SAFETY: by the caller.
    if replica::is_replica() && unsafe { known(path) }.is_some_and(|(_, name, _)| replica::hides(&name)) {
        return errno::fail(libc::ENOENT);
    }
    let result = call();
    if result == 0 || errno::get() != libc::ENOENT {
        return result;
    }
    // SAFETY: by the caller.
    match unsafe { known(path) } {
        Some((region, name, PathKind::Managed)) => {
            let exists = match SharedFile::find(region, &name).map(|file| file.state()) {
                Some(FileState::Missing) => false,
                Some(FileState::Present(_)) => true,
                _ => !new_relations::contains(&name) && materialise(&name),
            };
            if exists { call() } else { errno::fail(libc::ENOENT) }
        }
        _ => result,
    }
}

/// `truncate`.
///
/// # Safety
/// As `truncate`.
pub(crate) unsafe fn truncate(path: *const c_char, len: off_t) -> c_int {
    // SAFETY: the caller's arguments.
    unsafe {
        let Some((region, _, PathKind::Managed)) = known(path) else {
            return real::truncate()(path, len);
        };
        let fd = open(path, libc::O_RDWR, 0);
        if fd < 0 {
            return fd;
        }
        let result = match fds::get(fd) {
            Meaning::Managed(of) => blocks::truncate(File { fd, of, region }, len),
            Meaning::None | Meaning::Wal(_) => real::ftruncate()(fd, len),
        };
        let _kept = errno::Kept::now();
        fds::clear(fd);
        real::close()(fd);
        result
    }
}

/// `unlink`. The file table or the sidecar removes a managed or carried file and records that in one step: otherwise
/// another process could get the file back from the tier in between, or lose one created under the same name.
///
/// # Safety
/// As `unlink`.
pub(crate) unsafe fn unlink(path: *const c_char) -> c_int {
    // SAFETY: the caller's arguments, here and below.
    let remove = || match unsafe { real::unlink()(path) } == 0 || errno::get() == libc::ENOENT {
        true => Ok(()),
        false => Err(errno::get()),
    };
    match unsafe { shared(path) }.map(|file| file.remove(remove).map_err(error_of)) {
        Some(Ok(())) => return 0,
        Some(Err(Some(error))) => return errno::fail(error),
        Some(Err(None)) | None => {}
    }
    match unsafe { known(path) } {
        Some((_, name, PathKind::Managed)) if unsafe { is_nowhere(path, &name) } => errno::fail(libc::ENOENT),
        // Postgres removes the statistics when it has read them. The tier keeps them for the next start.
        Some((_, path, PathKind::Managed | PathKind::Carried)) if !path.starts_with(b"pg_stat/") => {
            match ask(&Question::Unlink { path: &path }) {
                Reply::Removed { existed: true } => 0,
                Reply::Removed { existed: false } => errno::fail(libc::ENOENT),
                Reply::Done | Reply::Opened(..) | Reply::Refused => errno::fail(libc::EIO),
            }
        }
        _ => unsafe { real::unlink()(path) },
    }
}

/// `rename`. If a carried file took part, returns when the tier has it.
///
/// # Safety
/// As `rename`.
pub(crate) unsafe fn rename(from: *const c_char, to: *const c_char) -> c_int {
    // SAFETY: the caller's arguments, here and below.
    if replica::is_replica() && unsafe { known(to) }.is_some_and(|(_, to, _)| *to == *b"postgresql.auto.conf")
    {
        return replica::refuse("run ALTER SYSTEM on the primary");
    }
    let result = unsafe { real::rename()(from, to) };
    if result != 0 {
        return result;
    }
    let (Some((_, from, old)), Some((_, to, new))) = (unsafe { known(from) }, unsafe { known(to) }) else {
        return result;
    };
    if old != PathKind::Carried && new != PathKind::Carried {
        return result;
    }
    let (from, to) = (&*from, &*to);
    match ask(&Question::Renamed { from, to }) {
        Reply::Done => result,
        Reply::Opened(..) | Reply::Removed { .. } | Reply::Refused => errno::fail(libc::EIO),
    }
}

/// `opendir`. Every name must be known before the directory is read (size functions, `CREATE DATABASE … file_copy`).
/// Not for the postmaster: it looks for left-over temporary files at its start, in every database.
///
/// # Safety
/// As `opendir`.
pub(crate) unsafe fn opendir(directory: *const c_char) -> *mut DIR {
    // SAFETY: the caller's argument, here and below.
    if let Some((region, path, _)) = unsafe { known(directory) }
        && classify_dir(&path) == DirKind::Managed
        && !death::is_postmaster()
    {
        if is_database(&path) && replica::is_before_replay() {
            // A replica may need no other file before it accepts connections.
            greet();
            return unsafe { real::opendir()(directory) };
        }
        let path = path.strip_suffix(b"/").unwrap_or(&path);
        if ask_or_raise(&Question::ListDir { path }, Call::Lookup) != Reply::Done {
            errno::set(libc::EIO);
            return core::ptr::null_mut();
        }
        if let Some(shared) = Directory::find(region, path).filter(Directory::has_remote_files) {
            return unsafe { listing::open(directory, shared) };
        }
    }
    unsafe { real::opendir()(directory) }
}

/// Whether the tier may have files of this directory.
///
/// # Safety
/// `directory` is null or a C string.
pub(crate) unsafe fn is_managed_directory(directory: *const c_char) -> bool {
    // SAFETY: by the caller.
    unsafe { known(directory) }.is_some_and(|(_, path, _)| classify_dir(&path) == DirKind::Managed)
}

fn is_database(directory: &[u8]) -> bool {
    directory.starts_with(b"base/") || directory.starts_with(b"pg_tblspc/")
}
