//! Finds and reads the configuration files of a source cluster.
//!
//! A relative path is in the source's data directory, which may have been moved, mounted elsewhere or received as a base
//! backup. An absolute path is on this host. For a base backup this host's files are read only if the user named the
//! configuration: they may belong to another cluster.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::{env, fs};

use lakebed_pgconf::includes::{is_included_from_directory, resolve};
use lakebed_pgconf::{AUTO_FILE, Configuration, Files, MAIN_FILE, canonical, syntax};
use lakebed_types::PgVersion;
use lakebed_types::data_directory::MAX_CARRIED_BYTES;

use super::{BootstrapError, FileContents};

#[derive(Debug)]
enum Data<'a> {
    Directory(&'a Path),
    Backup(&'a FileContents),
}

/// What a running server has said of the configuration that its base backup lacks.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Reported {
    /// Names and values, which override the files.
    pub settings: Vec<(String, String)>,
    /// They replace a `pg_hba.conf` that is not found.
    pub rules: Option<String>,
}

/// Where a cluster's configuration files are.
#[derive(Debug)]
pub struct Layout<'a> {
    data: Data<'a>,
    /// Absolute paths by which the configuration may refer to the data directory.
    aliases: Vec<PathBuf>,
    main: Option<PathBuf>,
    /// Whether the user named the main file.
    named: bool,
    /// Settings that override the files: the last command line, or the locations that a running server reported.
    pub(super) options: BTreeMap<String, String>,
    /// Empty by default.
    pub reported: Reported,
}

