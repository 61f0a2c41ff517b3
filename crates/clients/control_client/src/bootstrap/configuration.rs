//! Makes a cluster's configuration self-contained, so that it works in any compute's data directory.
//!
//! 1. `layout` finds the source's files, inside or outside its data directory.
//! 2. This module copies `postgresql.conf` with its includes, and `authentication` does so for `pg_hba.conf` and
//!    `pg_ident.conf`. References become relative paths.
//! 3. `settings` removes what ties the cluster to its old host, standbys and archive.
//!
//! Every change is recorded as an [`ImportNote`]. Other lines are preserved byte for byte.

mod authentication;
mod layout;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use lakebed_pgconf::access::{EDITED, HBA_FILE, SEES_CLIENTS};
use lakebed_pgconf::includes::resolve;
use lakebed_pgconf::{AUTO_FILE, Include, MAIN_FILE, Setting, syntax};
use lakebed_wal::control::ControlFile;

pub(super) use layout::data_directory_of;
pub use layout::{Layout, Reported};

use super::{BootstrapError, ImportNote, Selection, select};

/// File contents by path, relative to a data directory.
pub type FileContents = BTreeMap<String, Vec<u8>>;

const IDENT_FILE: &str = "pg_ident.conf";
/// Postgres's limit on nested includes.
const MAX_DEPTH: usize = 10;
const RELOCATED: &str = "configuration files are stored in the branch's data directory";
const REMEDY: &str = "To import it, delete the tenant and repeat the import with --source-config naming a directory that \
                      holds the configuration";

/// The configuration of the new branch.
#[derive(Debug, Default)]
pub struct Configuration {
    /// Its files. They replace files of the same path in the source's data directory.
    pub files: FileContents,
    /// How it differs from the source's.
    pub notes: Vec<ImportNote>,
    /// The source's `log_directory`, if that is inside its data directory.
    log_directory: Option<PathBuf>,
}

impl Configuration {
    /// Reads and adapts the source's configuration.
    ///
    /// # Errors
    /// A file exists but is unreadable, or has a syntax error. A missing file yields a warning instead.
    pub fn adapt(layout: &Layout<'_>, control: &ControlFile) -> Result<Configuration, BootstrapError> {
        let mut adapter = Adapter {
            layout,
            result: Configuration::default(),
            placed: BTreeMap::new(),
        };
        adapter.copy_main()?;
        adapter.add_start_options(control);
        adapter.copy_authentication()?;
        adapter.copy_tls_files()?;
        adapter.detach_from_host();
        Ok(adapter.result)
    }

    /// Makes `pg_hba.conf` judge the clients of gateways, or the gateways. A source that has this setting keeps its value.
    pub fn judge_clients(&mut self, sees_clients: bool) {
        // A Lakebed source's own edits must not pass for this branch's.
        for content in self.files.values_mut() {
            if let Some(text) = str::from_utf8(content).ok().filter(|text| text.contains(EDITED)) {
                *content = text.replace(EDITED, "on the source").into();
            }
        }
        if lakebed_pgconf::Configuration::of_data_directory(&self.files)
            .get(SEES_CLIENTS)
            .is_some()
        {
            return;
        }
        let (main, value) = (
            self.files.entry(MAIN_FILE.to_owned()).or_default(),
            if sees_clients { "on" } else { "off" },
        );
        *main = syntax::set(main, SEES_CLIENTS, value);
        self.notes.push(ImportNote::Setting {
            name: SEES_CLIENTS.to_owned(),
            from: None,
            to: Some(value.to_owned()),
            file: MAIN_FILE.to_owned(),
            reason: "behind a gateway, pg_hba.conf admits the same addresses as on the source".to_owned(),
        });
    }

    /// As [`select`], but leaves out server logs and the files that this configuration replaces.
    pub fn select(&self, path: &str) -> Selection {
        let is_log = self
            .log_directory
            .as_ref()
            .is_some_and(|logs| Path::new(path).starts_with(logs));
        match select(path) {
            _ if self.files.contains_key(path) => Selection::Ignored,
            Selection::Auxiliary if is_log => Selection::Skipped("server logs"),
            selection => selection,
        }
    }
}

/// A [`Configuration`] being built. A *source* is a path as [`Layout`] takes it; a *target* is a path on the branch.
struct Adapter<'a> {
    layout: &'a Layout<'a>,
    result: Configuration,
    /// Targets by source.
    placed: BTreeMap<PathBuf, String>,
}

