//! Reads, writes and syncs of a descriptor, by its [`Meaning`].
//!
//! Each function takes the caller's own libc call as `plain`. An offset of `None` is the file's position.

use libc::{c_int, off_t, size_t, ssize_t};

use crate::base::{errno, log, real};
use crate::files::descriptor::{Access, Meaning, expose, meaning};
use crate::files::empty_pages::Extension;
use crate::files::iov::{Buffers, Transfer};
use crate::files::place::{Name, path_of};
use crate::files::{attachment, blocks, free_space, limits, wal, warm_read, watchdog};

pub(crate) fn read<T: Transfer>(
    fd: c_int,
    into: impl Fn() -> Option<T>,
    offset: Option<off_t>,
    plain: impl FnOnce() -> ssize_t,
) -> Result<ssize_t, c_int> {
    if let Some(count) = offset.and_then(|offset| warm_read::attempt(fd, &into()?, offset)) {
        return Ok(count);
    }
    match meaning(fd)? {
        Meaning::Tracked(file) => {
            warm_read::note(fd, Some(file.slot.of()));
            let into = into().ok_or(libc::EINVAL)?;
            at(fd, offset, into.bytes(), |offset| {
                blocks::read(&file, &into, offset)
            })
        }
        Meaning::Local | Meaning::Wal(_) => {
            warm_read::note(fd, None);
            let count = plain();
            if count > 0
                && let Some(into) = into()
            {
                watchdog::check_untracked_read(fd, &into, count as usize);
            }
            Ok(count)
        }
        Meaning::None => Ok(plain()),
    }
}

pub(crate) fn write<T: Transfer>(
    fd: c_int,
    from: impl Fn() -> Option<T>,
    offset: Option<off_t>,
    plain: impl FnOnce() -> ssize_t,
) -> Result<ssize_t, c_int> {
    let from = || from().ok_or(libc::EINVAL);
    let mut found = meaning(fd)?;
    if let Some(page) = offset.and_then(|offset| free_space::page_to_log(fd, &found, &from().ok()?, offset)) {
        drop(found);
        free_space::log(page);
        found = meaning(fd)?;
    }
    let end = offset.and_then(|offset| Extension::of_write(fd, &found, &from().ok()?, offset));
    let written = write_as(found, fd, from, offset, plain)?;
    if let Some(end) = end.filter(|_| from().is_ok_and(|from| from.bytes() as ssize_t == written)) {
        end.log();
    }
    Ok(written)
}

fn write_as<T: Transfer>(
    meaning: Meaning,
    fd: c_int,
    from: impl Fn() -> Result<T, c_int>,
    offset: Option<off_t>,
    plain: impl FnOnce() -> ssize_t,
) -> Result<ssize_t, c_int> {
    match meaning {
        Meaning::Wal(segment) => {
            let from = from()?;
            at(fd, offset, from.bytes(), |offset| {
                segment.write(fd, &from, offset)
            })
        }
        // Postgres writes WAL at an offset, and its signal handlers write to pipes without one.
        _ if offset.is_some() && wal::is_being_written() => Err(log::refusal(
            "a write of WAL to another file; an extension may have closed its descriptor",
        )),
        Meaning::Tracked(file) => {
            let from = from()?;
            limits::admit(fd, offset, || from.bytes())?;
            at(fd, offset, from.bytes(), |offset| {
                blocks::write(&file, &from, offset)
            })
        }
        Meaning::Local => {
            limits::admit(fd, offset, || from().map_or(0, |from| from.bytes()))?;
            if let Some(region) = offset.and_then(|_| attachment::region()) {
                region.slot_table().note_progress();
            }
            Ok(plain())
        }
        Meaning::None => Ok(plain()),
    }
}

