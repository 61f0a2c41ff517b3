//! Lends a search path to functions that use unqualified names, while the copy evaluates them.
//!
//! `pg_restore` clears the session's path, and Postgres 17 does so to build an index. A function therefore gets a path of
//! its own as soon as it is created, since the next statement may inline it into a generated column. The path of the application's
//! sessions is unknown, so nothing is computed from a name whose meaning depends on it.

use std::collections::HashMap;

use anyhow::{Context as _, ensure};
use postgres_protocol::escape::escape_literal;
use tokio_postgres::Client;

use crate::derived::exists;
use crate::failure::{execute, query, texts};

/// Ends each lent path, and so tells it from a user's.
const MARK: &str = "lakebed_lent_path";

/// What precedes a function's own schema: the database's setting. What follows it: `public` and up to 100 other schemas.
const PARTS: &str = "
    select concat_ws(', ', 'pg_catalog', (
            select nullif(substr(pair, length('search_path=') + 1), '') from pg_db_role_setting, unnest(setconfig) pair
            where setrole = 0 and setdatabase in (0, (select oid from pg_database where datname = current_database()))
                and starts_with(pair, 'search_path=') order by setdatabase desc limit 1)),
        array_to_string('public'::text || array(
            select quote_ident(nspname) from pg_namespace
            where nspname not in ('public', 'information_schema', 'lakebed') and not starts_with(nspname, 'pg_')
            order by oid limit 100), ', ')";

/// Fails if a table of the copy depends on an ambiguous name. Returns the materialized views that do, with the reason.
pub(crate) async fn refuse_ambiguity(
    reader: &Client,
    writer: &Client,
) -> anyhow::Result<HashMap<String, String>> {
    let mut views = HashMap::new();
    // The planner cannot estimate the sizes in this query.
    execute(reader, "set jit = off; set enable_nestloop = off").await?;
    for row in query(reader, include_str!("ambiguous_names.sql")).await? {
        let (relation, is_view): (String, bool) = (row.get(0), row.get(1));
        let (name, schemas): (&str, &str) = (row.get(4), row.get(5));
        let example = format!("{name:?}, which is in several schemas ({schemas})");
        let reason = match (row.get::<_, Option<&str>>(2), row.get(3)) {
            (Some(function), true) => format!(
                "function {function} uses the name {example}; qualify it, or run ALTER FUNCTION {function} SET search_path \
                 in the source"
            ),
            (Some(function), false) => format!(
                "function {function} looks up names at run time, perhaps {example}; run ALTER FUNCTION {function} SET \
                 search_path in the source"
            ),
            (None, _) => format!("a view looks up names at run time, perhaps {example}"),
        };
        if is_view {
            views.insert(relation, reason);
        } else {
            ensure!(
                !exists(writer, &relation).await?,
                "cannot compute an index, partition key or generated column of {relation}: {reason}"
            );
        }
    }
    execute(reader, "reset jit; reset enable_nestloop").await?;
    Ok(views)
}

pub(crate) struct SearchPath {
    before: String,
    after: String,
}

impl SearchPath {
    /// Gives a path to each function that is created from now on and has none.
    pub(crate) async fn lend_to_new_functions(
        reader: &Client,
        writer: &Client,
    ) -> anyhow::Result<SearchPath> {
        let parts = query(reader, PARTS)
            .await?
            .pop()
            .context("Postgres returned no search path")?;
        let (before, after): (String, String) = (parts.get(0), parts.get(1));
        // An SQL function that is not declared immutable is valid in an index only if it is inlined, which a path prevents.
        let body = format!(
            "declare f record; begin
                for f in select format('alter function %s set search_path from current', object_identity) as statement,
                        concat_ws(', ', {}, quote_ident(schema_name), {}, '{MARK}') as path
                    from pg_event_trigger_ddl_commands() join pg_proc p on (p.tableoid, p.oid) = (classid, objid)
                        join pg_language l on l.oid = prolang
                    where (lanispl or lanname = 'sql' and provolatile = 'i')
                        and not exists (select from unnest(proconfig) pair where starts_with(pair, 'search_path='))
                loop
                    perform set_config('search_path', f.path, true);
                    execute f.statement;
                end loop;
            end",
            escape_literal(&before),
            escape_literal(&after)
        );
        let create = format!(
            "create schema lakebed;
            create function lakebed.lend() returns event_trigger language plpgsql set search_path = pg_catalog as {};
            create event trigger lakebed_lend on ddl_command_end when tag in ('CREATE FUNCTION') execute function lakebed.lend()",
            escape_literal(&body)
        );
        execute(writer, &create).await?;
        Ok(SearchPath { before, after })
    }

    /// Once all functions exist: gives the session a path, for those that got none.
    pub(crate) async fn lend_to_session(&self, writer: &Client) -> anyhow::Result<()> {
        let path = self.literal();
        let set = format!("drop schema lakebed cascade; select set_config('search_path', {path}, false)");
        execute(writer, &set).await
    }

    /// Lets the source's session cache the expressions of its indexes, which the planner inlines. Row filters run without
    /// the path, on which a user's function could replace a built-in one.
    pub(crate) async fn load_indexes(&self, reader: &Client) -> anyhow::Result<()> {
        let indexed = "select distinct indrelid::regclass::text from pg_index where indexprs is not null or indpred is not null";
        for table in texts(reader, indexed).await? {
            let plan = format!(
                "set transaction read only; select set_config('search_path', {}, true); explain select from only {table}",
                self.literal()
            );
            // If a filter needs this table, its query reports the error.
            drop(reader.batch_execute(&plan).await);
        }
        Ok(())
    }

    fn literal(&self) -> String {
        escape_literal(&format!("{}, {}", self.before, self.after))
    }

    /// Makes the functions equal to the source's again.
    pub(crate) async fn take_back(self, writer: &Client) -> anyhow::Result<()> {
        execute(writer, "reset search_path").await?;
        let lent = format!(
            "select format('alter function %s reset search_path', oid::regprocedure)
            from pg_proc, unnest(proconfig) pair where pair ~ '^search_path=.*, {MARK}$'"
        );
        execute(writer, &texts(writer, &lent).await?.join(";")).await
    }
}
