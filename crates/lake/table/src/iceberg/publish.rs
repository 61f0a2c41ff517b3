//! Brings the table's metadata, in its directory or in a catalog, up to a record.
//!
//! Each attempt compares the metadata with the record and commits the difference, so an unknown outcome needs only another
//! attempt. The files of the snapshot are already in place.

use std::collections::HashMap;

use anyhow::{Context as _, anyhow};
use iceberg::spec::{
    MAIN_BRANCH, Operation as IcebergOperation, Schema, Snapshot as IcebergSnapshot, SnapshotReference,
    SnapshotRetention, Summary, TableMetadata, TableMetadataBuilder,
};
use iceberg::{TableCreation, TableRequirement, TableUpdate};
use lakebed_lake_store::{BlobError, CatalogError, CatalogTable, current_metadata, metadata_version};

use super::manifests::{Manifests, read_manifest_list};
use super::{comments, refs, schema, sequence_number, snapshot_id};
use crate::lake::Place;
use crate::names::{Id, Kind};
use crate::record::{File, Identity, Operation, Record, Snapshot, TABLE_PROPERTY};
use crate::schema::Layout;
use crate::{Error, Result, journal, tasks};

const ATTEMPTS: usize = 4;
/// Every metadata file lists all snapshots, so their number limits the cost of a commit.
const MAX_SNAPSHOTS: u64 = 10_000;
const PREVIOUS_METADATA_FILES: u64 = 100;
const HINT: &str = "metadata/version-hint.text";

fn metadata_path(number: u64) -> String {
    format!("metadata/v{number}.metadata.json")
}

struct Current {
    metadata: TableMetadata,
    /// Of its file in the directory. Zero if it has none yet, or is in a catalog.
    number: u64,
}

#[derive(Default)]
pub struct Publisher {
    /// As last read or written.
    current: Option<Current>,
    /// Of the newest snapshot.
    pub(super) manifests: Manifests,
    /// The tags and branches that the last expiry found on expired snapshots.
    pub holders: Vec<String>,
    /// See [`crate::Mirror::take_warnings`].
    pub warnings: Vec<String>,
    /// By snapshot ID, the files of the snapshots that the metadata lists and the journal does not retain.
    pub held_files: HashMap<i64, Vec<Id>>,
}

impl Publisher {
    /// Returns whether the metadata was behind the record.
    pub async fn recover(&mut self, place: &Place, head: &Record) -> Result<bool> {
        let Some(snapshot) = &head.snapshot else {
            return match load(place, &head.identity).await? {
                Some(_) => Err(not_ours(&head.identity)),
                None => Ok(false),
            };
        };
        let mut was_behind = self.publish(place, &head.identity, snapshot).await?;
        let number = self.current.as_ref().map_or(0, |current| current.number);
        if number > 0
            && !place
                .store
                .get(HINT)
                .await
                .is_ok_and(|hint| hint == number.to_string())
        {
            point_to(place, number).await?;
            was_behind = true;
        }
        let list = snapshot
            .manifest_list
            .context("the table's journal names no manifest list")?;
        self.manifests = read_manifest_list(place, list).await?;
        Ok(was_behind)
    }

    /// The schema that the next snapshot will have.
    pub(super) async fn next_schema(
        &mut self,
        place: &Place,
        head: &Record,
        layout: &Layout,
    ) -> Result<Schema> {
        // A new comment may have taken the next schema ID.
        if head.snapshot.as_ref().is_some_and(|old| old.layout != *layout) {
            self.current = load(place, &head.identity).await?;
        }
        match &self.current {
            Some(current) => comments::schema_in(&current.metadata, layout),
            None => schema(layout, 0),
        }
    }

    /// Whether a published schema gives `name` to a column other than `id`.
    pub fn knows_namesake(&self, name: &str, id: Option<i32>) -> bool {
        self.current
            .iter()
            .flat_map(|current| current.metadata.schemas_iter())
            .filter_map(|schema| schema.field_id_by_name(name))
            .any(|known| Some(known) != id)
    }

    /// Makes `snapshot` the current one. Returns whether anything changed.
    pub async fn publish(&mut self, place: &Place, identity: &Identity, snapshot: &Snapshot) -> Result<bool> {
        let plan = |metadata: &TableMetadata| updates(place, metadata, identity, snapshot);
        self.update(place, identity, snapshot, plan).await
    }

