//! A cleanly stopped cluster as the source of an import. Its files are only ever opened for reading.
//!
//! [`DataDirectory::open`] lists and checks everything, so that most problems are found before a tenant exists.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use lakebed_proto::v1::{ImportParent, ImportResponse};
use lakebed_types::RelTag;
use lakebed_types::data_directory::{FileKind, check_size, classify, tablespace_of};
use lakebed_wal::control::ControlFile;
use lakebed_wal::segment::file_name;

use super::configuration::{Configuration, Layout, data_directory_of};
use super::file_reader::{Piece, first_pieces, next_piece};
use super::{
    BootstrapError, CONTROL_FILE, ClusterUpload, FileUpload, ImportNote, ImportSource, ImportTarget,
    Selection,
};

/// Maximum nesting of directories, which also ends loops of links. A compute stores paths of up to 255 bytes for extensions.
const MAX_DEPTH: usize = 128;
/// More than the shutdown checkpoint record occupies, page headers included.
const CHECKPOINT_RECORD_BYTES: u64 = 256;

/// The data directory of a stopped server, ready to be imported.
#[derive(Debug)]
pub struct DataDirectory {
    root: PathBuf,
    control: ControlFile,
    configuration: Configuration,
    /// Files that are sent unchanged.
    files: Vec<String>,
    tablespaces: Vec<(u32, PathBuf)>,
    total_bytes: u64,
    sent_bytes: AtomicU64,
}

impl DataDirectory {
    /// Examines the cluster in `from`: a data directory, or a configuration directory that sets `data_directory`.
    /// `config` names `postgresql.conf` or its directory; without it the usual places are searched.
    ///
    /// # Errors
    /// The cluster is not cleanly stopped, or a file is unreadable or unsuitable.
    pub fn open(from: &Path, config: Option<&Path>) -> Result<DataDirectory, BootstrapError> {
        let control_path = from.join(CONTROL_FILE);
        let (root, config) = match control_path
            .try_exists()
            .map_err(BootstrapError::io(&control_path))?
        {
            true => (from.to_owned(), config),
            false => {
                let reason =
                    "it has no global/pg_control; name the cluster's data directory (SHOW data_directory)";
                let root = data_directory_of(from).ok_or_else(|| BootstrapError::unsuitable(from, reason))?;
                (root, config.or(Some(from)))
            }
        };
        let root = root.canonicalize().map_err(BootstrapError::io(&root))?;
        let (marker, content) = lakebed_types::data_directory::COMPUTE_MARKER;
        if std::fs::read(root.join(marker)).is_ok_and(|found| found == content.as_bytes()) {
            let reason = "it is the cache of a Lakebed compute and lacks most pages; create a branch instead, or import a \
                          pg_basebackup of the compute";
            return Err(BootstrapError::unsuitable(&root, reason));
        }
        let control = read_control(&root)?;
        if !control.is_shut_down() {
            let reason = match root.join("standby.signal").exists() {
                true => "it is a standby; import its primary, or promote it and then stop it",
                false => {
                    "its server is running or was not shut down cleanly; stop it with `pg_ctl stop -m fast` \
                          (after a crash or restore, start it first), or use `lakebed follow` or `lakebed wal-client`"
                }
            };
            return Err(BootstrapError::unsuitable(&root, reason));
        }
        let configuration =
            Configuration::adapt(&Layout::of_directory(&root, config, control.version())?, &control)?;
        DataDirectory::listed(root, control, configuration)
    }