impl<'a> Layout<'a> {
    /// The absolute path of the main file, given the file or its directory.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn config_file(config: &Path) -> Result<PathBuf, BootstrapError> {
        let file = if config.is_dir() {
            config.join(MAIN_FILE)
        } else {
            config.to_owned()
        };
        let absolute = fs::File::open(&file).and_then(|_| std::path::absolute(&file));
        Ok(resolve(
            Path::new("/"),
            &absolute.map_err(BootstrapError::io(&file))?.to_string_lossy(),
        ))
    }

    /// The layout of a base backup with these auxiliary files. `locations` are the server's `data_directory`, `config_file`,
    /// `hba_file` and `ident_file`, if known. `config` names its configuration on this host.
    ///
    /// # Errors
    /// `config` cannot be opened.
    pub fn of_backup(
        files: &'a FileContents,
        locations: Vec<(String, String)>,
        config: Option<&Path>,
    ) -> Result<Layout<'a>, BootstrapError> {
        Layout::new(Data::Backup(files), locations.into_iter().collect(), config)
    }

    /// The layout of the stopped cluster whose data directory has the canonical path `root`.
    pub(in crate::bootstrap) fn of_directory(
        root: &'a Path,
        config: Option<&Path>,
        version: PgVersion,
    ) -> Result<Layout<'a>, BootstrapError> {
        let options = start_options(&fs::read_to_string(root.join("postmaster.opts")).unwrap_or_default());
        let mut layout = Layout::new(Data::Directory(root), options, config)?;
        if layout.main.is_none() {
            layout.main = layout.search(root, version);
            layout.learn_aliases();
        }
        Ok(layout)
    }

    fn new(
        data: Data<'a>,
        options: BTreeMap<String, String>,
        config: Option<&Path>,
    ) -> Result<Layout<'a>, BootstrapError> {
        let main = config.map(Layout::config_file).transpose()?;
        let mut layout = Layout {
            data,
            aliases: Vec::new(),
            named: main.is_some(),
            main,
            options,
            reported: Reported::default(),
        };
        if layout.main.is_none() {
            let inside = match (layout.option("config_file"), layout.option("data_directory")) {
                (Some(file), Some(directory)) => file.strip_prefix(directory).unwrap_or(file),
                (file, _) => file.unwrap_or(Path::new(MAIN_FILE)),
            };
            layout.main = (is_inside(inside) && layout.exists(inside)).then(|| inside.to_owned());
        }
        layout.learn_aliases();
        Ok(layout)
    }

    /// Looks where the last start and Debian's tools point. A file counts only if it belongs to this very directory.
    fn search(&self, root: &Path, version: PgVersion) -> Option<PathBuf> {
        let is_root = |directory: &Path| directory.canonicalize().is_ok_and(|directory| directory == root);
        let (recorded, started_in) = (self.option("config_file"), self.option("data_directory"));
        let debian =
            env::var_os("PG_CLUSTER_CONF_ROOT").map_or_else(|| "/etc/postgresql".into(), PathBuf::from);
        let clusters = fs::read_dir(debian.join(version.major().to_string()))
            .into_iter()
            .flatten()
            .flatten();
        let directories = started_in
            .map(Path::to_owned)
            .into_iter()
            .chain(clusters.map(|cluster| cluster.path()));
        let candidates = recorded
            .map(Path::to_owned)
            .into_iter()
            .chain(directories.map(|directory| directory.join(MAIN_FILE)));
        candidates
            .filter(|file| file.is_absolute() && file.try_exists().unwrap_or(true))
            .find(|file| match data_directory_of(file) {
                Some(directory) => is_root(&directory),
                // With PGDATA in the environment, the command line has no -D.
                None => recorded == Some(file) && started_in.is_none_or(is_root),
            })
    }

    fn learn_aliases(&mut self) {
        self.aliases.clear();
        if let Data::Directory(root) = self.data {
            self.aliases.push(root.to_owned());
        }
        if !self.was_started_in_configuration_directory() {
            self.aliases
                .extend(self.option("data_directory").map(Path::to_owned));
        }
        if let Some(main) = &self.main {
            let parsed = Configuration::load(self, main, Path::new(AUTO_FILE));
            let path = |name| parsed.get(name).map(|setting| Path::new(&setting.value));
            self.aliases.extend(path("data_directory").map(Path::to_owned));
            // Patroni writes both as absolute paths into the directory that holds its base file.
            let [hba, ident] = ["hba_file", "ident_file"].map(|name| path(name).and_then(Path::parent));
            if hba == ident
                && self.options.is_empty()
                && parsed.files.contains(Path::new("postgresql.base.conf"))
            {
                self.aliases.extend(hba.map(Path::to_owned));
            }
        }
        self.aliases.retain(|alias| alias.is_absolute());
    }

    /// `-D` may name a directory that holds only the configuration.
    fn was_started_in_configuration_directory(&self) -> bool {
        self.main()
            .and_then(Path::parent)
            .is_some_and(|directory| Some(directory) == self.option("data_directory"))
    }

    fn option(&self, name: &str) -> Option<&Path> {
        self.options.get(name).map(Path::new)
    }

    /// The source's `postgresql.conf`, if it was found.
    pub(super) fn main(&self) -> Option<&Path> {
        self.main.as_deref()
    }

    /// Whether the server may use other files than the ones found, through options or files that cannot be seen.
    pub(super) fn is_assumed(&self) -> bool {
        self.main.is_none()
            || (matches!(self.data, Data::Backup(_)) && !self.named && self.options.is_empty())
    }

    /// Where `pg_hba.conf` or `pg_ident.conf` is when no setting names it.
    pub(super) fn default_location(&self, name: &str) -> PathBuf {
        match self.main() {
            Some(main) if self.was_started_in_configuration_directory() || !self.exists(Path::new(name)) => {
                main.with_file_name(name)
            }
            _ => name.into(),
        }
    }

    /// Where a path that the configuration mentions is now.
    pub(super) fn locate(&self, path: &Path) -> PathBuf {
        let base = self
            .aliases
            .first()
            .map_or_else(|| MAIN_FILE.into(), |root| root.join(MAIN_FILE));
        let path = resolve(&base, &path.to_string_lossy());
        let inside = self
            .aliases
            .iter()
            .find_map(|alias| path.strip_prefix(alias).ok());
        let path = inside.unwrap_or(&path);
        // The named directory may be a copy. Its files stand in for missing ones and for those of another local cluster.
        if let (true, Some(main), Some(name)) = (self.named, self.main(), path.file_name()) {
            let foreign = path.is_absolute() && path.with_file_name(MAIN_FILE).exists();
            let copy = main.with_file_name(name);
            if copy != main && copy.exists() && (foreign || !self.exists(path)) {
                return copy;
            }
        }
        path.to_owned()
    }

    /// The path with links resolved, for reports.
    pub(super) fn real_path(&self, path: &Path) -> PathBuf {
        match (
            &self.data,
            self.on_host(path).and_then(|path| path.canonicalize().ok()),
        ) {
            (Data::Directory(root), Some(real)) => real.strip_prefix(root).unwrap_or(&real).to_owned(),
            (_, real) => real.unwrap_or_else(|| path.to_owned()),
        }
    }

    fn on_host(&self, path: &Path) -> Option<PathBuf> {
        match self.data {
            Data::Directory(root) => Some(root.join(path)),
            Data::Backup(_) => (self.named && path.is_absolute()).then(|| path.to_owned()),
        }
    }

    /// Whether a file that is not found here is known not to exist.
    pub(super) fn can_see(&self, path: &Path) -> bool {
        is_inside(path) || self.on_host(path).is_some()
    }

    pub(super) fn exists(&self, path: &Path) -> bool {
        match (self.on_host(path), &self.data) {
            (None, Data::Backup(files)) => files.keys().any(|file| Path::new(file).starts_with(path)),
            (path, _) => path.is_some_and(|path| path.exists()),
        }
    }

    /// A file's content, or `None` if it is missing.
    pub(super) fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, BootstrapError> {
        self.access(
            path,
            |files| files.read(path),
            |path| {
                let status = fs::metadata(path)?;
                match status.is_file() && status.len() <= MAX_CARRIED_BYTES {
                    true => fs::read(path),
                    false => Err(io::Error::other(format!(
                        "not a regular file of at most {MAX_CARRIED_BYTES} bytes"
                    ))),
                }
            },
        )
    }

    /// The names that `include_dir` reads, or `None` if the directory is missing.
    pub(super) fn included_files(&self, directory: &Path) -> Result<Option<Vec<String>>, BootstrapError> {
        let mut names = self.access(
            directory,
            |files| files.list(directory),
            |directory| {
                let entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
                let files = entries.iter().filter(|entry| !entry.path().is_dir());
                Ok(files
                    .map(|entry| entry.file_name().to_string_lossy().into_owned())
                    .collect())
            },
        )?;
        if let Some(names) = &mut names {
            names.retain(|name| is_included_from_directory(name));
            names.sort();
        }
        Ok(names)
    }

    fn access<T>(
        &self,
        path: &Path,
        in_backup: impl FnOnce(&FileContents) -> Option<T>,
        on_host: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<Option<T>, BootstrapError> {
        match (self.on_host(path), &self.data) {
            (Some(path), _) => match on_host(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                result => result.map(Some).map_err(BootstrapError::io(&path)),
            },
            (None, Data::Backup(files)) if is_inside(path) => Ok(in_backup(files)),
            (None, _) => Ok(None),
        }
    }
}

