//! Reads from the catalogs of all databases which components they use.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use lakebed_catalog::{self as catalog, Affected, Change, Collation, Query};
use lakebed_pghost::platform::{
    ARCHITECTURE, COLUMN_VERSIONS, Components, GLIBC, ICU, LOCALE, is_ordering, library,
};
use serde::de::DeserializeOwned;

use crate::rules::libc_locales;
use crate::{Server, change_of, component};

/// The creation of a table or index takes such a lock.
const HAS_PREPARED_DDL: &str = "exists (select from pg_locks where pid is null and locktype = 'relation' and mode = 'AccessExclusiveLock')";
/// Spares most databases the search for data that depends on character classes. `citext` and `pg_trgm` have operator classes.
const MAY_USE_CLASSES: &str = "exists (select from pg_index where indexprs is not null or indpred is not null)
    or exists (select from pg_attrdef join pg_attribute on (attrelid, attnum) = (adrelid, adnum) where attgenerated <> '')
    or exists (select from pg_constraint where oid >= 16384 and contype = 'c') or exists (select from pg_class where relkind = 'm')
    or exists (select from pg_partitioned_table) or exists (select from pg_opclass where oid >= 16384)";
const PREPARED: &str = "to_json(array(select format('%L in database %I', gid, database) from pg_prepared_xacts order by prepared limit 10))";
const SEARCHES_ONLY_LIBDIR: &str = "current_setting('dynamic_library_path') = '$libdir'";

/// What a branch uses.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Uses {
    /// The components.
    pub components: BTreeSet<String>,
    /// Those for which Postgres has recorded another version than this server's, with that version.
    pub stale: Components,
    /// See [`Origin::differing`](crate::Origin::differing).
    pub foreign: BTreeSet<String>,
    /// Names the prepared transactions, whose locks would make a rebuild fail.
    pub obstacle: Option<String>,
    /// Why the branch may use more.
    pub gap: Option<String>,
    /// A database was not read, because it allows no connections.
    pub has_closed_database: bool,
    /// By database.
    pub collations: BTreeMap<String, Vec<Collation>>,
}

pub(crate) async fn ask<T: DeserializeOwned>(
    server: &mut impl Server,
    database: &str,
    query: Query<T>,
) -> anyhow::Result<T> {
    let output = server.run(database, query.sql()).await;
    Ok(query.parse(&output.with_context(|| format!("cannot read the catalogs of database {database}"))?)?)
}

impl Uses {
    /// Reads as much as it can.
    pub async fn read(server: &mut impl Server) -> Uses {
        let mut uses = Uses::default();
        uses.components.insert(ARCHITECTURE.to_owned());
        if let Err(error) = uses.read_all(server).await {
            uses.gap = Some(format!("{error:#}"));
        }
        uses
    }

    async fn read_all<S: Server>(&mut self, server: &mut S) -> anyhow::Result<()> {
        let (first, databases) = match ask(server, "postgres", catalog::databases()).await {
            Ok(databases) => ("postgres", databases),
            Err(error) => (
                "template1",
                ask(server, "template1", catalog::databases())
                    .await
                    .or(Err(error))?,
            ),
        };
        let prepared: Vec<String> = ask(server, first, Query::value("names", PREPARED)).await?;
        self.obstacle = (!prepared.is_empty()).then(|| {
            format!(
                "before a rebuild, commit or roll back these prepared transactions: {}",
                prepared.join(", ")
            )
        });
        if !prepared.is_empty() && ask(server, first, Query::value("prepared", HAS_PREPARED_DDL)).await? {
            self.gap = Some(
                "a prepared transaction may have created an index; commit it or roll it back".to_owned(),
            );
        }
        for database in databases {
            if !database.allows_connections && !S::OPENS_ALL {
                self.has_closed_database = true;
            } else if let Err(error) = self.read_database(server, database.name).await {
                self.gap = Some(format!("{error:#}"));
            }
        }
        Ok(())
    }

    async fn read_database(&mut self, server: &mut impl Server, name: String) -> anyhow::Result<()> {
        let collations = ask(server, &name, catalog::collations()).await?;
        for collation in &collations {
            let Some(component) = component(collation) else {
                continue;
            };
            self.components.insert(component.to_owned());
            if let Some(recorded) = collation.recorded.clone().filter(|_| collation.is_stale()) {
                let version = match component {
                    ICU => format!("with collation version {recorded}"),
                    _ => recorded,
                };
                self.stale.insert(component.to_owned(), version);
            }
        }
        let classes = change_of(&[GLIBC.to_owned()].into(), &collations);
        if !self.components.contains(GLIBC)
            && classes != Change::default()
            && ask(server, &name, Query::value("classes", MAY_USE_CLASSES)).await?
            && ask(server, &name, catalog::affects_stored_data(&classes)).await?
        {
            self.components.insert(GLIBC.to_owned());
        }
        if ask(server, &name, Query::value("libdir", SEARCHES_ONLY_LIBDIR)).await? {
            for found in ask(server, &name, catalog::libraries()).await? {
                let file = found.file.strip_prefix("$libdir/").unwrap_or(&found.file);
                if found.extension.is_some() && !file.contains('/') {
                    self.components.insert(library(file));
                }
            }
        }
        if ask(server, &name, catalog::uses_column_versions()).await? {
            self.components.insert(COLUMN_VERSIONS.to_owned());
        }
        self.collations.insert(name, collations);
        Ok(())
    }

    /// Whether data may depend on this component. A missing library causes errors and no wrong results, so it needs evidence.
    pub fn may_use(&self, component: &str) -> bool {
        self.components.contains(component) || self.gap.is_some() && is_ordering(component)
    }

    /// Whether data may depend on this component of `platform` as a locale. Sorting by code point does not.
    pub(crate) fn may_use_locale(&self, component: &str, platform: &Components) -> bool {
        let Some(locale) = component.strip_prefix(LOCALE) else {
            return false;
        };
        let is_installed = |name: &str| platform.contains_key(&format!("{LOCALE}{name}"));
        let mut names = self.collations.values().flatten().flat_map(libc_locales);
        self.components.contains(GLIBC)
            && names
                .any(|name| lakebed_locales::resolve(name, is_installed).is_none_or(|found| found == locale))
    }

    /// The objects that a change of these components affects, with their databases, in the order of their repair.
    ///
    /// # Errors
    /// A query fails.
    pub async fn affected(
        &self,
        server: &mut impl Server,
        changed: &BTreeSet<String>,
    ) -> anyhow::Result<Vec<(String, Affected)>> {
        let mut all = Vec::new();
        for (database, collations) in &self.collations {
            let change = change_of(changed, collations);
            if change != Change::default() {
                let objects = ask(server, database, catalog::affected(&change)).await?;
                all.extend(objects.into_iter().map(|object| (database.clone(), object)));
            }
        }
        Ok(all)
    }
}