    /// Whether an expiry may have work although the horizon has not moved.
    pub fn needs_expiry(&self) -> bool {
        let is_long = |current: &Current| current.metadata.snapshots().len() as u64 > MAX_SNAPSHOTS;
        !self.held_files.is_empty() || self.current.as_ref().is_some_and(is_long)
    }

    /// Removes the snapshots before version `oldest`, except those of tags and branches.
    pub async fn expire(
        &mut self,
        place: &Place,
        identity: &Identity,
        newest: &Snapshot,
        oldest: u64,
    ) -> Result<()> {
        let first = sequence_number(oldest.max((newest.version + 1).saturating_sub(MAX_SNAPSHOTS)));
        let mut holders = Vec::new();
        let plan = |metadata: &TableMetadata| {
            let expiry = refs::plan(metadata, first, journal::now_unix_ms())?;
            if !expiry.updates.is_empty() && !is_published(metadata, identity, newest)? {
                return Err(changed(identity));
            }
            holders = expiry.holders;
            Ok(expiry.updates)
        };
        // A new tag fails none of a commit's requirements, so cached metadata would miss it.
        let loaded = load(place, identity).await?.ok_or_else(|| missing(identity))?;
        let in_catalog = identity.namespace.is_some().then(|| loaded.metadata.clone());
        self.current = Some(loaded);
        self.update(place, identity, newest, plan).await?;
        self.holders = holders;

        let metadata = &self.current.as_ref().expect("just updated").metadata;
        if let Some(before) = in_catalog {
            self.warnings
                .extend(refs::warning(place, &before, metadata).await);
        }
        // A later tag can name only a snapshot that is listed now.
        let mut known = std::mem::take(&mut self.held_files);
        for snapshot in metadata.snapshots() {
            let (id, version) = (
                snapshot.snapshot_id(),
                (snapshot.sequence_number().max(1) - 1).cast_unsigned(),
            );
            if version < oldest || id != snapshot_id(identity.id, version) {
                let files = match known.remove(&id) {
                    Some(files) => files,
                    None => refs::files_of(place, metadata, snapshot).await?,
                };
                self.held_files.insert(id, files);
            }
        }
        Ok(())
    }

    /// Commits the updates that `plan` derives from the metadata. Returns whether anything changed.
    async fn update(
        &mut self,
        place: &Place,
        identity: &Identity,
        snapshot: &Snapshot,
        mut plan: impl FnMut(&TableMetadata) -> Result<Vec<TableUpdate>>,
    ) -> Result<bool> {
        let mut failure = anyhow!("other writers keep changing the Iceberg metadata");
        for attempt in 0..ATTEMPTS {
            let known = match self.current.take() {
                Some(current) => Some(current),
                None => load(place, identity).await?,
            };
            let current = match known {
                Some(current) => current,
                None if snapshot.version > 0 => return Err(missing(identity)),
                None => match create(place, identity, &snapshot.layout).await? {
                    Outcome::Done(current) => *current,
                    Outcome::Reload(error) => {
                        failure = error;
                        continue;
                    }
                },
            };
            let updates = plan(&current.metadata)?;
            if updates.is_empty() {
                self.current = Some(current);
                return Ok(attempt > 0);
            }
            match commit(place, identity, current, updates).await? {
                Outcome::Done(current) => {
                    self.current = Some(*current);
                    return Ok(true);
                }
                Outcome::Reload(error) => failure = error,
            }
        }
        Err(failure.into())
    }
}

enum Outcome {
    Done(Box<Current>),
    /// It lost a race, or may have succeeded.
    Reload(anyhow::Error),
}

impl Outcome {
    fn of(response: Result<CatalogTable, CatalogError>) -> Result<Outcome> {
        match response {
            Ok(CatalogTable { metadata, .. }) => Ok(Outcome::Done(Box::new(Current { metadata, number: 0 }))),
            Err(
                error @ (CatalogError::Conflict(_) | CatalogError::Unknown(_) | CatalogError::NotFound(_)),
            ) => Ok(Outcome::Reload(error.into())),
            Err(error) => Err(error.into()),
        }
    }
}

async fn load(place: &Place, identity: &Identity) -> Result<Option<Current>> {
    if let Some(catalog) = place.catalog().await? {
        let table = catalog
            .load(identity.namespace.as_slice(), &identity.name.name)
            .await?;
        return Ok(table.map(|CatalogTable { metadata, .. }| Current { metadata, number: 0 }));
    }
    let Some(path) = current_metadata(&place.store).await? else {
        return Ok(None);
    };
    let number = metadata_version(&path).filter(|number| metadata_path(*number) == path);
    let number = number.ok_or_else(|| changed(identity))?;
    let bytes = place.store.get(&path).await?;
    let metadata =
        serde_json::from_slice(&bytes).with_context(|| format!("{} is corrupt", place.store.uri(&path)))?;
    Ok(Some(Current { metadata, number }))
}

