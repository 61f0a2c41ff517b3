//! Calls that name a file.
//!
//! A managed file exists for Postgres if the local file exists *or* the tier has it. The shared
//! [file table](lakebed_shim_abi::file_table) decides most calls. The others ask the sidecar, which makes the local file
//! (sparse, at its right size) and says where the states of its blocks are. `stat` and `access` ask only when there is no
//! local file.

use core::sync::atomic::Ordering;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd};

use lakebed_shim_abi::PAGE_SIZE;
use lakebed_shim_abi::file_table::{Failure, FileState, SharedFile};
use lakebed_shim_abi::message::{Outcome, Question};
use lakebed_shim_abi::path::{PathKind, WalSegment};
use lakebed_shim_abi::region::{Region, SlotRef};
use libc::{c_int, mode_t, off_t};

use crate::base::{errno, log, real};
use crate::files::caller::Section;
use crate::files::descriptor::{self, Access, keep_if};
use crate::files::interrupt::Call;
use crate::files::place::{Known, Place};
use crate::files::socket::{Reply, ask, ask_or_raise};
use crate::files::status::Status;
use crate::files::{blocks, new_relations, programs, replica, transfer, walsender, warm_read};

/// Whether a managed file is known to exist neither locally nor in the tier.
fn is_nowhere(place: Place<'_>, name: &[u8]) -> bool {
    new_relations::contains(name) && place.status().err() == Some(libc::ENOENT)
}

/// Takes the result of an `open`.
fn owned(fd: c_int) -> Result<OwnedFd, c_int> {
    match fd {
        // SAFETY: just opened by us.
        0.. => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(errno::get()),
    }
}

/// Makes the local file, if the tier has it.
fn materialise(path: &[u8]) -> Result<(), c_int> {
    match ask_or_raise(&Question::Open { create: false, path }, Call::Lookup) {
        Reply::Opened(Outcome::Existing, _) => Ok(()),
        Reply::Opened(..) => Err(libc::ENOENT),
        Reply::Done | Reply::Removed { .. } | Reply::Refused => Err(libc::EIO),
    }
}

/// `openat`.
pub(crate) fn open(place: Place<'_>, flags: c_int, mode: mode_t) -> c_int {
    if let Err(error) = programs::admit(place) {
        return errno::fail(error);
    }
    // A program that inherited the descriptor would use it without the shim.
    let plain = |flags| place.open(flags | libc::O_CLOEXEC, mode);
    let known = place.known();
    if let Some((region, name, PathKind::Managed)) = &known
        && flags & libc::O_DIRECTORY == 0
    {
        if let Some(result) = open_shared(*region, name, flags, plain) {
            return result;
        }
        if flags & libc::O_CREAT == 0 && is_nowhere(place, name) {
            return errno::fail(libc::ENOENT);
        }
        return open_managed(*region, name, flags, plain);
    }
    if flags & (libc::O_TRUNC | libc::O_APPEND) != 0
        && let Err(error) = descriptor::expose_at(place, Access::Write)
    {
        return errno::fail(error);
    }
    if let Some((_, name, PathKind::Wal(segment))) = known {
        return open_wal(&name, segment, flags, plain);
    }
    // The name may be a link to a managed file.
    let fd = place.open(flags, mode);
    keep_if(fd, || descriptor::expose(fd, Access::Read))
}

