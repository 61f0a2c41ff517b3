//! The minor releases of November 2026 give each column a version, in its option `pg_attver`, and stamp composite values with it.
//!
//! An earlier release rejects the option, or its `pg_dump` loses it. Without the option, every later release refuses to read those values.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use lakebed_pghost::programs::has_column_versions;
use lakebed_types::PgVersion;

use crate::globals::Globals;
use crate::programs::Programs;

/// An error names at most so many columns.
const MAX_NAMED: usize = 10;

const REMOVE: &str = "update pg_attribute set attoptions = (select array_agg(item) from unnest(attoptions) item \
    where not starts_with(item, 'pg_attver=')) where attoptions is not null and attrelid >= 16384\n";

fn has_versions(bin: &Path, program: &str) -> anyhow::Result<bool> {
    let path = bin.join(program);
    let output = Command::new(&path).arg("--version").output();
    let output = output.with_context(|| format!("cannot run {}", path.display()))?;
    Ok(has_column_versions(&String::from_utf8_lossy(&output.stdout)))
}

/// Removes the versions from the skeleton if the new programs cannot keep them, and returns a notice of that.
///
/// # Errors
/// Stored values may depend on them.
pub(crate) async fn remove_if_unsupported(
    programs: &Programs<'_>,
    globals: &Globals,
    to: PgVersion,
) -> anyhow::Result<Option<String>> {
    let (old, new) = (&programs.job.old_bin, &programs.job.new_bin);
    let outdated = match (has_versions(new, "postgres")?, has_versions(new, "pg_dump")?) {
        (true, true) => return Ok(None),
        (true, false) => format!("the pg_dump of Postgres {to}"),
        (false, _) => format!("this release of Postgres {to}"),
    };
    // Also if the old release has none: a later one may have written the branch.
    let query = lakebed_catalog::stamped_columns();
    for database in &globals.databases {
        let columns = query.parse(&programs.in_old(database, &[query.sql(), REMOVE]).await?)?;
        ensure!(
            columns.is_empty(),
            "{outdated} cannot keep the versions of composite types, so later releases could not read \
             these columns in database {database} ({} in all): {}; install a minor release of November 2026 or later \
             (16.16, 17.12, 18.7, 19.0), with its pg_dump",
            columns.len(),
            columns[..columns.len().min(MAX_NAMED)].join(", ")
        );
    }
    Ok(has_versions(old, "postgres")?.then(|| {
        format!(
            "{outdated} does not know the column option pg_attver, which is left out; it may \
             lack fixes that the old version has, so prefer its latest minor release"
        )
    }))
}