async fn create(place: &Place, identity: &Identity, layout: &Layout) -> Result<Outcome> {
    let properties = [
        (TABLE_PROPERTY, identity.id.to_string()),
        ("write.metadata.delete-after-commit.enabled", "true".to_owned()),
        (
            "write.metadata.previous-versions-max",
            PREVIOUS_METADATA_FILES.to_string(),
        ),
    ];
    let creation = TableCreation::builder()
        .name(identity.name.name.clone())
        .location(identity.location.clone())
        .schema(schema(layout, 0)?)
        .properties(properties.map(|(key, value)| (key.to_owned(), value)))
        .build();
    if let Some(catalog) = place.catalog().await? {
        catalog.create_namespace(identity.namespace.as_slice()).await?;
        return Outcome::of(catalog.create(identity.namespace.as_slice(), creation).await);
    }
    let builder = TableMetadataBuilder::from_table_creation(creation)?.assign_uuid(identity.id.0);
    let metadata = builder.build()?.metadata;
    Ok(Outcome::Done(Box::new(Current { metadata, number: 0 })))
}

async fn commit(
    place: &Place,
    identity: &Identity,
    current: Current,
    updates: Vec<TableUpdate>,
) -> Result<Outcome> {
    let Current { metadata, number } = current;
    if let Some(catalog) = place.catalog().await? {
        let mut requirements = vec![
            TableRequirement::UuidMatch {
                uuid: metadata.uuid(),
            },
            TableRequirement::RefSnapshotIdMatch {
                r#ref: MAIN_BRANCH.to_owned(),
                snapshot_id: metadata.current_snapshot_id(),
            },
            TableRequirement::CurrentSchemaIdMatch {
                current_schema_id: metadata.current_schema_id(),
            },
            TableRequirement::LastAssignedFieldIdMatch {
                last_assigned_field_id: metadata.last_column_id(),
            },
        ];
        requirements.extend(refs::requirements(&metadata, &updates)?);
        let (namespace, name) = (identity.namespace.as_slice(), &identity.name.name);
        return Outcome::of(catalog.commit(namespace, name, &requirements, &updates).await);
    }
    // A writer that is far behind would otherwise reuse the name of a deleted file.
    if number > 0 && place.store.size(&metadata_path(number)).await?.is_none() {
        return Ok(Outcome::Reload(anyhow!("{} was deleted", metadata_path(number))));
    }
    let previous = (number > 0).then(|| place.store.uri(&metadata_path(number)));
    let build = move || {
        let mut builder = metadata.into_builder(previous);
        for update in updates {
            builder = update.apply(builder)?;
        }
        let metadata = builder.build()?.metadata;
        Ok((serde_json::to_vec(&metadata)?, metadata))
    };
    let ((bytes, metadata), number) = (tasks::blocking(build).await??, number + 1);
    match place
        .store
        .put_if_absent(&metadata_path(number), bytes.into())
        .await
    {
        Err(error @ BlobError::Exists(_)) => return Ok(Outcome::Reload(error.into())),
        other => other?,
    }
    point_to(place, number).await?;
    Ok(Outcome::Done(Box::new(Current { metadata, number })))
}

/// Shows a metadata file to readers, and deletes the one that has left its log.
async fn point_to(place: &Place, number: u64) -> Result<()> {
    if let Some(old) = number.checked_sub(PREVIOUS_METADATA_FILES + 1) {
        place.store.delete(&metadata_path(old)).await?;
    }
    Ok(place.store.put(HINT, number.to_string().into()).await?)
}

fn parent_id(identity: &Identity, snapshot: &Snapshot) -> Option<i64> {
    Some(snapshot_id(identity.id, snapshot.version.checked_sub(1)?))
}

