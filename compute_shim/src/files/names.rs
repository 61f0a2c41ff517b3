//! Calls that name a file.
//!
//! A managed file exists for Postgres if the local file exists *or* the tier has it. Once its name is
//! [local](lakebed_shim_abi::stored), the file system decides. Until then a call asks the sidecar, which makes the local file
//! (sparse, at its right size) and the states of its blocks. `stat` and `access` ask only when there is no local file.

use core::sync::atomic::Ordering;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd};

use lakebed_shim_abi::message::{Outcome, Question};
use lakebed_shim_abi::path::{PathKind, WalSegment};
use lakebed_shim_abi::region::{Region, SlotRef};
use lakebed_shim_abi::slots::{Inode, Refusal};
use lakebed_shim_abi::stored::Location;
use lakebed_shim_abi::{FileId, PAGE_SIZE};
use libc::{c_int, mode_t, off_t};

use crate::base::{errno, log, real};
use crate::files::caller::Section;
use crate::files::descriptor::{self, Access, keep_if};
use crate::files::interrupt::Call;
use crate::files::place::{Known, Place, is_data_directory};
use crate::files::socket::{Reply, ask, ask_or_raise};
use crate::files::status::Status;
use crate::files::{attachment, blocks, free_space, programs, replica, transfer, walsender, warm_read};

/// Where a relation file is. Only the sidecar knows the segments of SLRUs.
fn locate(known: Option<&Known<'_>>) -> Option<(Region, FileId, Location)> {
    let (region, name, PathKind::Managed) = known? else {
        return None;
    };
    let file = region.stored_files().file(name)?;
    Some((*region, file, region.stored_files().location(file)))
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
        region.control().counters.opens.fetch_add(1, Ordering::Relaxed);
        free_space::watch_autovacuum();
        if let Some((_, file, Location::Local)) = locate(known.as_ref())
            && let Some(result) = open_local(*region, file, flags, plain)
            // The sidecar may have created it, and not yet changed its owner.
            && (result >= 0 || errno::get() != libc::EACCES)
        {
            return result;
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

/// The result of `open`, unless the sidecar must wait for another process or make the directory.
fn open_local(region: Region, file: FileId, flags: c_int, plain: impl Fn(c_int) -> c_int) -> Option<c_int> {
    let (slots, create) = (region.slot_table(), flags & libc::O_CREAT != 0);
    let open_with = |more| {
        owned(plain(
            flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC) | more,
        ))
    };
    let create_file = || {
        let _section = Section::enter().map_err(Refusal::System)?;
        let inode = |fd: &OwnedFd| Some(Status::of(fd.as_raw_fd()).ok()?.inode);
        slots.create(
            file,
            || open_with(libc::O_CREAT | libc::O_EXCL),
            inode,
            blocks::get_memory,
        )
    };
    let opened = match create.then(create_file) {
        Some(Err(Refusal::System(libc::EEXIST))) if flags & libc::O_EXCL == 0 => {
            slots.open(file, || open_with(0))
        }
        Some(created) => created,
        None => slots.open(file, || open_with(0)),
    };
    match opened {
        Ok((fd, of)) => Some(finish_open(region, fd.into_raw_fd(), of, flags)),
        Err(Refusal::System(error)) if !create || error != libc::ENOENT => Some(errno::fail(error)),
        Err(_) => None,
    }
}

fn open_managed(region: Region, path: &[u8], mut flags: c_int, plain: impl Fn(c_int) -> c_int) -> c_int {
    let create = flags & libc::O_CREAT != 0;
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
        // Another round would find the file that this one has created.
        flags &= !libc::O_EXCL;
        if let Some(file) = region.stored_files().file(path) {
            match open_local(region, file, flags, &plain) {
                Some(result) => return result,
                None => continue,
            }
        }
        let fd = plain(flags & !(libc::O_CREAT | libc::O_TRUNC));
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
        let slots = region.slot_table();
        if let Some(slot) = slots.get(of)
            && slot.inode() != Status::of(fd)?.inode
            && slot.is_live()
        {
            return Err(log::refusal(
                "a relation file that was replaced, or whose inode number has changed",
            ));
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

/// `fstatat`. A remote file stays remote, and has the owner and times of the current directory.
///
/// # Safety
/// `status` has room for the result.
pub(crate) unsafe fn stat(place: Place<'_>, status: *mut libc::stat, flags: c_int) -> c_int {
    // SAFETY: the caller's arguments, here and below.
    let plain = || unsafe { real::stat(place.directory, place.path.as_ptr(), status, flags) };
    // Returns the inode of the current directory.
    let remote = |blocks: u32| unsafe {
        (real::stat(libc::AT_FDCWD, c".".as_ptr(), status, 0) == 0).then(|| {
            let status = &mut *status;
            let directory = Inode::new(status.st_dev, status.st_ino);
            status.st_mode = libc::S_IFREG | 0o600;
            status.st_size = off_t::from(blocks) * PAGE_SIZE as off_t;
            (status.st_ino, status.st_nlink, status.st_blocks) = (0, 1, 0);
            directory
        })
    };
    // The size functions ask about every fork and segment, so Postgres's own spelling takes one system call.
    let stored = attachment::region().filter(|_| place.directory == libc::AT_FDCWD);
    if let Some(region) = stored
        && let Some(file) = region.stored_files().file(place.path.to_bytes())
    {
        let (stored, is_here) = (region.stored_files(), |blocks| {
            remote(blocks).is_some_and(is_data_directory)
        });
        match stored.location(file) {
            // The kernel would search the directory, and remember each name. Only replay can create a fork of an unopened relation.
            Location::Local if !replica::is_replica() && stored.is_missing(file) && is_here(0) => {
                return errno::fail(libc::ENOENT);
            }
            Location::Local => return plain(),
            Location::Remote(blocks) if is_here(blocks) => return 0,
            _ => {}
        }
    }
    let known = place.known();
    match locate(known.as_ref()) {
        Some((_, _, Location::Remote(blocks))) => remote(blocks).map_or(-1, |_| 0),
        _ => exists_after_all(known, plain),
    }
}

/// A call that answers ENOENT when there is no local file, and is made again when the tier has it.
pub(crate) fn exists_after_all(known: Option<Known<'_>>, call: impl Fn() -> c_int) -> c_int {
    if known.as_ref().is_some_and(|(_, name, _)| replica::hides(name)) {
        return errno::fail(libc::ENOENT);
    }
    // Before the call, because a file may become local after it.
    let is_local = matches!(locate(known.as_ref()), Some((_, _, Location::Local)));
    let result = call();
    match known {
        Some((_, name, PathKind::Managed)) if !is_local && result != 0 && errno::get() == libc::ENOENT => {
            materialise(&name).map_or_else(errno::fail, |()| call())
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

/// `unlink`. The sidecar removes a carried file, and one whose name is not local yet: otherwise another process could get it back
/// from the tier.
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
    if let Some((region, file, Location::Local)) = locate(known.as_ref()) {
        let _section = Section::enter()?;
        let remove = || if plain() == 0 { Ok(()) } else { Err(errno::get()) };
        match region.slot_table().remove(file, remove) {
            Ok(()) => return Ok(0),
            Err(Refusal::System(error)) => return Err(error),
            Err(_) => {}
        }
    }
    match known {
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
