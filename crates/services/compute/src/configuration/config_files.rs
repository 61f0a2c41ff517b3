//! Stores the configuration files of the data directory in the tier, for the next compute.
//!
//! The shim sees `ALTER SYSTEM`, but not an editor. So the files are polled every second, and once more when Postgres
//! has stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, anyhow};
use lakebed_control_client::ticks::next_tick;
use lakebed_fs::beneath::{Beneath, is_unavailable};
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_pgconf::includes::resolve;
use lakebed_pgconf::{AUTO_FILE, Configuration, Files as _, MAIN_FILE};
use lakebed_types::Term;
use lakebed_types::data_directory::{FileKind, classify, is_inside};
use tokio::sync::Mutex;

use crate::configuration::settings::Settings;
use crate::files::Files;
use crate::scanned::Scanned;

const POLL: Duration = Duration::from_secs(1);
/// An editor may remove a file for a moment while it saves it.
const DELETION_DELAY: Duration = Duration::from_millis(100);
/// Larger files are not stored.
const MAX_BYTES: u64 = 1 << 20;
/// Postgres opens no longer path (`MAXPGPATH`).
const MAX_PATH_BYTES: usize = 1024;
/// Files that are stored even if no setting refers to them.
const ENDINGS: [&str; 5] = [".conf", ".crt", ".key", ".pem", ".crl"];
/// Directories that hold database state, besides the transient ones.
const DATABASE_DIRECTORIES: [&str; 10] = [
    "base",
    "global",
    "pg_commit_ts",
    "pg_logical",
    "pg_multixact",
    "pg_replslot",
    "pg_stat",
    "pg_tblspc",
    "pg_twophase",
    "pg_xact",
];
/// Settings that name a file or directory which Postgres reads.
const PATH_SETTINGS: [&str; 10] = [
    "hba_file",
    "hosts_file",
    "ident_file",
    "krb_server_keyfile",
    "ssl_ca_file",
    "ssl_cert_file",
    "ssl_crl_dir",
    "ssl_crl_file",
    "ssl_dh_params_file",
    "ssl_key_file",
];

/// File contents by path, relative to the data directory.
pub(crate) type Snapshot = BTreeMap<String, Vec<u8>>;

/// Stored files that no longer count as configuration. [`crate::extension_files`] replaces or deletes them, so that a path has
/// one writer.
pub(crate) type Released = Arc<Mutex<BTreeSet<String>>>;

/// The file system as seen from a data directory.
pub(crate) struct LocalFiles<'a>(pub(crate) &'a Path);

impl lakebed_pgconf::Files for LocalFiles<'_> {
    fn read(&self, path: &Path) -> Option<Vec<u8>> {
        let path = self.0.join(path);
        fs::metadata(&path)
            .ok()
            .filter(is_storable)
            .and_then(|_| fs::read(path).ok())
    }

    fn list(&self, directory: &Path) -> Option<Vec<String>> {
        let entries = fs::read_dir(self.0.join(directory)).ok()?.flatten();
        let files = entries.filter(|entry| !entry.path().is_dir());
        Some(
            files
                .filter_map(|entry| entry.file_name().into_string().ok())
                .collect(),
        )
    }
}

/// See the module header.
#[derive(Debug)]
pub struct ConfigFiles {
    data: PathBuf,
    catalogue: CatalogueClient,
    term: Term,
    known: Snapshot,
    /// Of the last scan whose changes were all stored.
    scanned: Scanned,
    pub(crate) released: Released,
    running: Option<(Arc<Files>, Settings)>,
}