/// True if `snapshot` is the current one, and false if it is the next. Anything else is another program's change.
fn is_published(metadata: &TableMetadata, identity: &Identity, snapshot: &Snapshot) -> Result<bool> {
    if metadata.properties().get(TABLE_PROPERTY) != Some(&identity.id.to_string()) {
        return Err(not_ours(identity));
    }
    let id = snapshot_id(identity.id, snapshot.version);
    let is_published = metadata.current_snapshot_id() == Some(id);
    let is_next = metadata.current_snapshot_id() == parent_id(identity, snapshot)
        && metadata.last_sequence_number() < sequence_number(snapshot.version);
    let snapshot_schema = metadata
        .current_snapshot()
        .and_then(|current| metadata.schema_by_id(current.schema_id()?));
    let has_same_columns =
        snapshot_schema.is_none_or(|schema| comments::same_columns(schema, metadata.current_schema()));
    match (is_published || is_next) && has_same_columns {
        true => Ok(is_published),
        false => Err(changed(identity)),
    }
}

/// The difference between the metadata and the record.
fn updates(
    place: &Place,
    metadata: &TableMetadata,
    identity: &Identity,
    snapshot: &Snapshot,
) -> Result<Vec<TableUpdate>> {
    let mut updates = Vec::new();
    if !is_published(metadata, identity, snapshot)? {
        let id = snapshot_id(identity.id, snapshot.version);
        let schema = comments::schema_in(metadata, &snapshot.layout)?;
        let schema_id = schema.schema_id();
        if metadata.schema_by_id(schema_id).is_none() {
            updates.push(TableUpdate::AddSchema { schema });
        }
        if schema_id != metadata.current_schema_id() {
            updates.push(TableUpdate::SetCurrentSchema { schema_id });
        }
        let list = snapshot
            .manifest_list
            .context("the table's journal names no manifest list")?;
        let snapshot = IcebergSnapshot::builder()
            .with_snapshot_id(id)
            .with_parent_snapshot_id(parent_id(identity, snapshot))
            .with_sequence_number(sequence_number(snapshot.version))
            .with_timestamp_ms(snapshot.unix_ms.max(metadata.last_updated_ms() + 1))
            .with_manifest_list(place.store.uri(&Kind::Avro.path(list)))
            .with_summary(summary(snapshot))
            .with_schema_id(schema_id)
            .build();
        updates.push(TableUpdate::AddSnapshot { snapshot });
        updates.push(TableUpdate::SetSnapshotRef {
            ref_name: MAIN_BRANCH.to_owned(),
            reference: SnapshotReference::new(id, SnapshotRetention::branch(None, None, None)),
        });
    }
    Ok(updates)
}

fn summary(snapshot: &Snapshot) -> Summary {
    let (data, deletes) = (&snapshot.files, &snapshot.delete_files);
    let added = || data.iter().filter(|file| file.added == snapshot.version);
    let rows = |file: &File| file.rows;
    let counts = [
        ("added-data-files", added().count() as u64),
        ("added-records", added().map(rows).sum()),
        ("total-data-files", data.len() as u64),
        ("total-records", data.iter().map(rows).sum()),
        ("total-delete-files", deletes.len() as u64),
        ("total-position-deletes", deletes.iter().map(rows).sum()),
        ("total-equality-deletes", 0),
        (
            "total-files-size",
            data.iter().chain(deletes).map(|file| file.bytes).sum(),
        ),
    ];
    let mut properties = HashMap::from(counts.map(|(key, count)| (key.to_owned(), count.to_string())));
    properties.extend(
        snapshot
            .stamp_properties()
            .map(|(key, value)| (key.to_owned(), value)),
    );
    Summary {
        operation: match snapshot.operation {
            Operation::Append => IcebergOperation::Append,
            Operation::Delete => IcebergOperation::Delete,
            Operation::Overwrite => IcebergOperation::Overwrite,
            Operation::Replace => IcebergOperation::Replace,
        },
        additional_properties: properties,
    }
}

fn described(identity: &Identity) -> String {
    match &identity.namespace {
        Some(namespace) => format!(
            "the table {:?} in the catalog's namespace {namespace:?}",
            identity.name.name
        ),
        None => format!("the Iceberg table in {}", identity.location),
    }
}

fn not_ours(identity: &Identity) -> Error {
    Error::Foreign(format!(
        "{} exists and is not the export of {} to {}; drop it or export to another place",
        described(identity),
        identity.name,
        identity.location
    ))
}

fn changed(identity: &Identity) -> Error {
    Error::Foreign(format!(
        "another program changed {}; to export it again, drop it and delete {}",
        described(identity),
        identity.location
    ))
}

fn missing(identity: &Identity) -> Error {
    Error::Foreign(format!(
        "{} no longer exists; to export it again, delete {}",
        described(identity),
        identity.location
    ))
}