    /// Examines a data directory whose configuration already is a branch's, and is therefore imported unchanged.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub fn open_verbatim(root: &Path) -> Result<DataDirectory, BootstrapError> {
        let root = root.canonicalize().map_err(BootstrapError::io(root))?;
        let control = read_control(&root)?;
        if !control.is_shut_down() {
            return Err(BootstrapError::unsuitable(
                &root,
                "its server was not shut down cleanly",
            ));
        }
        DataDirectory::listed(root, control, Configuration::default())
    }

    fn listed(
        root: PathBuf,
        control: ControlFile,
        configuration: Configuration,
    ) -> Result<DataDirectory, BootstrapError> {
        let mut directory = DataDirectory {
            root,
            control,
            configuration,
            files: Vec::new(),
            tablespaces: Vec::new(),
            total_bytes: 0,
            sent_bytes: AtomicU64::new(0),
        };
        directory.list("", 0)?;
        directory.list_checkpoint()?;
        Ok(directory)
    }

    /// Makes its `pg_hba.conf` apply to the clients of gateways.
    #[must_use]
    pub fn judging_clients(mut self) -> DataDirectory {
        self.configuration.judge_clients(true);
        self
    }

    /// How the branch will differ from the source.
    pub fn notes(&self) -> &[ImportNote] {
        &self.configuration.notes
    }

    /// Bytes sent so far, and bytes to send in total.
    pub fn progress(&self) -> (u64, u64) {
        (self.sent_bytes.load(Ordering::Relaxed), self.total_bytes)
    }

    /// Lists the directory `prefix`, which is empty or ends in a slash.
    fn list(&mut self, prefix: &str, depth: usize) -> Result<(), BootstrapError> {
        let directory = self.root.join(prefix);
        if depth > MAX_DEPTH {
            return Err(BootstrapError::unsuitable(
                &directory,
                "directories are nested too deeply",
            ));
        }
        let entries = fs::read_dir(&directory).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let mut entries = entries.map_err(BootstrapError::io(&directory))?;
        entries.sort_by_cached_key(fs::DirEntry::file_name);
        for entry in entries {
            let name = entry.file_name().into_string();
            let name = name
                .map_err(|_| BootstrapError::unsuitable(entry.path(), "its name is not UTF-8; rename it"))?;
            self.list_entry(format!("{prefix}{name}"), depth)?;
        }
        Ok(())
    }

    fn list_entry(&mut self, path: String, depth: usize) -> Result<(), BootstrapError> {
        let full = self.root.join(&path);
        if let Some(oid) = tablespace_of(&path) {
            return self.list_tablespace(oid, &path, depth);
        }
        let reason = match self.configuration.select(&path) {
            Selection::Ignored => return Ok(()),
            Selection::Skipped(reason) => reason,
            Selection::Auxiliary if full.is_symlink() => {
                // Whatever the configuration uses behind a link has been copied already.
                if self
                    .configuration
                    .files
                    .keys()
                    .any(|file| Path::new(file).starts_with(&path))
                {
                    return Ok(());
                }
                "a symbolic link that the configuration does not use"
            }
            Selection::Data | Selection::Auxiliary => {
                match fs::metadata(&full).map_err(BootstrapError::io(&full))? {
                    status if status.is_dir() => return self.list(&format!("{path}/"), depth + 1),
                    status if status.is_file() => return self.add(path, status.len()),
                    _ => "not a regular file",
                }
            }
        };
        self.configuration
            .notes
            .push(ImportNote::Skipped { path, reason });
        Ok(())
    }

    /// Clusters of other major versions may share the location, so only this version's directory is listed.
    fn list_tablespace(&mut self, oid: u32, path: &str, depth: usize) -> Result<(), BootstrapError> {
        let (link, own) = (
            self.root.join(path),
            self.control.version().tablespace_directory(),
        );
        let target = fs::read_link(&link);
        let location = target.map_or_else(|_| path.into(), |target| self.root.join("pg_tblspc").join(target));
        let prefix = format!("{path}/{own}/");
        if let Err(error) = fs::metadata(self.root.join(&prefix)) {
            let reason = format!(
                "cannot read the tablespace directory {}/{own}: {error}; mount it or correct the link",
                location.display()
            );
            return Err(BootstrapError::unsuitable(&link, reason));
        }
        self.tablespaces.push((oid, location));
        self.list(&prefix, depth + 2)
    }

    /// Adds the WAL segment in which the shutdown checkpoint starts, and the next one if the record may end there.
    fn list_checkpoint(&mut self) -> Result<(), BootstrapError> {
        let segment_bytes = u64::from(self.control.segment_bytes()).max(1);
        let start = self.control.checkpoint_lsn().0;
        let first = start / segment_bytes;
        for number in first..=start.saturating_add(CHECKPOINT_RECORD_BYTES) / segment_bytes {
            let path = format!(
                "pg_wal/{}",
                file_name(self.control.checkpoint().timeline, number, segment_bytes)
            );
            let full = self.root.join(&path);
            if number == first || full.exists() {
                self.add(
                    path,
                    fs::metadata(&full).map_err(BootstrapError::io(&full))?.len(),
                )?;
            }
        }
        Ok(())
    }

    /// Leaves out the files of some forks. Also returns the forks that remain.
    pub(crate) fn without(mut self, forks: &BTreeSet<RelTag>) -> (DataDirectory, BTreeSet<RelTag>) {
        let fork_of = |path: &String| match classify(path) {
            FileKind::Relation { rel, .. } => Some(rel),
            _ => None,
        };
        self.files
            .retain(|path| fork_of(path).is_none_or(|rel| !forks.contains(&rel)));
        let remaining = self.files.iter().filter_map(fork_of).collect();
        (self, remaining)
    }

    /// Imports it as a tenant's first timeline, or as a branch of `parent`.
    pub(crate) async fn import_onto(
        &self,
        target: &ImportTarget,
        parent: Option<ImportParent>,
    ) -> Result<ImportResponse, BootstrapError> {
        let sent = self.send_files(target, parent).await;
        // Every start rewrites the control file. systemd, Patroni or a container runtime may start the server unasked,
        // which is then also the cause of files that vanished.
        if read_control(&self.root)? != self.control {
            let reason = "its server was started during the import; stop it and retry";
            return Err(BootstrapError::unsuitable(&self.root, reason));
        }
        let stored = sent?
            .finish(&self.configuration.files, &self.control, None)
            .await?;
        let identifier = stored.cluster.map(|cluster| cluster.system_identifier);
        if identifier != Some(self.control.system_identifier())
            || stored.last_record_start != self.control.checkpoint_lsn().0
        {
            return Err(BootstrapError::ShardsDiffer {
                tenant: target.tenant,
            });
        }
        Ok(stored)
    }

    async fn send_files(
        &self,
        target: &ImportTarget,
        parent: Option<ImportParent>,
    ) -> Result<ClusterUpload, BootstrapError> {
        self.sent_bytes.store(0, Ordering::Relaxed);
        let mut upload = ClusterUpload::start(target).await?;
        if let Some(parent) = parent {
            upload.parent(parent).await?;
        }
        for (oid, location) in &self.tablespaces {
            upload.tablespace(*oid, location.as_os_str().as_bytes()).await?;
        }
        let mut files = &self.files[..];
        while !files.is_empty() {
            for piece in first_pieces(&self.root, files).await? {
                self.send_file(&mut upload, &files[0], piece).await?;
                files = &files[1..];
            }
        }
        Ok(upload)
    }

    async fn send_file(
        &self,
        upload: &mut ClusterUpload,
        path: &str,
        mut piece: Piece,
    ) -> Result<(), BootstrapError> {
        let mut file = FileUpload::new(path);
        loop {
            upload.write(&mut file, &piece.data).await?;
            self.sent_bytes
                .fetch_add(piece.data.len() as u64, Ordering::Relaxed);
            let Some(rest) = piece.rest else {
                return upload.close(file).await;
            };
            piece = next_piece(rest, &self.root.join(path)).await?;
        }
    }

    fn add(&mut self, path: String, bytes: u64) -> Result<(), BootstrapError> {
        check_size(&path, classify(&path), bytes)
            .map_err(|error| BootstrapError::unsuitable(&self.root, error))?;
        self.total_bytes += bytes;
        self.files.push(path);
        Ok(())
    }
}

fn read_control(root: &Path) -> Result<ControlFile, BootstrapError> {
    // The control file of an unknown version does not say which one it is.
    let major = fs::read_to_string(root.join("PG_VERSION")).unwrap_or_default();
    if let Ok(major) = major.trim().parse::<u32>() {
        lakebed_types::PgVersion::try_from(major).map_err(|error| BootstrapError::unsuitable(root, error))?;
    }
    let path = root.join(CONTROL_FILE);
    let bytes = fs::read(&path).map_err(BootstrapError::io(&path))?;
    ControlFile::decode(&bytes).map_err(|error| BootstrapError::unsuitable(root, error))
}

impl ImportSource for DataDirectory {
    async fn import(&self, target: &ImportTarget) -> Result<ImportResponse, BootstrapError> {
        self.import_onto(target, None).await
    }
}