/// For the search only. Read errors are reported later, when the files are copied.
impl Files for Layout<'_> {
    fn read(&self, path: &Path) -> Option<Vec<u8>> {
        Layout::read(self, path).ok()?
    }

    fn list(&self, directory: &Path) -> Option<Vec<String>> {
        self.included_files(directory).ok()?
    }
}

/// Whether a normalised path is in the data directory.
pub(super) fn is_inside(path: &Path) -> bool {
    path.is_relative() && !path.starts_with("..")
}

/// The `data_directory` that a configuration on this host sets.
pub(in crate::bootstrap) fn data_directory_of(config: &Path) -> Option<PathBuf> {
    let no_data = FileContents::new();
    let layout = Layout::of_backup(&no_data, Vec::new(), Some(config)).ok()?;
    let parsed = Configuration::load(&layout, layout.main()?, Path::new(AUTO_FILE));
    Some(PathBuf::from(&parsed.get("data_directory")?.value))
}

/// The settings in `postmaster.opts`, where Postgres writes each argument in double quotes, unescaped.
fn start_options(line: &str) -> BTreeMap<String, String> {
    let arguments = line
        .trim_end()
        .strip_suffix('"')
        .and_then(|line| line.split_once(" \""));
    let mut arguments = arguments.unwrap_or_default().1.split("\" \"");
    let mut options = BTreeMap::new();
    while let Some(argument) = arguments.next() {
        let (flag, attached) = argument.split_at_checked(2).unwrap_or_default();
        let mut value = || {
            if attached.is_empty() {
                arguments.next().unwrap_or_default()
            } else {
                attached
            }
        };
        let (name, value) = match flag {
            "-c" | "--" => value().split_once('=').unwrap_or_default(),
            "-D" => ("data_directory", value()),
            "-B" => ("shared_buffers", value()),
            "-N" => ("max_connections", value()),
            "-S" => ("work_mem", value()),
            "-l" => ("ssl", "on"),
            "-e" => ("datestyle", "ISO, DMY"),
            // pg_upgrade's start, whose settings give up durability.
            "-b" => return BTreeMap::new(),
            _ => continue,
        };
        options.insert(canonical(name), value.to_owned());
    }
    options.retain(|name, _| syntax::is_name(name));
    options
}
