//! Lists and reads the extension files of a data directory. Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

use lakebed_fs::beneath::Beneath;
use lakebed_pghost::extension_files::{Origin, origin};
use lakebed_pghost::server_log::COLLECTED;
use lakebed_types::PgVersion;
use lakebed_types::data_directory::tablespace_of;

use crate::configuration::config_files;
use crate::lifecycle::server_log::LogLink;
use crate::scanned::Scanned;

/// Further entries are only counted, unless they are stored already.
const MAX_LISTED: usize = 10_000;
/// This also limits the depth.
const MAX_PATH_BYTES: usize = 255;

/// Changes when a file is written or replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    pub bytes: u64,
    pub is_executable: bool,
    pub version: (u64, [i64; 4]),
}

impl Stamp {
    pub fn of(status: &Metadata) -> Stamp {
        let times = [
            status.mtime(),
            status.mtime_nsec(),
            status.ctime(),
            status.ctime_nsec(),
        ];
        Stamp {
            bytes: status.len(),
            is_executable: status.mode() & 0o100 != 0,
            version: (status.ino(), times),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    File(Stamp),
    /// Also one with only sockets, links and the like.
    EmptyDirectory,
    Refused(&'static str),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Listing {
    pub entries: BTreeMap<String, Entry>,
    pub unlisted: usize,
    /// These are stored, or reported, as configuration files; see [`config_files::claimed`].
    pub configuration: BTreeMap<String, bool>,
    /// Those of them that the configuration does not refer to. Only their contents are stored that way.
    pub unreferenced: BTreeMap<String, Stamp>,
    pub scanned: Scanned,
}

impl Listing {
    /// Whether a directory has an entry with which it is restored. `prefix` ends with a slash.
    fn has_content(&self, prefix: &str) -> bool {
        let entries = self.entries.range(prefix.to_owned()..);
        let configuration = self.configuration.range(prefix.to_owned()..).next();
        configuration.is_some_and(|(path, _)| path.starts_with(prefix))
            || entries
                .take_while(|(path, _)| path.starts_with(prefix))
                .any(|(_, entry)| !matches!(entry, Entry::Refused(_)))
    }
}

/// A data directory, in which a Postgres superuser can replace anything at any time.
#[derive(Debug)]
pub(super) struct Tree {
    /// Its parent.
    pub home: Beneath,
    pub data: PathBuf,
    pub version: PgVersion,
    pub log_link: Option<LogLink>,
}

impl Tree {
    fn root(&self) -> io::Result<Beneath> {
        self.home.directory(self.data.file_name().unwrap_or_default())
    }

    /// This cluster's directory in a tablespace's location.
    fn tablespace(&self, link: &str) -> io::Result<Beneath> {
        self.root()?
            .linked_directory(link)?
            .directory(self.version.tablespace_directory())
    }

    /// Whether this is one of those directories. A location may be inside the data directory.
    fn is_tablespace(&self, status: &Metadata) -> io::Result<bool> {
        let links = self.root()?.directory("pg_tblspc")?;
        for link in links.names()? {
            let location = links.linked_directory(link?);
            let found = location.and_then(|location| location.status(self.version.tablespace_directory()));
            if found.is_ok_and(|found| (found.dev(), found.ino()) == (status.dev(), status.ino())) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub fn open(&self, path: &str) -> io::Result<File> {
        match path.splitn(4, '/').collect::<Vec<_>>()[..] {
            ["pg_tblspc", oid, _, rest] => self.tablespace(&format!("pg_tblspc/{oid}"))?.file(rest),
            _ => self.root()?.file(path),
        }
    }

    /// Lists the `stored` files however many others there are, so that none appears to be deleted.
    pub fn list(&self, stored: &BTreeSet<String>) -> io::Result<Listing> {
        let mut listing = Listing {
            scanned: Scanned::default(),
            configuration: config_files::claimed(&self.data)?,
            ..Listing::default()
        };
        self.walk(&self.root()?, "", stored, &mut listing)?;
        Ok(listing)
    }

    fn walk(
        &self,
        directory: &Beneath,
        prefix: &str,
        stored: &BTreeSet<String>,
        listing: &mut Listing,
    ) -> io::Result<()> {
        listing.scanned.add(self.data.join(prefix));
        for name in directory.names()? {
            let name = name?;
            let path = format!("{prefix}{}", name.to_string_lossy());
            let origin = origin(&path);
            if origin == Origin::Server {
                continue;
            }
            let has_stored = || {
                stored
                    .range(path.clone()..)
                    .next()
                    .is_some_and(|next| next.starts_with(&path))
            };
            if listing.entries.len() >= MAX_LISTED && origin != Origin::Shared && !has_stored() {
                listing.unlisted += 1;
                continue;
            }
            let found = match (origin, name.to_str()) {
                (Origin::Refused(reason), _) => Ok(Some(Entry::Refused(reason))),
                (_, None) => Ok(Some(Entry::Refused("its name is not UTF-8"))),
                _ if path.len() > MAX_PATH_BYTES => Ok(Some(Entry::Refused("its path exceeds 255 bytes"))),
                (_, Some(name)) => self.visit(directory, name, &path, stored, listing),
            };
            let entry = match found {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    Some(Entry::Refused("it cannot be read"))
                }
                found => found?,
            };
            if entry.is_some() {
                listing.scanned.add(self.data.join(&path));
            }
            match (entry, listing.configuration.get(&path)) {
                (Some(entry), None) => drop(listing.entries.insert(path, entry)),
                (Some(Entry::File(stamp)), Some(false)) => drop(listing.unreferenced.insert(path, stamp)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Lists what is not a log. It outlives the data directory, so a stored copy could not be restored there.
    fn walk_logs(&self, link: &LogLink, listing: &mut Listing) -> io::Result<()> {
        let directory = self.home.directory(COLLECTED)?;
        listing.scanned.add(self.data.with_file_name(COLLECTED));
        for name in directory.names()?.take(MAX_LISTED) {
            let name = name?;
            let text = name.to_string_lossy();
            if !link.is_log(&text) || directory.status(&name).is_ok_and(|status| !status.is_file()) {
                let entry = Entry::Refused("the log directory stays on one host and is pruned");
                listing.entries.insert(format!("{}/{text}", link.path), entry);
            }
        }
        Ok(())
    }

    fn visit(
        &self,
        parent: &Beneath,
        name: &str,
        path: &str,
        stored: &BTreeSet<String>,
        listing: &mut Listing,
    ) -> io::Result<Option<Entry>> {
        if tablespace_of(path).is_some() {
            let prefix = format!("{path}/{}/", self.version.tablespace_directory());
            return self
                .walk(&self.tablespace(path)?, &prefix, stored, listing)
                .map(|()| None);
        }
        let status = parent.status(name)?;
        if name == self.version.tablespace_directory() && self.is_tablespace(&status)? {
            return Ok(None);
        }
        let (kind, is_shared) = (status.file_type(), origin(path) == Origin::Shared);
        Ok(if kind.is_dir() {
            let (directory, prefix) = (parent.directory(name)?, format!("{path}/"));
            self.walk(&directory, &prefix, stored, listing)?;
            // The configuration may name files that do not exist.
            let is_empty = !listing.has_content(&prefix) || directory.names()?.next().is_none();
            (!is_shared && is_empty).then_some(Entry::EmptyDirectory)
        } else if kind.is_file() && is_shared {
            Some(Entry::Refused("its name is reserved"))
        } else if kind.is_file() {
            Some(Entry::File(Stamp::of(&parent.file(name)?.metadata()?)))
        } else if let Some(link) = self.log_link.as_ref().filter(|link| link.path == path) {
            self.walk_logs(link, listing)?;
            None
        } else if kind.is_socket() {
            None
        } else {
            Some(Entry::Refused("it is a link or a special file"))
        })
    }
}