impl ConfigFiles {
    /// Assumes that the tier has the files as they are now.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn new(data: &Path, catalogue: CatalogueClient, term: Term) -> io::Result<ConfigFiles> {
        Ok(ConfigFiles {
            data: data.to_owned(),
            catalogue,
            term,
            known: read(data)?,
            scanned: Scanned::default(),
            released: Released::default(),
            running: None,
        })
    }

    /// From now on Postgres runs, and stores `ALTER SYSTEM` through `files`.
    pub(crate) fn attach(&mut self, files: Arc<Files>, settings: Settings) {
        self.running = Some((files, settings));
    }

    /// The files as the tier has them.
    pub(crate) fn stored(&self) -> &Snapshot {
        &self.known
    }

    /// Polls for ever, and logs each new notice about the configuration.
    pub async fn follow(&mut self) -> Infallible {
        let mut logged = Vec::new();
        loop {
            if let Some((_, settings)) = &self.running {
                let notices = settings.notices();
                for notice in notices.iter().filter(|notice| !logged.contains(*notice)) {
                    tracing::warn!("{notice}");
                }
                logged = notices;
            }
            let before = self.known.clone();
            while self.known == before {
                next_tick(POLL).await;
                if !self.scanned.is_current() {
                    self.carry().await;
                }
            }
        }
    }

    /// Stores the changes. A failure is logged, and the next call retries.
    pub async fn carry(&mut self) {
        if let Err(error) = self.store().await {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot store the configuration files"
            );
        }
    }

    /// Stores new files, then changes, then deletions, so that an interruption leaves no dangling include.
    pub(crate) async fn store(&mut self) -> anyhow::Result<()> {
        let (now, scanned) = scan(&self.data).context("reading the data directory")?;
        let absent: Vec<_> = self
            .known
            .keys()
            .filter(|path| !now.contains_key(*path))
            .cloned()
            .collect();
        let changed = now
            .into_iter()
            .filter(|(path, content)| self.known.get(path) != Some(content));
        let mut changed: Vec<_> = changed.collect();
        changed.sort_by_key(|(path, _)| self.known.contains_key(path));
        for (path, content) in changed {
            self.put(path, Some(content)).await?;
        }
        for path in absent {
            let local = self.data.join(&path);
            if is_deleted(&local) {
                tokio::time::sleep(DELETION_DELAY).await;
                if is_deleted(&local) {
                    self.put(path, None).await?;
                }
            } else if !self.is_needed(&path) {
                self.released.lock().await.insert(path.clone());
                self.known.remove(&path);
            }
        }
        self.scanned = scanned;
        Ok(())
    }

    /// Whether Postgres may need the file to start, so that an earlier content is better than none.
    fn is_needed(&self, path: &str) -> bool {
        let running = self.running.as_ref();
        running.is_none_or(|(_, settings)| needed(&self.data, settings)(path))
    }

    async fn put(&mut self, path: String, mut content: Option<Vec<u8>>) -> anyhow::Result<()> {
        match &self.running {
            // Read again and queued with the shim's writes, so as not to undo a later ALTER SYSTEM.
            Some((files, _)) if path == AUTO_FILE => {
                content = read_file(&self.data, AUTO_FILE)?.or(content);
                files.put(&path, content.clone()).await?;
            }
            _ => {
                let stored = self.catalogue.put_file(self.term, &path, content.clone()).await;
                stored.map_err(|status| anyhow!("storing {path}: {}", status.message()))?;
            }
        }
        tracing::info!(path, deleted = content.is_none(), "stored a configuration change");
        match content {
            Some(content) => self.known.insert(path, content),
            None => self.known.remove(&path),
        };
        Ok(())
    }
}

/// Tells whether Postgres may read a file when it starts.
pub(crate) fn needed<'a>(data: &'a Path, settings: &Settings) -> impl Fn(&str) -> bool + use<'a> {
    let mut paths = used(data, &Configuration::of_data_directory(&LocalFiles(data)));
    let named = PATH_SETTINGS.iter().filter_map(|name| settings.applied(name));
    paths.extend(named.map(|value| resolve(Path::new(MAIN_FILE), &value)));
    if settings.is_on("ssl") {
        paths.extend(["server.crt", "server.key"].map(PathBuf::from));
    }
    move |path| is_among(Path::new(path), &paths) || is_among(&data.join(path), &paths)
}

/// Also if a file has replaced one of its directories, or a directory with contents has replaced it. The tier cannot have both.
fn is_deleted(file: &Path) -> bool {
    match fs::symlink_metadata(file) {
        Ok(status) => status.is_dir() && fs::read_dir(file).is_ok_and(|mut entries| entries.next().is_some()),
        Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    }
}

/// Whether `paths` has the file or its directory.
fn is_among(file: &Path, paths: &BTreeSet<PathBuf>) -> bool {
    file.ancestors().take(2).any(|path| paths.contains(path))
}

fn is_storable(status: &fs::Metadata) -> bool {
    status.is_file() && status.len() <= MAX_BYTES
}

fn may_be_configuration(path: &str) -> bool {
    let top = path.split('/').next().unwrap_or_default();
    is_inside(path)
        && path.len() <= MAX_PATH_BYTES
        && classify(path) == FileKind::Carried
        && !DATABASE_DIRECTORIES.contains(&top)
        && top != ".lakebed"
}

