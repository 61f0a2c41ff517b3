//! Masked copies: streams every database of a read-only Postgres through a policy into a fresh cluster.
//!
//! The target never receives an original value of a masked column or a filtered row, so none can be in its pages, WAL,
//! statistics or log. Nothing is copied and then removed. The stages are:
//!
//! 1. `catalog` reads what the source has, and `plan` matches the policy to it.
//! 2. `cluster` creates roles and databases.
//! 3. For each database, `schema` restores the definitions, `rows` streams the tables, `schema` adds indexes and constraints,
//!    and `sequences` and `derived` rebuild what depends on the rows. `search_path`, `checks` and `partitions` adapt the
//!    definitions that would refuse the rows.
//! 4. `cluster` applies privileges and settings.
//!
//! Rows and the schema pass through memory only. Errors go through `failure`, since Postgres's quote values.
#![forbid(unsafe_code)]

mod catalog;
mod checks;
mod cluster;
mod derived;
mod failure;
mod partitions;
mod plan;
mod program;
mod relay;
mod report;
mod rows;
mod schema;
mod search_path;
mod sequences;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use lakebed_lake_job::{Job, Postgres, Session};
use lakebed_policy::{MaskKey, Policy};

use crate::plan::{DatabasePlan, TablePlan};
use crate::program::Programs;
use crate::report::Report;
use crate::schema::Schema;
use crate::search_path::SearchPath;

/// What the target of a copy must be. `initdb` needs no options, since databases are created with their own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The major version of Postgres.
    pub major: u32,
    /// The names and values of the settings that it must start with.
    pub settings: Vec<(String, String)>,
}

/// Checks a policy against the source's catalogs, without reading a row.
///
/// # Errors
/// The source cannot be read, or the policy does not fit it.
pub async fn check(job: &Job, policy: &Policy) -> anyhow::Result<Source> {
    let source = Session::open(&*job.postgres, cluster::FIRST_DATABASE).await?;
    plan::make(&*job.postgres, &source.client, policy).await?;
    Ok(Source {
        major: cluster::major(&source.client).await?,
        settings: cluster::library_settings(&source.client).await?,
    })
}

/// Copies `job.postgres`, which must not change meanwhile, into `target`, which `initdb` has just made.
/// `pg_bin` has `pg_dump` and `pg_restore` of their major version.
///
/// # Errors
/// As [`check`], or the masked rows break a constraint. The target is then incomplete and must be discarded.
pub async fn run(job: Job, policy: &Policy, target: Arc<dyn Postgres>, pg_bin: &Path) -> anyhow::Result<()> {
    let report = Report::begin(&job.status);
    let source = Session::open(&*job.postgres, cluster::FIRST_DATABASE).await?;
    let plans = plan::make(&*job.postgres, &source.client, policy).await?;
    let major = cluster::major(&source.client).await?;
    ensure!(
        (15..=19).contains(&major),
        "masked copies need Postgres 15 to 19, and the source has {major}"
    );
    let programs = Programs::new(pg_bin, major, &job)?;

    // It keeps the target awake, and logs in before a login trigger can exist.
    let admin = cluster::create(&source.client, &*target, &report).await?;
    for plan in &plans {
        let copied = copy_database(&job, &*target, &programs, plan, &report).await;
        copied.with_context(|| format!("cannot copy database {:?}", plan.name))?;
    }
    cluster::finish(&source.client, &admin.client, &report).await
}

async fn copy_database(
    job: &Job,
    target: &dyn Postgres,
    programs: &Programs,
    plan: &DatabasePlan,
    report: &Report<'_>,
) -> anyhow::Result<()> {
    let reader = Session::open(&*job.postgres, &plan.name).await?;
    let writer = Session::open(target, &plan.name).await?;
    let (reader, writer) = (&reader.client, &writer.client);
    // Triggers on the tables of extensions exist before the rows arrive, and event triggers before views are refreshed.
    failure::execute(writer, "set session_replication_role = replica").await?;

    let schema = Schema::dump(programs, &*job.postgres, reader, plan, report).await?;
    let path = SearchPath::lend_to_new_functions(reader, writer).await?;
    schema.restore_definitions(target, reader, writer, report).await?;
    let ambiguous = search_path::refuse_ambiguity(reader, writer).await?;
    let postponed = checks::postpone(reader, writer, plan).await?;
    path.lend_to_session(writer).await?;
    if plan.tables.iter().any(TablePlan::is_filtered) {
        path.load_indexes(reader).await?;
    }
    let defaults = partitions::create(reader, writer, plan).await?;
    let key = MaskKey::new(&job.mask_key);
    for table in &plan.tables {
        let copied = rows::copy(reader, writer, plan, table, &key, report).await;
        copied.with_context(|| format!("cannot copy table {}", table.relation.name))?;
    }
    let defaults = partitions::detach(writer, defaults).await?;
    schema.restore_indexes(target).await?;
    partitions::attach(writer, &defaults, &plan.name, report).await?;
    schema.restore_foreign_keys(target).await?;
    sequences::copy(reader, writer, plan, report).await?;
    derived::statistics(writer, plan).await?;
    derived::materialized_views(reader, writer, plan, &ambiguous, report).await?;
    checks::restore(writer, &postponed, &plan.name, report).await?;
    path.take_back(writer).await
}
