//! The operating system user that Postgres runs as, when Lakebed runs as root.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use anyhow::Context;

/// Whose files are written, when this process is root.
pub type Owner = Option<(u32, u32)>;

/// Ids of the user that Postgres runs as. None when this process is not root and runs it as itself.
///
/// # Errors
/// There is no such user.
pub fn owner_of(user: &str) -> anyhow::Result<Owner> {
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let passwd = fs::read_to_string("/etc/passwd").context("reading /etc/passwd")?;
    let ids = passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let (uid, gid) = (fields.nth(1)?.parse().ok()?, fields.next()?.parse().ok()?);
        (name == user).then_some((uid, gid))
    });
    let ids = ids.with_context(|| {
        format!("Postgres refuses to run as root and there is no user `{user}`: create it, or name another (--run-as)")
    })?;
    Ok(Some(ids))
}

/// Gives a path to its owner.
///
/// # Errors
/// The path is gone.
pub fn give(path: &Path, owner: Owner) -> io::Result<()> {
    match owner {
        Some((uid, gid)) => chown(path, Some(uid), Some(gid)),
        None => Ok(()),
    }
}

/// Makes a directory and its missing parents, each given to the owner.
///
/// # Errors
/// The disk is full, or something that is no directory is in the way.
pub fn make_directories(path: &Path, owner: Owner) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    for directory in missing.into_iter().rev() {
        match fs::create_dir(directory) {
            Ok(()) => {
                fs::set_permissions(directory, Permissions::from_mode(0o700))?;
                give(directory, owner)?;
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Runs `work` on a thread that has only the owner's rights, as have the threads that it starts. Root must not follow paths in a
/// directory where the owner can put links.
///
/// # Errors
/// The thread cannot change its user.
pub fn as_owner<T: Send>(owner: Owner, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};
    let Some((uid, gid)) = owner else {
        return Ok(work());
    };
    let unprivileged = || {
        set_thread_groups(&[])?;
        set_thread_gid(Gid::from_raw(gid))?;
        set_thread_uid(Uid::from_raw(uid))?;
        Ok(work())
    };
    std::thread::scope(|scope| scope.spawn(unprivileged).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