/// The files and directories that the configuration refers to.
fn referenced(data: &Path, configuration: &Configuration) -> BTreeSet<PathBuf> {
    let mut paths = configuration.files.clone();
    let named = PATH_SETTINGS.iter().filter_map(|name| configuration.get(name));
    paths.extend(named.map(|setting| resolve(Path::new(MAIN_FILE), &setting.value)));
    let mut pending = vec![PathBuf::from("pg_hba.conf"), PathBuf::from("pg_ident.conf")];
    while let Some(file) = pending.pop() {
        if !paths.insert(file.clone()) {
            continue;
        }
        let names = LocalFiles(data).list(&file).unwrap_or_default();
        pending.extend(
            names
                .iter()
                .filter(|name| name.ends_with(".conf"))
                .map(|name| file.join(name)),
        );
        let text = LocalFiles(data).read(&file).unwrap_or_default();
        for line in String::from_utf8_lossy(&text).lines() {
            let line = line.split('#').next().unwrap_or_default().trim();
            let directive = line
                .split_once([' ', '\t'])
                .filter(|(word, _)| lakebed_pgconf::Include::named(word).is_some());
            let lists = line
                .split([' ', '\t', ','])
                .filter_map(|word| word.strip_prefix('@'));
            let targets = lists.chain(directive.map(|(_, target)| target.trim()));
            pending.extend(targets.map(|target| resolve(&file, target.trim_matches('"'))));
        }
    }
    if configuration.get("ssl_sni").is_some() {
        let hosts = configuration
            .get("hosts_file")
            .map_or("pg_hosts.conf", |setting| &setting.value);
        let hosts = resolve(Path::new(MAIN_FILE), hosts);
        let text = LocalFiles(data).read(&hosts).unwrap_or_default();
        // The host's name comes first, and then its certificate, key and authority.
        for line in String::from_utf8_lossy(&text).lines() {
            let files = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace()
                .skip(1)
                .take(3);
            paths.extend(files.map(|file| resolve(Path::new(MAIN_FILE), file.trim_matches('"'))));
        }
        paths.insert(hosts);
    }
    let relative = paths
        .iter()
        .map(|path| path.strip_prefix(data).unwrap_or(path).to_owned());
    relative.filter(|path| !path.as_os_str().is_empty()).collect()
}

/// Those that are [`referenced`], and those that Postgres reads although they are too large to be parsed here.
fn used(data: &Path, configuration: &Configuration) -> BTreeSet<PathBuf> {
    let mut paths = referenced(data, configuration);
    paths.extend([MAIN_FILE, AUTO_FILE].map(PathBuf::from));
    paths.extend(
        configuration
            .includes
            .iter()
            .map(|include| resolve(&include.file, &include.value)),
    );
    paths
}

/// A notice for each file that the configuration uses and the next compute will not get.
pub(crate) fn unstored(data: &Path, configuration: &Configuration) -> Vec<String> {
    let notice = |path: &PathBuf| {
        let path = path.strip_prefix(data).unwrap_or(path);
        let status = fs::metadata(data.join(path)).ok()?;
        let reason = if !path.to_str().is_some_and(may_be_configuration) {
            "it is outside the data directory, or in a directory that Postgres manages"
        } else if path.ancestors().any(|part| data.join(part).is_symlink()) {
            "it is reached through a symbolic link"
        } else if status.is_file() && !is_storable(&status) {
            "it is larger than 1 MiB"
        } else if status.is_file() && matches!(read_file(data, path.to_str()?), Ok(None)) {
            "it cannot be read"
        } else {
            return None;
        };
        Some(format!(
            "{} is not stored with the branch: {reason}",
            path.display()
        ))
    };
    used(data, configuration).iter().filter_map(notice).collect()
}

/// The paths that this module stores, or reports as [`unstored`], and whether the configuration refers to each.
pub(crate) fn claimed(data: &Path) -> io::Result<BTreeMap<String, bool>> {
    let referenced = referenced(data, &Configuration::of_data_directory(&LocalFiles(data)));
    let referenced = referenced
        .iter()
        .filter_map(|path| Some((path.to_str()?.to_owned(), true)));
    let stored = read(data)?.into_keys().map(|path| (path, false));
    Ok(stored.chain(referenced).collect())
}

/// Accepts an entry of any owner: root may have installed a key, or repaired a file.
fn admit(parent: Beneath, name: impl AsRef<Path>) -> io::Result<Beneath> {
    let owner = parent.status(name)?.uid();
    Ok(parent.of_user(owner))
}

