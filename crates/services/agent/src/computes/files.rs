//! What computes leave on the disk.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use lakebed_fs::discard::{self, DISCARDED, discard};
use lakebed_pghost::directory::wait_for_predecessor;
use lakebed_pghost::server_log::{COLLECTED, FAILED_STORE, STANDARD_ERROR};
use lakebed_scratch::Scratch;
use lakebed_scratch::kept::STANDBY;
use lakebed_transport::Security;

use super::as_user;

/// Works in a compute's directory, where a Postgres superuser can put links. If computes give up root, so does this.
fn inside<T: Send>(home: &Path, work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    let gives_up_root = Security::for_connecting().is_some() && rustix::process::geteuid().is_root();
    let owner = gives_up_root.then(|| home.metadata()).transpose()?;
    as_user(owner.map(|home| (home.uid(), home.gid())), work)?
}

/// The directories of all computes, including those of deleted branches.
pub(super) fn homes(directory: &Path) -> io::Result<Vec<PathBuf>> {
    if !directory.exists() {
        return Ok(Vec::new());
    }
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

/// Starts deleting the scratch files that an earlier agent left.
pub(super) fn remove_leftovers(directory: &Path) -> io::Result<()> {
    let homes = homes(directory)?;
    let bins = homes.iter().map(|home| home.join(DISCARDED));
    discard::empty(bins.filter(|bin| bin.exists()).collect())?;
    for home in &homes {
        discard_abandoned(home);
        discard_standby(home);
    }
    Ok(())
}

pub(super) fn discard_standby(home: &Path) {
    let (files, bin) = ([home.join(STANDBY)], home.join(DISCARDED));
    // A full disk has no room for the bin.
    let remove = || Ok(discard(&files, &bin).or_else(|_| fs::remove_dir_all(&files[0]))?);
    if files[0].exists()
        && let Err(error) = inside(home, remove)
    {
        eprintln!("warning: cannot remove {}: {error:#}", files[0].display());
    }
}

pub(super) fn discard_abandoned(home: &Path) {
    if let Err(error) = inside(home, || lakebed_scratch::discard_abandoned(home)) {
        eprintln!("warning: {error:#}");
    }
}

/// Discards the scratch files of a compute that failed or was killed.
pub(super) async fn discard_after_exit(home: &Path) {
    // A successor's Postgres would not exit.
    if !matches!(inside(home, || Scratch::lock(home)), Ok(Some(_))) {
        return;
    }
    match wait_for_predecessor(&home.join("data")).await {
        Ok(()) => tokio::task::block_in_place(|| discard_abandoned(home)),
        Err(error) => eprintln!(
            "warning: cannot remove the files in {}: {error:#}",
            home.display()
        ),
    }
}

/// Deletes what was discarded, because the threads that do so end with the process.
pub(super) async fn finish_deleting(directory: PathBuf) {
    let delete = move || {
        for bin in homes(&directory)
            .unwrap_or_default()
            .iter()
            .map(|home| home.join(DISCARDED))
        {
            if let Err(error) = fs::remove_dir_all(&bin)
                && bin.exists()
            {
                eprintln!("warning: cannot remove {}: {error}", bin.display());
            }
        }
    };
    let _ = tokio::task::spawn_blocking(delete).await;
}

/// Removes what a compute that has ended left, but for the log of its Postgres: everything else is in the tier. It is out of the way
/// when this returns, and deleted soon.
pub(super) async fn clear(directory: &Path) -> anyhow::Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    wait_for_predecessor(&directory.join("data")).await?;
    let home = directory.to_owned();
    // Destroying a key waits for the disk.
    tokio::task::spawn_blocking(move || inside(&home, || discard_all_but_logs(&home))).await?
}

fn discard_all_but_logs(directory: &Path) -> anyhow::Result<()> {
    Scratch::lock(directory)?.map_or(Ok(()), |scratch| scratch.discard())?;
    let bin = directory.join(DISCARDED);
    let mut left = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let is_log = || {
            path.file_name().is_some_and(|name| {
                name == COLLECTED
                    || name == FAILED_STORE
                    || name.to_string_lossy().starts_with(STANDARD_ERROR)
            })
        };
        if path != bin && !is_log() {
            left.push(path);
        }
    }
    Ok(discard(&left, &bin)?)
}

/// Moves the logs of Postgres to the agent's own. The next user of `home` must not get them: they may be a namesake's.
pub(super) fn keep_logs(home: &Path, logs: &Path) {
    for (name, kept) in crate::server_logs::moved_logs(home, logs) {
        if let Err(error) = fs::rename(home.join(name), kept)
            && error.kind() != io::ErrorKind::NotFound
        {
            eprintln!("warning: cannot keep {name} of {}: {error}", home.display());
        }
    }
}

/// Removes the entries of `directory` that `is_unused` and have not changed for `age`.
pub(super) fn remove_old(
    directory: &Path,
    age: Duration,
    is_unused: impl Fn(&Path) -> bool,
) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let (path, metadata) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?)))?;
        if metadata
            .modified()?
            .elapsed()
            .is_ok_and(|unchanged| unchanged > age)
            && is_unused(&path)
        {
            if metadata.is_dir() {
                fs::remove_dir_all(&path)?
            } else {
                fs::remove_file(&path)?
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn of_a_compute_that_was_stopped_the_log_of_postgres_stays() {
        let home = std::env::temp_dir().join(format!("lakebed-stopped-{}", std::process::id()));
        let (compute, elsewhere) = (home.join("side"), home.join("elsewhere"));
        for directory in [
            &compute.join("data/pg_tblspc"),
            &compute.join("tablespaces/1"),
            &elsewhere,
        ] {
            fs::create_dir_all(directory).unwrap();
        }
        std::os::unix::fs::symlink(&elsewhere, compute.join("data/pg_tblspc/1")).unwrap();
        for file in ["postgres.log", "postgres.log.1", "lock", "data/PG_VERSION"] {
            fs::write(compute.join(file), "1").unwrap();
        }
        for _ in 0..2 {
            clear(&compute).await.unwrap();
            let left = fs::read_dir(&compute).unwrap();
            let mut left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
            // Until its thread is through.
            left.retain(|name| name != DISCARDED);
            left.sort();
            assert_eq!(left, ["postgres.log", "postgres.log.1"]);
        }
        assert!(elsewhere.exists());
        clear(&home.join("never-started")).await.unwrap();
        fs::remove_dir_all(home).unwrap();
    }
}