/// The result of `open`, if the file table decides it.
fn open_shared(region: Region, path: &[u8], flags: c_int, plain: impl Fn(c_int) -> c_int) -> Option<c_int> {
    let file = SharedFile::find(region, path)?;
    let create = flags & libc::O_CREAT != 0;
    let open_with = |more| {
        owned(plain(
            flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC) | more,
        ))
    };
    let register = |fd: &OwnedFd, slot| {
        Status::of(fd.as_raw_fd())
            .is_ok_and(|status| region.inodes().register(status.inode, slot, blocks::get_memory))
    };
    let create_file = || {
        let _section = Section::enter().map_err(Failure::System)?;
        file.create_registered(|| open_with(libc::O_CREAT | libc::O_TRUNC), register)
    };
    let opened = match create.then(create_file) {
        Some(Err(Failure::Exists)) if flags & libc::O_EXCL == 0 => file.open(|| open_with(0)),
        Some(created) => created,
        None => file.open(|| open_with(0)),
    };
    Some(match opened {
        Ok((fd, of)) => {
            region.control().counters.opens.fetch_add(1, Ordering::Relaxed);
            finish_open(region, fd.into_raw_fd(), of, flags)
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
        return finish_open(region, fd, of, flags);
    }
}

fn finish_open(region: Region, fd: c_int, of: SlotRef, flags: c_int) -> c_int {
    warm_read::note(fd, Some(of).filter(|of| *of != SlotRef::default()));
    keep_if(fd, || {
        if of != SlotRef::default() && region.inodes().slot(Status::of(fd)?.inode) != Some(of) {
            return Err(match region.is_current(of) {
                true => log::refusal("a relation file that was replaced, or whose inode number has changed"),
                false => libc::ENOENT,
            });
        }
        // The offset of an append does not say which blocks it changes, and libc uses the standard descriptors itself.
        if flags & libc::O_APPEND != 0 || fd <= libc::STDERR_FILENO {
            descriptor::expose(fd, Access::Write)?;
        }
        if flags & libc::O_TRUNC != 0 {
            transfer::truncate(fd, 0)?;
        }
        Ok(())
    })
}

fn open_wal(path: &[u8], segment: WalSegment, flags: c_int, plain: impl Fn(c_int) -> c_int) -> c_int {
    // A writer that probes for a segment must not get one from the tier.
    let reads = flags & (libc::O_ACCMODE | libc::O_CREAT) == libc::O_RDONLY;
    if replica::is_replica() {
        return replica::wal_refusal(segment, reads).map_or_else(|| plain(flags), replica::refuse);
    }
    // A reader may want WAL from before this compute, which even the local boot segment lacks. The startup process needs
    // only the boot checkpoint, and must not wait for a download.
    if reads && !walsender::is_starting() {
        let create = false;
        if !matches!(ask(&Question::Open { create, path }), Reply::Opened(..)) {
            // Postgres reports a missing segment as removed.
            return keep_if(plain(flags), || Err(libc::EIO));
        }
    }
    plain(flags)
}

/// Before libc opens a file without the shim, as for a stream. It cannot create a managed file that way.
pub(crate) fn expose(place: Place<'_>, access: Access) -> Result<(), c_int> {
    match place.known() {
        Some((_, name, _)) if replica::hides(&name) => {
            replica::refuse("it cannot be promoted; start a primary compute on the branch instead");
            Err(errno::get())
        }
        Some((_, _, PathKind::Managed | PathKind::Wal(_))) => {
            descriptor::expose(owned(open(place, libc::O_RDONLY, 0))?.as_raw_fd(), access)
        }
        _ => descriptor::expose_at(place, access),
    }
}

/// The file's name in the file table.
fn shared(known: Option<&Known<'_>>) -> Option<SharedFile> {
    match known? {
        (region, name, PathKind::Managed) => SharedFile::find(*region, name),
        _ => None,
    }
}

/// `fstatat`. A remote file stays remote, and has the owner and times of the current directory.
///
/// # Safety
/// `status` has room for the result.
pub(crate) unsafe fn stat(place: Place<'_>, status: *mut libc::stat, flags: c_int) -> c_int {
    let known = place.known();
    // SAFETY: the caller's arguments.
    unsafe {
        let Some(FileState::Remote(blocks)) = shared(known.as_ref()).map(|file| file.state()) else {
            return exists_after_all(known, || {
                real::stat(place.directory, place.path.as_ptr(), status, flags)
            });
        };
        let result = real::stat(libc::AT_FDCWD, c".".as_ptr(), status, 0);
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
pub(crate) fn exists_after_all(known: Option<Known<'_>>, call: impl Fn() -> c_int) -> c_int {
    if known.as_ref().is_some_and(|(_, name, _)| replica::hides(name)) {
        return errno::fail(libc::ENOENT);
    }
    let result = call();
    match known {
        Some((region, name, PathKind::Managed)) if result != 0 && errno::get() == libc::ENOENT => {
            let exists = match SharedFile::find(region, &name).map(|file| file.state()) {
                Some(FileState::Missing) => Err(libc::ENOENT),
                Some(FileState::Present(_)) => Ok(()),
                _ if new_relations::contains(&name) => Err(libc::ENOENT),
                _ => materialise(&name),
            };
            exists.map_or_else(errno::fail, |()| call())
        }
        _ => result,
    }
}

/// `truncate`.
pub(crate) fn truncate(place: Place<'_>, len: off_t, plain: impl FnOnce() -> c_int) -> Result<c_int, c_int> {
    if let Some((_, _, PathKind::Managed)) = place.known() {
        return transfer::truncate(owned(open(place, libc::O_RDWR, 0))?.as_raw_fd(), len).map(|()| 0);
    }
    descriptor::expose_at(place, Access::Write)?;
    Ok(plain())
}

/// `unlink`. The file table or the sidecar removes a managed or carried file and records that in one step: otherwise
/// another process could get the file back from the tier in between, or lose one created under the same name.
pub(crate) fn unlink(place: Place<'_>, plain: impl Fn() -> c_int) -> Result<c_int, c_int> {
    let known = place.known();
    // A removed file has no block states, so its remaining readers would find holes. Postgres empties most files itself.
    if let Some((region, _, PathKind::Managed)) = known
        && place
            .status()
            .is_ok_and(|status| status.size > 0 && descriptor::slot(region, &status).is_some())
    {
        transfer::truncate(
            owned(place.open(libc::O_RDWR | libc::O_CLOEXEC, 0))?.as_raw_fd(),
            0,
        )?;
    }
    let remove = || match plain() == 0 || errno::get() == libc::ENOENT {
        true => Ok(()),
        false => Err(errno::get()),
    };
    let remove_shared = |file: SharedFile| {
        let _section = Section::enter()?;
        file.remove(remove).map_err(error_of)
    };
    match shared(known.as_ref()).map(remove_shared) {
        Some(Ok(())) => return Ok(0),
        Some(Err(Some(error))) => return Err(error),
        Some(Err(None)) | None => {}
    }
    match known {
        Some((_, name, PathKind::Managed)) if is_nowhere(place, &name) => Err(libc::ENOENT),
        // Postgres removes the statistics when it has read them. The tier keeps them for the next start.
        Some((_, path, PathKind::Managed | PathKind::Carried)) if !path.starts_with(b"pg_stat/") => {
            match ask(&Question::Unlink { path: &path }) {
                Reply::Removed { existed: true } => Ok(0),
                Reply::Removed { existed: false } => Err(libc::ENOENT),
                Reply::Done | Reply::Opened(..) | Reply::Refused => Err(libc::EIO),
            }
        }
        _ => Ok(plain()),
    }
}

/// The name of a managed file says which pages of the tier it has, and Postgres never gives one to another file.
fn refuse_managed(known: Option<&Known<'_>>) -> Result<(), c_int> {
    match known {
        Some((_, _, PathKind::Managed)) => Err(log::refusal("to rename or replace a relation file")),
        _ => Ok(()),
    }
}

/// A hard link outlives the compute, and other programs read it.
pub(crate) fn before_link(from: Place<'_>, to: Place<'_>) -> Result<(), c_int> {
    refuse_managed(to.known().as_ref())?;
    match from.known() {
        Some((_, _, PathKind::Managed)) => expose(from, Access::Read),
        _ => descriptor::expose_at(from, Access::Read),
    }
}

/// `rename`. If a carried file took part, returns when the tier has it.
pub(crate) fn rename(from: Place<'_>, to: Place<'_>, plain: impl FnOnce() -> c_int) -> Result<c_int, c_int> {
    let (from, to) = (from.known(), to.known());
    refuse_managed(from.as_ref())?;
    refuse_managed(to.as_ref())?;
    if replica::is_replica()
        && to
            .as_ref()
            .is_some_and(|(_, to, _)| **to == *b"postgresql.auto.conf")
    {
        return Ok(replica::refuse("run ALTER SYSTEM on the primary"));
    }
    match (plain(), from, to) {
        (0, Some((_, from, old)), Some((_, to, new))) if [old, new].contains(&PathKind::Carried) => {
            match ask(&Question::Renamed { from: &from, to: &to }) {
                Reply::Done => Ok(0),
                Reply::Opened(..) | Reply::Removed { .. } | Reply::Refused => Err(libc::EIO),
            }
        }
        (result, ..) => Ok(result),
    }
}
