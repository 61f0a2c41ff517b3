//! A lake table that follows the stream.

use std::collections::HashMap;
use std::sync::Arc;

use lakebed_lake_table::{Mirror, Stamp, Type};

use crate::changes::Changes;
use crate::fault::Fault;
use crate::ledger::Bookmark;
use crate::pgoutput::{Change, Relation, Value};
use crate::plan::Plan;
use crate::shape::Event;
use crate::shared::Shared;

/// Where the fields are in the rows of one relation. Partitions can order their columns differently.
struct Layout {
    relation: Arc<Relation>,
    positions: Vec<usize>,
    /// Whether old rows contain the key.
    identifies_rows: bool,
}

impl Layout {
    fn new(plan: &Plan, relation: &Arc<Relation>) -> Result<Layout, Fault> {
        let columns = &relation.columns;
        let fields = plan.schema.fields.iter().zip(&plan.type_oids);
        let positions: Option<Vec<usize>> = fields
            .map(|(field, oid)| {
                columns
                    .iter()
                    .position(|column| column.name == field.name && column.type_oid == *oid)
            })
            .collect();
        let positions = positions.filter(|positions| positions.len() == columns.len());
        let positions =
            positions.ok_or_else(|| Fault::copy("its columns changed without an event trigger firing"))?;
        Ok(Layout {
            relation: relation.clone(),
            identifies_rows: plan
                .key
                .iter()
                .all(|field| columns[positions[*field]].is_identity),
            positions,
        })
    }
}

/// Asks for a copy if a reader could confuse two columns in the existing files.
pub(crate) fn check_names(mirror: &Mirror, plan: &Plan) -> Result<(), Fault> {
    match mirror.reused_name(&plan.schema) {
        Some(name) => Err(Fault::Copy(format!(
            "column {name:?} took the name of another column in the lake"
        ))),
        None => Ok(()),
    }
}

pub(crate) struct Follower {
    pub mirror: Mirror,
    pub bookmark: Bookmark,
    /// The LSN of its last commit.
    pub lsn: u64,
    pub plan: Plan,
    changes: Changes,
    layouts: HashMap<u32, Layout>,
    has_new_shape: bool,
}

impl Follower {
    pub fn new(shared: &Shared, mirror: Mirror, bookmark: Bookmark, plan: Plan, lsn: u64) -> Follower {
        Follower {
            changes: Changes::new(shared, &plan),
            layouts: HashMap::new(),
            has_new_shape: false,
            mirror,
            bookmark,
            lsn,
            plan,
        }
    }

    pub fn has_changes(&self) -> bool {
        self.has_new_shape || !self.changes.is_empty() || self.mirror.has_changes()
    }

    pub fn apply(&mut self, relation: &Arc<Relation>, change: &Change<'_>) -> Result<(), Fault> {
        if !self.plan.has_rows {
            return Ok(());
        }
        let known = self.layouts.get(&relation.oid);
        if !known.is_some_and(|layout| Arc::ptr_eq(&layout.relation, relation)) {
            self.layouts
                .insert(relation.oid, Layout::new(&self.plan, relation)?);
        }
        let Layout {
            positions,
            identifies_rows,
            ..
        } = &self.layouts[&relation.oid];
        let (Change::Insert(row) | Change::Delete(row) | Change::Update { new: row, .. }) = change;
        let old = match change {
            Change::Update { old: Some(old), .. } => old,
            _ => row,
        };
        if row.len() != positions.len() || old.len() != positions.len() {
            return Err(Fault::Job(anyhow::anyhow!(
                "Postgres sent a row that does not match its relation"
            )));
        }
        match change {
            Change::Insert(_) => self.changes.insert(&self.plan, |field| row[positions[field]]),
            _ if !identifies_rows => Err(Fault::copy("its replica identity changed")),
            Change::Delete(_) => self.changes.delete(&self.plan, |field| row[positions[field]]),
            Change::Update { .. } => {
                let new = |field: usize| match (row[positions[field]], old[positions[field]]) {
                    (Value::Unchanged, kept @ Value::Text(_)) => kept,
                    (value, _) => value,
                };
                self.changes
                    .update(&self.plan, |field| old[positions[field]], new)
            }
        }
    }

