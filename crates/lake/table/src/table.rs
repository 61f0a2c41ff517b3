//! The state behind a [`crate::Mirror`].

use std::collections::HashMap;
use std::time::Instant;

use anyhow::anyhow;
use lakebed_lake_spec::Format;
use parquet::file::metadata::PageIndexPolicy;

use crate::journal::Journal;
use crate::lake::Place;
use crate::names::{Id, Kind};
use crate::record::{FORMAT, File, Record, Snapshot};
use crate::rows::Rows;
use crate::schema::Layout;
use crate::stats::{self, Stats};
use crate::{Error, Field, Result, Schema, Stamp, iceberg, read, tasks};

pub struct Table {
    pub place: Place,
    pub journal: Journal,
    /// The newest record.
    pub head: Record,
    /// None until this job has set a schema.
    pub rows: Option<Rows>,
    pub has_changes: bool,
    pub stats: StatsCache,
    pub iceberg: iceberg::Publisher,
    /// None before the first expiry of this run.
    pub last_expiry: Option<Instant>,
    /// The oldest record that this run's last expiry kept.
    pub horizon: Option<u64>,
    pub is_purging: bool,
}

impl Table {
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.head.snapshot.as_ref()
    }

    pub fn stamp(&self) -> Option<&Stamp> {
        let own = self
            .snapshot()
            .filter(|snapshot| snapshot.owner == self.head.owner);
        own.map(|snapshot| &snapshot.stamp)
    }

    pub fn committed_rows(&self) -> u64 {
        let files = self.snapshot().into_iter().flat_map(|snapshot| &snapshot.files);
        files.map(|file| file.rows - file.deleted).sum()
    }

    pub fn rows_mut(&mut self) -> Result<&mut Rows> {
        self.rows
            .as_mut()
            .ok_or_else(|| anyhow!("the lake table has no schema yet").into())
    }

    pub fn change(&mut self) -> Result<&mut Rows> {
        self.has_changes = true;
        self.rows_mut()
    }

    pub fn replace(&mut self, schema: Schema) -> Result<()> {
        let committed = self.snapshot().map(|snapshot| &snapshot.layout);
        let previous = self.rows.as_ref().map(|rows| &rows.layout).or(committed);
        let is_long = self.needs_long_names(&schema) || previous.is_some_and(Layout::has_long_names);
        let layout = Layout::new(schema, previous, is_long, |old, ids, new| {
            old == new && ids.has_long_name == is_long
        })?;
        self.check(&layout)?;
        self.clear(layout)
    }

    pub fn truncate(&mut self) -> Result<()> {
        let layout = self.rows_mut()?.layout.clone();
        self.clear(layout)
    }

    pub async fn evolve(&mut self, schema: Schema) -> Result<()> {
        let previous = &self.rows_mut()?.layout;
        if previous.schema == schema {
            return Ok(());
        }
        let layout = Layout::new(
            schema,
            Some(previous),
            previous.has_long_names(),
            |old, _, new| old.id == new.id,
        )?;
        self.check(&layout)?;
        self.change()?.evolve(layout).await
    }

    fn needs_long_names(&self, schema: &Schema) -> bool {
        self.place.writes(Format::Delta) && schema.fields.iter().any(Field::looks_physical)
    }

    pub fn reused_name<'a>(&self, schema: &'a Schema) -> Option<&'a str> {
        let layout = &self.rows.as_ref()?.layout;
        let may_clash = self.needs_long_names(schema) && !layout.has_long_names();
        let reused = schema.fields.iter().find(|new| {
            let position = layout.schema.fields.iter().position(|old| old.id == new.id);
            let column = position.map(|position| layout.column(position));
            let in_iceberg = position.is_none_or(|position| layout.schema.fields[position].name != new.name)
                && self
                    .iceberg
                    .knows_namesake(&new.name, column.as_ref().map(|column| column.ids.column));
            let in_files = may_clash
                && new.looks_physical()
                && column.is_none_or(|column| column.physical_name() != new.name);
            in_iceberg || in_files
        });
        reused.map(|field| field.name.as_str())
    }

    pub async fn maintain(&mut self) -> Result<bool> {
        if !self.has_changes {
            let result = self.compact_and_expire().await;
            self.blame(result).await?;
        }
        Ok(self.rows.as_ref().is_some_and(|rows| rows.compaction.is_some()))
    }

    async fn compact_and_expire(&mut self) -> Result<()> {
        if let Some(stamp) = self.stamp().cloned() {
            let has_compacted = self.rows_mut()?.install_compaction().await?;
            // Until the next commit, an abandoned compaction would keep the files after its start from being deleted.
            let has_low_floor =
                self.rows_mut()?.compaction.is_none() && self.head.floor <= self.head.sequence;
            if has_compacted || has_low_floor || self.head.format < FORMAT {
                self.commit_files(stamp, true).await?;
            }
        }
        let is_rewritten = |rows: &Rows| rows.compaction.is_none() && !rows.has_files_to_purge();
        if self.is_purging && self.rows.as_ref().is_none_or(is_rewritten) {
            self.expire_all().await?;
            self.is_purging = false;
        }
        if let Some(rows) = &mut self.rows {
            rows.start_compaction();
        }
        self.expire().await
    }

    /// What looks like a foreign commit or a missing file is a conflict if another run of the job has moved on.
    pub async fn blame(&mut self, result: Result<()>) -> Result<()> {
        if matches!(result, Err(Error::Foreign(_) | Error::Other(_)))
            && matches!(self.journal.check_newest(&self.place).await, Err(Error::Conflict))
        {
            return Err(Error::Conflict);
        }
        result
    }

    fn check(&self, layout: &Layout) -> Result<()> {
        if self.place.writes(Format::Iceberg) {
            iceberg::schema(layout, 0)?;
        }
        Ok(())
    }

    fn clear(&mut self, layout: Layout) -> Result<()> {
        self.rows = Some(Rows::new(
            self.place.clone(),
            self.head.identity.id,
            self.head.sequence + 1,
            layout,
        )?);
        self.has_changes = true;
        Ok(())
    }
}

/// The statistics of data files. Those of an earlier run's files are read when first needed.
#[derive(Default)]
pub struct StatsCache(pub HashMap<Id, Stats>);

impl StatsCache {
    pub async fn load(&mut self, place: &Place, files: &[File]) -> Result<()> {
        let mut requests = Vec::new();
        for &File { id, bytes, .. } in files {
            if !self.0.contains_key(&id) {
                requests.push(async move {
                    let footer =
                        read::footer(place, &Kind::Data.path(id), bytes, PageIndexPolicy::Skip).await?;
                    Ok((id, stats::of_footer(&footer)))
                });
            }
        }
        let loaded = tasks::all(requests).await?;
        self.0.extend(loaded);
        Ok(())
    }
}