impl Adapter<'_> {
    fn copy_main(&mut self) -> Result<(), BootstrapError> {
        let found = match self.layout.main() {
            Some(main) => self.copy_settings(main, MAIN_FILE, 0)?,
            None => false,
        };
        if !found {
            self.put(
                MAIN_FILE,
                "# The imported cluster's configuration was not found.\n",
            );
            if self.layout.reported.settings.is_empty() {
                self.warn(format!(
                    "the server's {MAIN_FILE} was not found, so the branch has default settings. {REMEDY}"
                ));
            }
        }
        self.copy_settings(Path::new(AUTO_FILE), AUTO_FILE, 0)?;
        match self.parsed().problems.first() {
            Some(problem) => Err(BootstrapError::unsuitable("the configuration", problem)),
            None => Ok(()),
        }
    }

    /// Copies a file in the syntax of `postgresql.conf`, with its includes. Returns whether it exists.
    fn copy_settings(&mut self, source: &Path, target: &str, depth: usize) -> Result<bool, BootstrapError> {
        if self.result.files.contains_key(target) {
            return Ok(true);
        }
        let Some(text) = self.copy(source, target, depth)? else {
            return Ok(false);
        };
        for entry in syntax::parse(&text) {
            let entry = entry.map_err(|error| {
                BootstrapError::unsuitable(source, format!("syntax error in line {}", error.line))
            })?;
            let Some(kind) = Include::named(&entry.name) else {
                continue;
            };
            let included = self.layout.locate(&resolve(source, &entry.value));
            let copied = self.include(kind, &included, |this, source, target| {
                this.copy_settings(source, target, depth + 1)
            })?;
            let unchanged = resolve(Path::new(target), &entry.value);
            let directive = Setting {
                file: target.into(),
                line: entry.line,
                name: entry.name,
                value: entry.value,
            };
            match copied {
                Some(copied) if unchanged == Path::new(&copied) => {}
                Some(copied) => self.change(&directive, Some(&relative(target, &copied)), RELOCATED),
                None if kind == Include::IfExists
                    && unchanged == included
                    && layout::is_inside(&included) => {}
                None => {
                    self.change(&directive, None, "not found");
                    if kind != Include::IfExists || !self.layout.can_see(&included) {
                        self.warn(format!(
                            "{} was not found, so the branch lacks its settings. {REMEDY}",
                            included.display()
                        ));
                    }
                }
            }
        }
        Ok(true)
    }

    /// Copies an included file, or each file of an included directory. Returns the target, or `None` if a file is missing.
    fn include(
        &mut self,
        kind: Include,
        source: &Path,
        copy: impl Fn(&mut Self, &Path, &str) -> Result<bool, BootstrapError>,
    ) -> Result<Option<String>, BootstrapError> {
        let target = self.place(source);
        if kind != Include::Directory {
            return Ok(copy(self, source, &target)?.then_some(target));
        }
        let Some(names) = self.layout.included_files(source)? else {
            return Ok(None);
        };
        if names.is_empty() {
            self.put(
                &format!("{target}/empty.conf"),
                "# A branch stores no empty directories; this file keeps this one.\n",
            );
        }
        for name in names {
            if !copy(self, &source.join(&name), &format!("{target}/{name}"))? {
                return Err(BootstrapError::unsuitable(
                    source.join(name),
                    "it is a dangling link; remove or correct it",
                ));
            }
        }
        Ok(Some(target))
    }

    /// Chooses a target: the same path relative to the data or configuration directory if that is free, else one in `imported/`.
    fn place(&mut self, source: &Path) -> String {
        if let Some(target) = self.placed.get(source) {
            return target.clone();
        }
        let beside = self
            .layout
            .main()
            .and_then(|main| source.strip_prefix(main.parent()?).ok());
        let natural = if layout::is_inside(source) {
            source
        } else {
            beside.unwrap_or(source)
        };
        let is_free = |target: &str| {
            let unused = || {
                !self.layout.exists(Path::new(target))
                    && !self
                        .placed
                        .values()
                        .any(|other| Path::new(other).starts_with(target))
            };
            layout::is_inside(Path::new(target))
                && !["", MAIN_FILE, AUTO_FILE, HBA_FILE, IDENT_FILE].contains(&target)
                && select(target) == Selection::Auxiliary
                && (Path::new(target) == source || unused())
        };
        let name = source.file_name().unwrap_or("conf".as_ref()).to_string_lossy();
        let (mut target, mut attempt) = (natural.to_string_lossy().into_owned(), 0);
        while !is_free(&target) {
            attempt += 1;
            target = match attempt {
                1 => format!("imported/{name}"),
                _ => format!("imported/{attempt}-{name}"),
            };
        }
        self.placed.insert(source.to_owned(), target.clone());
        target
    }

    /// Copies one file unchanged, and returns its content if it exists.
    fn copy(&mut self, source: &Path, target: &str, depth: usize) -> Result<Option<Vec<u8>>, BootstrapError> {
        if depth > MAX_DEPTH {
            return Err(BootstrapError::unsuitable(
                source,
                "includes are nested too deeply",
            ));
        }
        let Some(content) = self.layout.read(source)? else {
            return Ok(None);
        };
        let from = self.layout.real_path(source);
        if from != Path::new(target) {
            self.result.notes.push(ImportNote::Copied {
                from: from.display().to_string(),
                to: target.to_owned(),
            });
        }
        self.placed.insert(source.to_owned(), target.to_owned());
        self.put(target, content.clone());
        Ok(Some(content))
    }

    /// Gives a line a new value, or comments it out. Line numbers do not change.
    fn change(&mut self, setting: &Setting, to: Option<&str>, reason: &str) {
        let Setting {
            name, value, line, ..
        } = setting;
        let file = setting.file.display().to_string();
        let text = self.result.files.entry(file.clone()).or_default();
        let from = settings::shown(name, value);
        let note = format!("removed on import: {reason}");
        *text = match to {
            Some(to) => syntax::replace_line(text, *line, syntax::assignment(name, to).as_bytes()),
            // Credentials of the source do not belong in a comment on every branch.
            None if from != *value => {
                syntax::replace_line(text, *line, format!("# {name} {note}\n").as_bytes())
            }
            None => syntax::comment_out(text, *line, &note),
        };
        self.result.notes.push(ImportNote::Setting {
            name: name.clone(),
            from: Some(from),
            to: to.map(|to| settings::shown(name, to)),
            file,
            reason: reason.to_owned(),
        });
    }

    fn parsed(&self) -> lakebed_pgconf::Configuration {
        lakebed_pgconf::Configuration::of_data_directory(&self.result.files)
    }

    fn put(&mut self, target: &str, content: impl Into<Vec<u8>>) {
        self.result.files.insert(target.to_owned(), content.into());
    }

    fn warn(&mut self, message: String) {
        self.result.notes.push(ImportNote::Warning { message });
    }
}

/// How `file` refers to `target`, both relative to the data directory.
fn relative(file: &str, target: &str) -> String {
    "../".repeat(file.matches('/').count()) + target
}
