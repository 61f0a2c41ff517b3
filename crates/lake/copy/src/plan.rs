//! Matches a policy to the source, and refuses what would leak or fail before anything is copied.

use std::collections::HashMap;

use anyhow::Context as _;
use lakebed_lake_job::{Postgres, Session};
use lakebed_policy::{Mask, Policy, Refusal, Rule, Table, TableRules};
use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::Client;

use crate::catalog::{self, Reference, Relation};
use crate::cluster;
use crate::failure::{execute, over_catalog, query};

pub(crate) struct DatabasePlan {
    pub(crate) name: String,
    /// UTF-8, unless the database does not know the encoding of its text.
    pub(crate) transfer_encoding: &'static str,
    pub(crate) tables: Vec<TablePlan>,
    /// The OID and name of each synced table.
    pub(crate) synced: Vec<(u32, String)>,
    /// It is on a logical follower, so its sequences may be behind its rows.
    pub(crate) is_followed: bool,
    pub(crate) is_schema_only: bool,
}

pub(crate) struct TablePlan {
    pub(crate) relation: Relation,
    pub(crate) rules: TableRules,
}

impl DatabasePlan {
    pub(crate) fn by_oid(&self) -> HashMap<u32, &TablePlan> {
        self.tables
            .iter()
            .map(|table| (table.relation.oid, table))
            .collect()
    }
}

impl TablePlan {
    /// Whether a column has permuted integers in the copy.
    pub(crate) fn permutes_integer(&self, column: &str) -> bool {
        let mut columns = self.relation.columns.iter();
        self.rules.has_rows
            && self.rules.mask(column).map(Mask::rule) == Some(&Rule::Permute)
            && columns.any(|other| other.name == column && other.type_name != "uuid")
    }

    /// Whether a query chooses its rows.
    pub(crate) fn is_filtered(&self) -> bool {
        self.rules.filter.is_some() || self.relation.condition.is_some()
    }

    /// The quoted names of the columns that are copied.
    pub(crate) fn column_list(&self) -> String {
        let names: Vec<_> = self
            .rules
            .columns
            .iter()
            .map(|rule| escape_identifier(&rule.name))
            .collect();
        names.join(", ")
    }

    /// The query for the chosen rows of the table or one of its partitions, which takes the table's name for the filter.
    pub(crate) fn select(&self, leaf: &str) -> String {
        let (alias, condition) = (
            escape_identifier(&self.relation.name.name),
            self.relation.condition.as_deref(),
        );
        let from = match condition {
            Some(condition) => format!("(select * from only {leaf} {condition}\n)"),
            None => format!("only {leaf}"),
        };
        format!(
            "select {} from {from} as {alias} where {}",
            self.column_list(),
            self.rules.filter.as_deref().unwrap_or("true")
        )
    }

    /// Whether the policy changes the values of a column in the rows that are copied.
    pub(crate) fn masks(&self, column: &str) -> bool {
        self.rules.has_rows && self.rules.mask(column).is_some_and(|mask| !mask.is_keep())
    }
}

/// A plan for each database that can be read. `client` is a session of `source` in the database `postgres`.
pub(crate) async fn make(
    source: &dyn Postgres,
    client: &Client,
    policy: &Policy,
) -> anyhow::Result<Vec<DatabasePlan>> {
    let (mut catalogs, mut tables) = (Vec::new(), Vec::new());
    let lagging = crate::sequences::lagging_databases(client).await?;
    let (is_followed, lagging) = (lagging.is_some(), lagging.unwrap_or_default());
    for database in cluster::databases(client).await? {
        let session = Session::open(source, &database.name).await?;
        if lagging.contains(&database.name) {
            crate::sequences::check_lagging(&session.client, &database.name).await?;
        }
        let catalog = catalog::read(&session.client).await;
        let catalog =
            catalog.with_context(|| format!("cannot read the catalog of database {:?}", database.name))?;
        tables.extend(catalog.relations.iter().map(|relation| Table {
            database: database.name.clone(),
            name: relation.name.clone(),
            columns: relation.columns.clone(),
            generated: relation.generated.iter().map(|(name, _)| name.clone()).collect(),
        }));
        catalogs.push((database, catalog));
    }

    let mut rules = policy.tables(&tables)?.into_iter();
    let (mut plans, mut refusal) = (Vec::new(), Refusal::default());
    for (database, catalog) in catalogs {
        let tables = catalog.relations.into_iter().zip(rules.by_ref());
        let plan = DatabasePlan {
            is_followed,
            is_schema_only: policy.is_schema_only(),
            name: database.name,
            transfer_encoding: if database.is_sql_ascii {
                "SQL_ASCII"
            } else {
                "UTF8"
            },
            tables: tables
                .map(|(relation, rules)| TablePlan { relation, rules })
                .collect(),
            synced: catalog.synced,
        };
        let mut problems = conflicts(&plan, &catalog.references, policy);
        if plan.is_schema_only {
            problems.extend(dangling_references(&plan, &catalog.references));
        }
        problems.extend(invalid_sql(source, &plan).await?);
        for problem in problems {
            refusal.add(format!("in database {:?}, {problem}", plan.name));
        }
        plans.push(plan);
    }
    Ok(refusal.or(plans)?)
}