/// Follows no link, not even one in place of the data directory.
fn open_directory(data: &Path, path: &str) -> io::Result<Beneath> {
    let data = std::path::absolute(data)?;
    let home = Beneath::open(data.parent().unwrap_or(&data))?;
    let mut names = data.file_name().into_iter().chain(Path::new(path));
    names.try_fold(home, |parent, name| admit(parent, name)?.directory(name))
}

/// `None` if it is missing, unreadable, too large or not a regular file.
fn read_file(data: &Path, path: &str) -> io::Result<Option<Vec<u8>>> {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
    let file = match open_directory(data, directory).and_then(|parent| admit(parent, name)?.file(name)) {
        Err(error) if is_unavailable(&error) => return Ok(None),
        file => file?,
    };
    let mut content = Vec::new();
    file.take(MAX_BYTES + 1).read_to_end(&mut content)?;
    Ok((content.len() as u64 <= MAX_BYTES).then_some(content))
}

/// The configuration files of a data directory. Symbolic links are not followed.
pub(crate) fn read(data: &Path) -> io::Result<Snapshot> {
    Ok(scan(data)?.0)
}

fn scan(data: &Path) -> io::Result<(Snapshot, Scanned)> {
    let mut scanned = Scanned::default();
    scanned.add(data.to_owned());
    let referenced = referenced(data, &Configuration::of_data_directory(&LocalFiles(data)));
    let is_wanted = |path: &str| {
        ENDINGS.iter().any(|ending| path.ends_with(ending)) || is_among(Path::new(path), &referenced)
    };
    let mut files = Snapshot::new();
    let mut directories = vec![String::new()];
    while let Some(directory) = directories.pop() {
        let opened = open_directory(data, &directory).and_then(|opened| Ok((opened.names()?, opened)));
        let (names, opened) = match opened {
            // Postgres cannot read it either.
            Err(error) if !directory.is_empty() && is_unavailable(&error) => continue,
            opened => opened?,
        };
        for name in names {
            let name = name?;
            let (Ok(status), Some(name)) = (opened.status(&name), name.to_str()) else {
                continue;
            };
            let path = format!("{directory}{name}");
            if !may_be_configuration(&path) {
                continue;
            }
            if status.is_dir() || is_wanted(&path) {
                scanned.add(data.join(&path));
            }
            if status.is_dir() {
                directories.push(path + "/");
            } else if is_storable(&status) && is_wanted(&path) {
                files.extend(read_file(data, &path)?.map(|content| (path, content)));
            }
        }
    }
    Ok((files, scanned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_and_unreadable_files_are_passed_over() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let check = || {
            let home = tempfile::tempdir_in("/tmp").unwrap();
            let data = home.path();
            for name in ["a.key", "b.key"] {
                fs::write(data.join(name), "").unwrap();
            }
            fs::set_permissions(data.join("a.key"), fs::Permissions::from_mode(0o000)).unwrap();
            symlink("b.key", data.join("c.key")).unwrap();
            symlink(".", data.join("d")).unwrap();
            assert_eq!(Vec::from_iter(read(data).unwrap().into_keys()), ["b.key"]);
            // As if they were replaced after the listing.
            for path in ["c.key", "d/b.key"] {
                assert_eq!(read_file(data, path).unwrap(), None);
            }
        };
        let owner = lakebed_fs::owner::owner_of("nobody").unwrap();
        lakebed_fs::owner::as_owner(owner, check).unwrap();
    }

    #[test]
    fn configuration_is_found_by_ending_or_reference() {
        let home = tempfile::tempdir().unwrap();
        let table = [
            (
                MAIN_FILE,
                "include 'tuning'\ninclude 'link.conf'\nssl_crl_dir = 'crls'",
                true,
            ),
            ("tuning", "", true),
            (
                "pg_hba.conf",
                "local all a,@auth/admins trust # @export.csv",
                true,
            ),
            ("auth/admins", "@more", true),
            ("auth/more", "", true),
            ("crls/1a2b.r0", "", true),
            ("tls/old/server.key", "", true),
            ("export.csv", "", false),
            ("base/1/x.conf", "", false),
            ("postmaster.pid", "", false),
        ];
        for (path, text, _) in table {
            let path = home.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        std::os::unix::fs::symlink("tuning", home.path().join("link.conf")).unwrap();
        let found = read(home.path()).unwrap();
        for (path, _, expected) in table {
            assert_eq!(found.contains_key(path), expected, "{path}");
        }
        let configuration = Configuration::of_data_directory(&LocalFiles(home.path()));
        assert_eq!(
            unstored(home.path(), &configuration),
            ["link.conf is not stored with the branch: it is reached through a symbolic link"]
        );
    }
}
