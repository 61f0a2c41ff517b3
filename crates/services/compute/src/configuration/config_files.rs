//! Stores the configuration files of the data directory in the tier, for the next compute.
//!
//! The shim sees `ALTER SYSTEM`, but not an editor. So the files are polled every second, and once more when Postgres
//! has stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, anyhow};
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_pgconf::includes::resolve;
use lakebed_pgconf::{AUTO_FILE, Configuration, Files as _, MAIN_FILE};
use lakebed_types::Term;
use lakebed_types::data_directory::{FileKind, classify, is_inside};

use crate::configuration::settings::Settings;
use crate::files::Files;

const POLL: Duration = Duration::from_secs(1);
/// An editor may remove a file for a moment while it saves it.
const DELETION_DELAY: Duration = Duration::from_millis(100);
/// Larger files are not stored.
const MAX_BYTES: u64 = 1 << 20;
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
const PATH_SETTINGS: [&str; 9] = [
    "hba_file",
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
                tokio::time::sleep(POLL).await;
                self.carry().await;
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
        let now = read(&self.data).context("reading the data directory")?;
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
            let is_deleted =
                || fs::symlink_metadata(&local).is_err_and(|error| error.kind() == ErrorKind::NotFound);
            if is_deleted() {
                tokio::time::sleep(DELETION_DELAY).await;
                if is_deleted() {
                    self.put(path, None).await?;
                }
            }
        }
        Ok(())
    }

    async fn put(&mut self, path: String, mut content: Option<Vec<u8>>) -> anyhow::Result<()> {
        match &self.running {
            // Read again and queued with the shim's writes, so as not to undo a later ALTER SYSTEM.
            Some((files, _)) if path == AUTO_FILE => {
                content = LocalFiles(&self.data).read(Path::new(AUTO_FILE)).or(content);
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

fn is_storable(status: &fs::Metadata) -> bool {
    status.is_file() && status.len() <= MAX_BYTES
}

fn may_be_configuration(path: &str) -> bool {
    let top = path.split('/').next().unwrap_or_default();
    is_inside(path)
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
    let relative = paths
        .iter()
        .map(|path| path.strip_prefix(data).unwrap_or(path).to_owned());
    relative.filter(|path| !path.as_os_str().is_empty()).collect()
}

/// A notice for each file that the configuration uses and the next compute will not get.
pub(crate) fn unstored(data: &Path, configuration: &Configuration) -> Vec<String> {
    let mut paths = referenced(data, configuration);
    paths.insert(MAIN_FILE.into());
    paths.extend(
        configuration
            .includes
            .iter()
            .map(|include| resolve(&include.file, &include.value)),
    );
    let notice = |path: &PathBuf| {
        let path = path.strip_prefix(data).unwrap_or(path);
        let status = fs::metadata(data.join(path)).ok()?;
        let reason = if !path.to_str().is_some_and(may_be_configuration) {
            "it is outside the data directory, or in a directory that Postgres manages"
        } else if path.ancestors().any(|part| data.join(part).is_symlink()) {
            "it is reached through a symbolic link"
        } else if status.is_file() && !is_storable(&status) {
            "it is larger than 1 MiB"
        } else {
            return None;
        };
        Some(format!(
            "{} is not stored with the branch: {reason}",
            path.display()
        ))
    };
    paths.iter().filter_map(notice).collect()
}

/// The paths that this module stores, or reports as [`unstored`].
pub(crate) fn claimed(data: &Path) -> io::Result<BTreeSet<String>> {
    let referenced = referenced(data, &Configuration::of_data_directory(&LocalFiles(data)));
    let referenced = referenced
        .iter()
        .filter_map(|path| path.to_str().map(str::to_owned));
    Ok(read(data)?.into_keys().chain(referenced).collect())
}

/// The configuration files of a data directory. Symbolic links are not followed.
pub(crate) fn read(data: &Path) -> io::Result<Snapshot> {
    let referenced = referenced(data, &Configuration::of_data_directory(&LocalFiles(data)));
    let is_wanted = |path: &str| {
        ENDINGS.iter().any(|ending| path.ends_with(ending))
            || Path::new(path)
                .ancestors()
                .take(2)
                .any(|path| referenced.contains(path))
    };
    let mut files = Snapshot::new();
    let mut directories = vec![String::new()];
    while let Some(directory) = directories.pop() {
        let entries = match fs::read_dir(data.join(&directory)) {
            // Postgres cannot read it either.
            Err(error)
                if !directory.is_empty()
                    && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) =>
            {
                continue;
            }
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let (Ok(name), Ok(status)) = (entry.file_name().into_string(), entry.metadata()) else {
                continue;
            };
            let path = format!("{directory}{name}");
            if !may_be_configuration(&path) {
                continue;
            }
            if status.is_dir() {
                directories.push(path + "/");
            } else if is_storable(&status) && is_wanted(&path) {
                match fs::read(entry.path()) {
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    content => files.insert(path, content?),
                };
            }
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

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
