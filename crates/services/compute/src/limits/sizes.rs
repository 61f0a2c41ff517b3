//! Measures a data directory.

use std::collections::HashSet;
use std::path::Path;

use lakebed_scratch::space;
use lakebed_shim_abi::path::{PathKind, classify};
use rustix::fs::{Mode, OFlags, open};

use crate::files::names::database_of;
use crate::files::untouched::Untouched;

/// The deepest directory of Postgres is `pg_tblspc/OID/VERSION/pgsql_tmp/FILESET`.
const MAX_DEPTH: usize = 5;

/// In bytes. All but the first are disk space, and do not overlap.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sizes {
    pub database: u64,
    /// Logged relations and SLRUs.
    pub cached: u64,
    pub unlogged: u64,
    pub temporary: u64,
    pub wal: u64,
    pub other: u64,
}

impl Sizes {
    /// Blocks. A file that is removed meanwhile counts as empty.
    pub fn measure(data: &Path, untouched: &Untouched) -> Sizes {
        let mut sizes = Sizes {
            database: untouched.values().sum(),
            ..Sizes::default()
        };
        sizes.add_directory(data, "", untouched);
        sizes
    }

    pub fn local_only(&self) -> u64 {
        self.unlogged + self.temporary
    }

    pub fn disk(&self) -> u64 {
        self.cached + self.local_only() + self.wal + self.other
    }

    /// `directory` is empty or ends with a slash.
    fn add_directory(&mut self, data: &Path, directory: &str, untouched: &Untouched) {
        let entries = data.join(directory).read_dir().into_iter().flatten().flatten();
        let entries: Vec<_> = entries
            .filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.metadata().ok()?)))
            .collect();
        let unlogged: HashSet<_> = entries
            .iter()
            .filter_map(|(name, _)| name.strip_suffix("_init"))
            .collect();
        let (depth, has_relations) = (directory.matches('/').count(), database_of(directory).is_some());
        // A tablespace's location may have other files.
        let is_own =
            |name: &str| depth != 2 || !directory.starts_with("pg_tblspc/") || name.starts_with("PG_");
        for (name, status) in entries.iter().filter(|(name, _)| is_own(name)) {
            let path = format!("{directory}{name}");
            if depth < MAX_DEPTH && (status.is_dir() || directory == "pg_tblspc/") {
                self.add_directory(data, &format!("{path}/"), untouched);
                continue;
            }
            let kind = classify(path.as_bytes());
            if has_relations && kind == PathKind::Managed && !untouched.contains_key(&path) {
                self.database += status.len();
            }
            let relation = name.split(['.', '_']).next().unwrap_or_default();
            let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            *match kind {
                PathKind::Managed if unlogged.contains(relation) => &mut self.unlogged,
                PathKind::Managed => &mut self.cached,
                PathKind::Wal(_) => &mut self.wal,
                _ if has_relations && name.starts_with('t') || path.contains("/pgsql_tmp/") => {
                    &mut self.temporary
                }
                _ => &mut self.other,
            } += space::used(status, || open(data.join(&path), flags, Mode::empty()).ok());
        }
    }
}