/// Rules that contradict the schema or each other.
fn conflicts(plan: &DatabasePlan, references: &[Reference], policy: &Policy) -> Vec<String> {
    let with_rows = || plan.tables.iter().filter(|table| table.rules.has_rows);
    let by_oid: HashMap<u32, &TablePlan> = with_rows().map(|table| (table.relation.oid, table)).collect();
    let all = plan.by_oid();
    let mut problems = Vec::new();
    for table in with_rows() {
        let (name, rules) = (&table.relation.name, &table.rules);
        for column in &table.relation.required {
            if rules.mask(column).map(Mask::rule) == Some(&Rule::Null) {
                problems.push(format!("column {column:?} of {name} is NOT NULL, so it cannot have the rule \"null\"; use a constant"));
            }
        }
        for (column, inputs) in &table.relation.generated {
            let is_masked = policy
                .rule(&plan.name, name, column)
                .is_some_and(|rule| *rule != Rule::Keep);
            if is_masked && !inputs.iter().any(|input| table.masks(input)) {
                problems.push(format!("generated column {column:?} of {name} would be computed again from kept columns; mask those too"));
            }
        }
        for parent in table.relation.ancestors.iter().filter_map(|oid| all.get(oid)) {
            let from = &parent.relation.name;
            for kept in rules
                .columns
                .iter()
                .filter(|rule| rule.mask.is_keep() && parent.masks(&rule.name))
            {
                problems.push(format!(
                    "{name} keeps column {:?}, which it inherits from {from}, where it is masked",
                    kept.name
                ));
            }
            if parent.rules.filter.is_some() && rules.filter.is_none() {
                problems.push(format!("{name} inherits from {from}, which has a row filter or rows = \"none\"; give it a filter too, or where = \"true\""));
            }
        }
    }
    let side = |(oid, column): &(u32, String)| {
        let table = by_oid.get(oid)?;
        let mask = table.rules.mask(column)?;
        Some((
            mask,
            format!("column {column:?} of {} ({})", table.relation.name, mask.rule()),
        ))
    };
    for Reference { constraint, from, to } in references {
        // Null refers to nothing, and a constant may be a key that exists.
        if let (Some((ours, from)), Some((theirs, to))) = (side(from), side(to))
            && !matches!(ours.rule(), Rule::Null | Rule::Constant(_))
            && !ours.joins(theirs)
        {
            problems.push(format!(
                "foreign key {constraint:?} needs the same mask on {from} and {to}"
            ));
        }
    }
    problems
}

/// Foreign keys from a table with rows to an empty one. The rows are ignored, so that a new one cannot fail a renewal.
fn dangling_references(plan: &DatabasePlan, references: &[Reference]) -> Vec<String> {
    let tables = plan.by_oid();
    let mut problems = Vec::new();
    for key in references.chunk_by(|a, b| a.constraint == b.constraint && a.from.0 == b.from.0) {
        let Reference { constraint, from, to } = &key[0];
        let (Some(from), Some(to)) = (tables.get(&from.0), tables.get(&to.0)) else {
            continue;
        };
        // An extension's script creates the rows outside its condition.
        let is_empty = !to.rules.has_rows && to.relation.condition.is_none();
        // A generated column has no mask, and may become null.
        let has_values = key.iter().all(|pair| {
            let mask = from.rules.mask(&pair.from.1);
            mask.is_some_and(|mask| *mask.rule() != Rule::Null)
        });
        if from.rules.has_rows && has_values && is_empty {
            problems.push(format!(
                "foreign key {constraint:?} of {} refers to {}, which would be empty; \
                 keep that table's rows too, or give the referring columns the rule \"null\"",
                from.relation.name, to.relation.name
            ));
        }
    }
    problems
}

/// Filters and constants that Postgres refuses.
async fn invalid_sql(source: &dyn Postgres, plan: &DatabasePlan) -> anyhow::Result<Vec<String>> {
    let session = Session::open(source, &plan.name).await?;
    let client = &session.client;
    execute(client, "set default_transaction_read_only = on").await?;
    let mut problems = Vec::new();
    let mut note = |what: String, result: Result<(), tokio_postgres::Error>| match result {
        Err(error) if error.as_db_error().is_none() => Err(error),
        Err(error) => {
            problems.push(format!("{what} is invalid: {}", over_catalog(error)));
            Ok(())
        }
        Ok(()) => Ok(()),
    };
    for table in plan.tables.iter().filter(|table| table.rules.has_rows) {
        let Relation { oid, name, .. } = &table.relation;
        if table.rules.filter.is_some() {
            let prepared = client.prepare(&table.select(&name.sql())).await;
            note(
                format!("the row filter of {name}, in which names outside pg_catalog need their schema,"),
                prepared.map(drop),
            )?;
        }
        for rule in &table.rules.columns {
            let Rule::Constant(text) = rule.mask.rule() else {
                continue;
            };
            let declared = format!(
                "select format_type(atttypid, atttypmod) from pg_attribute where attrelid = {oid} and attname = {}",
                escape_literal(&rule.name)
            );
            for declared in query(client, &declared).await? {
                let cast = format!("select {}::{}", escape_literal(text), declared.get::<_, &str>(0));
                note(
                    format!("the constant for column {:?} of {name}", rule.name),
                    client.batch_execute(&cast).await,
                )?;
            }
        }
    }
    Ok(problems)
}
