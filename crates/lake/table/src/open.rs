//! Opening a table: ownership, repair of an interrupted commit, and recovery of its rows.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use lakebed_lake_spec::{Format, TableName};

use crate::journal::{self, Journal};
use crate::lake::Place;
use crate::names::{Id, Kind};
use crate::record::{FORMAT, Identity, Record, format_after};
use crate::rows::Rows;
use crate::table::{StatsCache, Table};
use crate::{Error, Lake, Result, delta, iceberg, tasks};

impl Table {
    pub async fn open(lake: &Lake, name: &TableName) -> Result<Table> {
        let place = lake.place(name).await?;
        let options = place.options();
        let namespace = options.namespace.clone().unwrap_or_else(|| name.schema.clone());
        let mut identity = Identity {
            id: Id::new_table(),
            name: name.clone(),
            location: place.location(),
            formats: options.formats.clone(),
            namespace: options.catalog.is_some().then_some(namespace),
        };
        let journal = Journal::list(&place).await?;
        let stored = journal.read_newest(&place).await?;
        match &stored {
            Some(record) => {
                journal::check_owner(&place, record).await?;
                check_epoch(record, &place)?;
                identity.id = record.identity.id;
                if record.snapshot.is_some() {
                    check_identity(&record.identity, &identity)?;
                }
            }
            None => check_empty(&place).await?,
        }
        let needs_fence = stored.as_ref().is_none_or(|old| {
            old.owner != place.owner() || old.epoch != place.epoch() || old.identity != identity
        });
        let head = Record {
            format: format_after(stored.as_ref(), place.epoch()),
            sequence: stored.as_ref().map_or(0, |record| record.sequence),
            floor: stored.as_ref().map_or(1, |record| record.floor),
            owner: place.owner(),
            epoch: place.epoch(),
            identity,
            snapshot: stored.and_then(|record| record.snapshot),
        };
        let mut table = Table {
            place,
            journal,
            head,
            rows: None,
            has_changes: false,
            stats: StatsCache::default(),
            iceberg: iceberg::Publisher::default(),
            last_expiry: None,
            horizon: None,
            is_purging: false,
        };
        let result = table.recover(needs_fence).await;
        table.blame(result).await?;
        Ok(table)
    }

    async fn recover(&mut self, needs_fence: bool) -> Result<()> {
        self.repair().await?;
        // Uploads of a run that did not commit. They can be deleted once no run is able to commit them.
        let (table, next) = (self.head.identity.id, self.head.sequence + 1);
        let listed = self.place.store.list(Kind::Data.directory()).await?;
        let orphans: Vec<String> = listed
            .into_iter()
            .map(|file| file.path)
            .filter(|path| {
                Kind::Data
                    .own(path, table)
                    .is_some_and(|id| id.sequence() == next)
            })
            .collect();
        if needs_fence || !orphans.is_empty() {
            (self.head.sequence, self.head.floor) = (next, next + 1);
            self.journal.append(&self.place, &self.head).await?;
            self.place.store.delete_all(orphans).await?;
        }
        journal::claim(&self.place).await?;
        if let Some(directory) = self.place.location().strip_prefix("file://").map(PathBuf::from) {
            tasks::blocking(move || delete_unfinished(&directory, table)).await??;
        }
        if self.stamp().is_some() {
            self.load_rows().await?;
        }
        Ok(())
    }

    /// Publishes the newest record where it is missing, and refuses commits of other writers.
    async fn repair(&mut self) -> Result<()> {
        let (place, head) = (&self.place, &self.head);
        let mut was_behind = false;
        if place.writes(Format::Iceberg) {
            was_behind |= self.iceberg.recover(place, head).await?;
        }
        if place.writes(Format::Delta) {
            was_behind |= delta::recover(place, head, &mut self.stats).await?;
        }
        if was_behind {
            self.journal.mark_published();
        }
        Ok(())
    }

    async fn load_rows(&mut self) -> Result<()> {
        let (place, head) = (&self.place, &self.head);
        let snapshot = head.snapshot.as_ref().expect("there is a stamp");
        let mut deleted: HashMap<_, _> = match place.writes(Format::Delta) {
            true => delta::read_vectors(place, &snapshot.files).await?,
            false => iceberg::read_deletes(place, &snapshot.delete_files).await?,
        };
        let mut rows = Rows::new(
            place.clone(),
            head.identity.id,
            head.sequence + 1,
            snapshot.layout.clone(),
        )?;
        for file in &snapshot.files {
            rows.add_committed(file, deleted.remove(&file.id).unwrap_or_default())?;
        }
        // Earlier formats do not say which files hold a dropped column, and kept the files from before a name was reused.
        if head.format < FORMAT {
            let mut fields = snapshot.layout.schema.fields.iter().zip(&snapshot.layout.ids);
            let reuses_names =
                fields.any(|(field, ids)| self.iceberg.knows_namesake(&field.name, Some(ids.column)));
            if reuses_names || snapshot.layout.has_lost_columns() {
                rows.mark_all_stale(snapshot.unix_ms);
            }
            if reuses_names {
                rows.start_purge();
            }
        }
        self.rows = Some(rows);
        Ok(())
    }
}

/// A directory store writes to `NAME#NUMBER` and then renames it. A crash leaves that file, and no listing shows it.
fn delete_unfinished(directory: &Path, table: Id) -> Result<()> {
    for kind in Kind::ALL {
        for entry in directory
            .join(kind.directory())
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
        {
            let path = format!("{}/{}", kind.directory(), entry.file_name().display());
            if path
                .rsplit_once('#')
                .is_some_and(|(finished, _)| kind.own(finished, table).is_some())
                && let Err(error) = std::fs::remove_file(entry.path())
                && error.kind() != ErrorKind::NotFound
            {
                return Err(anyhow!("cannot delete {}: {error}", entry.path().display()).into());
            }
        }
    }
    Ok(())
}

async fn check_empty(place: &Place) -> Result<()> {
    let listed = place.store.list("").await?;
    match listed
        .iter()
        .find(|file| !file.path.starts_with(journal::PRIVATE))
    {
        Some(file) => Err(Error::Foreign(format!(
            "{} holds files that no export wrote, such as {:?}; empty it or choose another location",
            place.location(),
            file.path
        ))),
        None => Ok(()),
    }
}

/// A run appends only to the record that it has read, so this check cannot be outdated by the time of a commit.
fn check_epoch(newest: &Record, place: &Place) -> Result<()> {
    if journal::has_moved(place, newest) {
        return Err(Error::Foreign(format!(
            "a disaster recovery has moved the job that writes {} to another site (epoch {}); stop this site's workers",
            place.location(),
            newest.epoch
        )));
    }
    Ok(())
}

fn check_identity(stored: &Identity, wanted: &Identity) -> Result<()> {
    let difference = if stored.name != wanted.name {
        format!("mirrors {}", stored.name)
    } else if stored.location != wanted.location {
        format!("was written at {}", stored.location)
    } else if stored.formats != wanted.formats {
        format!("has the formats {:?}", stored.formats)
    } else if stored.namespace != wanted.namespace {
        match &stored.namespace {
            Some(namespace) => format!("is in the namespace {namespace:?} of a catalog"),
            None => "has no catalog".to_owned(),
        }
    } else {
        return Ok(());
    };
    Err(Error::Foreign(format!(
        "the table in {} {difference}; use the same settings, delete the directory or choose another location",
        wanted.location
    )))
}
