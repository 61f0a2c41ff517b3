//! Frees a compute from the LSN at which it started, whose lease would retain the database of that moment for months.
//!
//! Rounds move page reads to a later LSN. Relations are always looked up as of the start, so they are loaded into memory.

use std::io;
use std::path::Path;

use anyhow::Context;
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_page_client::history_lease::HistoryLease;

use crate::files::names::database_of;

#[derive(Clone, Debug)]
pub(crate) struct StartPoint {
    catalogue: CatalogueClient,
    /// Where there may be relations at the start.
    pub(crate) directories: Vec<String>,
}

impl StartPoint {
    /// `data` must hold the unchanged base backup, which has a directory wherever there is a relation.
    pub(crate) fn new(catalogue: CatalogueClient, data: &Path) -> io::Result<StartPoint> {
        let below = |parents: Vec<String>| -> io::Result<Vec<String>> {
            let mut paths = Vec::new();
            for parent in parents {
                if data.join(&parent).metadata()?.is_dir() {
                    for entry in data.join(&parent).read_dir()? {
                        paths.push(format!("{parent}/{}", entry?.file_name().display()));
                    }
                }
            }
            Ok(paths)
        };
        let mut parents = below(below(vec!["pg_tblspc".to_owned()])?)?;
        parents.push("base".to_owned());
        let mut directories = below(parents)?;
        directories.push("global".to_owned());
        Ok(StartPoint {
            catalogue,
            directories,
        })
    }

    /// Gives up `lease`. Pages must be read at a later LSN already.
    pub(super) async fn leave(&self, lease: &HistoryLease) -> anyhow::Result<()> {
        let databases: Vec<_> = self
            .directories
            .iter()
            .filter_map(|path| database_of(path))
            .collect();
        self.catalogue
            .load_all(&databases)
            .await
            .context("listing the relations")?;
        lease.release().await;
        Ok(())
    }
}