    pub async fn truncate(&mut self, shared: &Shared, relations: &[u32]) -> Result<(), Fault> {
        let leaves = &self.bookmark.shape.leaves;
        match leaves.iter().filter(|leaf| relations.contains(leaf)).count() {
            0 => Ok(()),
            count if count < leaves.len() => Err(Fault::copy("a partition was truncated")),
            _ => {
                self.changes = Changes::new(shared, &self.plan);
                Ok(self.mirror.truncate().await?)
            }
        }
    }

    /// Follows a DDL statement.
    pub async fn observe(&mut self, shared: &Shared, event: &Event) -> Result<(), Fault> {
        let Bookmark { shape, entries, .. } = &self.bookmark;
        let holds_rows = |oids: &[u32]| oids.iter().any(|oid| shape.leaves.binary_search(oid).is_ok());
        let causes = [
            (event.has_failed, "the export's event trigger failed"),
            (event.dropped.contains(&shape.oid), "it was dropped"),
            (holds_rows(&event.dropped), "a partition was dropped"),
            (holds_rows(&event.rewritten), "ALTER TABLE rewrote it"),
            (
                entries.iter().any(|oid| event.dropped.contains(oid)),
                "it was taken out of the publication",
            ),
        ];
        if let Some((_, reason)) = causes.iter().find(|(applies, _)| *applies) {
            return Err(Fault::copy(reason));
        }
        let announced = event.tables.iter().find(|table| table.shape.oid == shape.oid);
        let Some(announced) = announced.filter(|table| table.shape != *shape) else {
            return Ok(());
        };
        if let Some(reason) = shape.reason_to_copy(announced, &event.empty) {
            return Err(Fault::Copy(reason));
        }
        let plan = Plan::new(shared, &announced.shape)?;
        if !plan.masks_like(&self.plan) {
            return Err(Fault::copy("the policy treats a changed column differently"));
        }
        if !plan.types_like(&self.plan) {
            return Err(Fault::copy("--numeric treats a renamed column differently"));
        }
        check_names(&self.mirror, &plan)?;
        // A partition has its own row filter, which only the set-up can add or remove.
        if plan.filter.is_some() && announced.shape.leaves != shape.leaves {
            return Err(Fault::copy("it has a row filter, and its partitions changed"));
        }
        // Keys and other columns write different values as null, and rows must be found again by the same values.
        let may_be_null = |field: &lakebed_lake_table::Field| {
            field.kind.arrow().is_nested()
                || field.kind.arrow().is_temporal()
                || (matches!(field.kind, Type::Decimal { .. }) && !shared.options.numeric.is_empty())
        };
        let is_new_key = plan.is_unique && plan.schema.key != self.plan.schema.key;
        if shared.spec.null_unrepresentable
            && is_new_key
            && plan
                .key
                .iter()
                .any(|field| may_be_null(&plan.schema.fields[*field]))
        {
            return Err(Fault::copy("its key changed"));
        }
        self.flush(shared).await?;
        self.mirror.evolve(plan.schema.clone()).await?;
        self.bookmark.shape = announced.shape.clone();
        self.changes = Changes::new(shared, &plan);
        self.plan = plan;
        self.layouts.clear();
        self.has_new_shape = true;
        Ok(())
    }

    pub async fn flush(&mut self, shared: &Shared) -> Result<(), Fault> {
        self.changes
            .flush(&self.plan, &mut self.mirror, shared.batch_bytes())
            .await
    }

    /// Commits its changes, if it has any. `lsn` must be between transactions.
    pub async fn commit(&mut self, shared: &Shared, lsn: u64) -> Result<(), Fault> {
        if !self.has_changes() {
            return Ok(());
        }
        assert!(
            lsn >= self.lsn,
            "a table takes no change from before its last commit"
        );
        self.flush(shared).await?;
        let stamp = Stamp {
            timeline: self.bookmark.epoch.timeline.clone(),
            lsn,
            state: serde_json::to_string(&self.bookmark).map_err(anyhow::Error::from)?,
        };
        self.mirror.commit(stamp).await?;
        (self.lsn, self.has_new_shape) = (lsn, false);
        Ok(())
    }
}
