//! A fresh data directory, from the basebackup.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
pub use lakebed_fs::owner::{Owner, give, make_directories, owner_of};
use lakebed_pgconf::includes::resolve;
use lakebed_pgconf::{Configuration, MAIN_FILE};
use lakebed_proto::v1;
use lakebed_types::PgVersion;
use lakebed_types::data_directory::{COMPUTE_MARKER, is_inside};
use tonic::Streaming;

use crate::configuration::config_files::LocalFiles;

/// The sidecar's configuration file, next to the data directory; see [`crate::configuration::own_config`].
pub const OWN_CONFIG: &str = "lakebed.conf";
/// Earlier versions kept that file in the data directory, and appended this line to `postgresql.conf`.
const FORMER_INCLUDE: &[u8] = b"include_if_exists = 'lakebed.conf'";

/// Receives a basebackup into `data`, which must be empty or missing. Tablespaces become directories below `tablespaces`. Returns the
/// files that came without their pages, with their sizes in bytes; they are not made.
///
/// # Errors
/// The stream breaks, the disk is full, or a path leads elsewhere.
pub async fn receive(
    mut chunks: Streaming<v1::FileChunk>,
    data: &Path,
    tablespaces: &Path,
    owner: Owner,
) -> anyhow::Result<HashMap<String, u64>> {
    make_directories(data, owner).with_context(|| format!("creating {}", data.display()))?;
    let mut on_demand = HashMap::new();
    let mut open: Option<(PathBuf, File)> = None;
    while let Some(chunk) = chunks.message().await.context("receiving the basebackup")? {
        let relative = chunk.path.trim_end_matches('/');
        if !is_inside(relative) {
            bail!(
                "the basebackup contains `{}`, which is outside the data directory",
                chunk.path
            );
        }
        let path = data.join(relative);
        let failed = || format!("writing {}", path.display());
        if !chunk.link_target.is_empty() {
            let name = path.file_name().unwrap_or_default();
            let target = tablespaces.join(name);
            make_directories(&target, owner).with_context(failed)?;
            symlink(&target, &path).with_context(failed)?;
            let from = String::from_utf8_lossy(&chunk.link_target).into_owned();
            tracing::info!(tablespace = %String::from_utf8_lossy(name.as_bytes()), from, to = %target.display(), "relocated a tablespace");
            continue;
        }
        if chunk.on_demand {
            on_demand.insert(chunk.path, chunk.file_bytes);
            continue;
        }
        if chunk.path.ends_with('/') {
            // A compute crashed after a directory had replaced a stored file, and before it had stored the deletion.
            if path.is_file() {
                fs::remove_file(&path).with_context(failed)?;
            }
            make_directories(&path, owner).with_context(failed)?;
            continue;
        }
        if open.as_ref().is_none_or(|(open, _)| *open != path) {
            if let Some(directory) = path.parent() {
                make_directories(directory, owner).with_context(failed)?;
            }
            let file = File::create(&path).with_context(failed)?;
            file.set_permissions(Permissions::from_mode(0o600))
                .with_context(failed)?;
            give(&path, owner).with_context(failed)?;
            open = Some((path.clone(), file));
        }
        if let Some((_, file)) = &open {
            file.write_all_at(&chunk.data, chunk.offset)
                .with_context(failed)?;
            if chunk.last && chunk.file_bytes > 0 {
                file.set_len(chunk.file_bytes).with_context(failed)?;
            }
        }
        if chunk.last {
            open = None;
        }
    }
    configure(data, owner).context("writing the configuration")?;
    Ok(on_demand)
}

/// Replaces a file atomically, and creates its directory if necessary.
pub(crate) fn write_file(path: &Path, content: &[u8], mode: u32, owner: Owner) -> io::Result<()> {
    make_directories(path.parent().unwrap_or(path), owner)?;
    let temporary = path.with_added_extension("new");
    // If this fails, so does the creation.
    let _ = fs::remove_file(&temporary);
    File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary)?
        .write_all(content)?;
    give(&temporary, owner)?;
    fs::rename(temporary, path)
}

/// Removes what earlier versions added to the configuration, and creates what Postgres requires.
pub(crate) fn configure(data: &Path, owner: Owner) -> io::Result<()> {
    let (main, former) = (data.join(MAIN_FILE), data.join(OWN_CONFIG));
    // An imported base backup of such a compute has the file itself.
    if fs::read(&former).is_ok_and(|text| text.starts_with(b"# Written by the sidecar")) {
        fs::remove_file(&former)?;
    }
    if !main.exists() {
        write_file(&main, b"", 0o600, owner)?;
    }
    let text = fs::read(&main)?;
    let mut lines = text.split(|&byte| byte == b'\n');
    if let Some(index) = lines.position(|line| line.trim_ascii() == FORMER_INCLUDE)
        && !former.exists()
    {
        // Left blank, so that line numbers match the stored file.
        write_file(
            &main,
            &lakebed_pgconf::syntax::replace_line(&text, index + 1, b"\n"),
            0o600,
            owner,
        )?;
    }
    // The tier stores no empty directories.
    for include in Configuration::of_data_directory(&LocalFiles(data)).includes {
        let target = data.join(resolve(&include.file, &include.value));
        let inside = target
            .strip_prefix(data)
            .is_ok_and(|path| path.to_str().is_some_and(is_inside));
        if include.name == "include_dir" && inside {
            // Postgres reports a directory that cannot exist.
            let _ = make_directories(&target, owner);
        }
    }
    Ok(())
}

/// Keeps `pg_ctl restart` from starting Postgres here without the shim, and an import from taking this for a cluster.
pub(crate) fn mark_as_cache(data: &Path, owner: Owner) -> io::Result<()> {
    let (name, content) = COMPUTE_MARKER;
    write_file(&data.join(name), content.as_bytes(), 0o600, owner)
}

/// Deletes the cached files of tablespaces that this compute's Postgres created outside `directory`. The next compute keeps
/// those tablespaces inside its own, and the leftovers would block the location. Call it only right after Postgres has
/// exited: later the location may belong to another server.
pub(crate) fn remove_outside_tablespaces(data: &Path, directory: &Path, version: PgVersion) {
    let prefix = format!("PG_{}_", version.major());
    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    let locations = entries(&data.join("pg_tblspc")).filter_map(|link| fs::read_link(link.path()).ok());
    for location in locations.filter(|location| location.is_absolute() && !location.starts_with(directory)) {
        for own in
            entries(&location).filter(|entry| entry.file_name().as_bytes().starts_with(prefix.as_bytes()))
        {
            if let Err(error) = fs::remove_dir_all(own.path()) {
                tracing::warn!(path = %own.path().display(), %error, "cannot delete the cached files of a tablespace");
            }
        }
    }
}