/// Without an offset, the position advances first, so that threads and processes that share it get separate ranges.
fn at(
    fd: c_int,
    offset: Option<off_t>,
    bytes: usize,
    transfer: impl FnOnce(off_t) -> Result<ssize_t, c_int>,
) -> Result<ssize_t, c_int> {
    if let Some(offset) = offset {
        return transfer(offset);
    }
    let end = advance(fd, bytes as off_t)?;
    let result = transfer(end - bytes as off_t);
    let unused = bytes as off_t - result.unwrap_or(0).max(0) as off_t;
    if unused > 0 {
        advance(fd, -unused)?;
    }
    result
}

fn advance(fd: c_int, bytes: off_t) -> Result<off_t, c_int> {
    // SAFETY: no pointers.
    match unsafe { real::lseek()(fd, bytes, libc::SEEK_CUR) } {
        ..0 => Err(errno::get()),
        position => Ok(position),
    }
}

/// A descriptor, and the offset to use and advance in place of its position.
pub(crate) type End<'a> = (c_int, Option<&'a mut off_t>);

/// `copy_file_range` and `sendfile`. `None` if the kernel can do it.
pub(crate) fn copy(from: End<'_>, to: End<'_>, len: size_t) -> Result<Option<ssize_t>, c_int> {
    let is_plain = |fd| meaning(fd).map(|meaning| matches!(meaning, Meaning::None | Meaning::Local));
    match is_plain(from.0)? && is_plain(to.0)? {
        true => Ok(None),
        false => copy_buffered(from, to, len).map(Some),
    }
}

/// Copies one buffer's worth, which is a legal result.
#[inline(never)]
fn copy_buffered(
    (from, from_offset): End<'_>,
    (to, to_offset): End<'_>,
    len: size_t,
) -> Result<ssize_t, c_int> {
    let mut buffer = [0u8; 32 << 10];
    let (base, len) = (buffer.as_mut_ptr().cast(), len.min(buffer.len()));
    let (source, target) = (from_offset.as_deref().copied(), to_offset.as_deref().copied());
    // SAFETY: the buffer above, here and below.
    let got = read(
        from,
        || Some(Buffers::one(base, len)),
        source,
        || unsafe {
            source.map_or_else(
                || real::read()(from, base, len),
                |at| real::pread()(from, base, len, at),
            )
        },
    )?;
    let Ok(len @ 1..) = usize::try_from(got) else {
        return Ok(got);
    };
    let result = write(
        to,
        || Some(Buffers::one(base, len)),
        target,
        || unsafe {
            target.map_or_else(
                || real::write()(to, base, len),
                |at| real::pwrite()(to, base, len, at),
            )
        },
    );
    let put = result.unwrap_or(0).max(0);
    if source.is_none() && put < got {
        advance(from, (put - got) as off_t)?;
    }
    for offset in [from_offset, to_offset].into_iter().flatten() {
        *offset += put as off_t;
    }
    result
}

/// `ftruncate`.
pub(crate) fn truncate(fd: c_int, len: off_t) -> Result<(), c_int> {
    if let Meaning::Tracked(file) = meaning(fd)? {
        return blocks::truncate(&file, len);
    }
    expose(fd, Access::Write)?;
    // SAFETY: no pointers.
    if unsafe { real::ftruncate()(fd, len) } == 0 {
        Ok(())
    } else {
        Err(errno::get())
    }
}

/// `fsync` and its relatives. They skip the data directory, which does not outlive the compute.
pub(crate) fn sync(fd: c_int, plain: impl FnOnce() -> c_int) -> Result<c_int, c_int> {
    let is_scratch = match meaning(fd)? {
        Meaning::Tracked(_) | Meaning::Wal(_) => true,
        Meaning::None | Meaning::Local => {
            attachment::region()
                .and_then(|_| path_of(fd))
                .is_some_and(|path| {
                    let file = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
                    // A sync of the socket's lock file would delay every start.
                    file.starts_with(b".s.PGSQL.") || Name::of_path(&path).is_some()
                })
        }
    };
    Ok(if is_scratch { 0 } else { plain() })
}
