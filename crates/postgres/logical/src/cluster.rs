//! Copies roles, databases and their settings, with the rights of an ordinary role.

use anyhow::Context as _;
use lakebed_pgcopy::cluster as shared;
use postgres_protocol::escape::{escape_identifier, escape_literal};

use crate::session::{Session, array, plain};
use crate::source::Source;

/// A FROM clause with a `pair` for each setting of a role or a followed database.
pub(crate) fn settings_of(source: &Source) -> String {
    format!(
        "pg_db_role_setting cross join unnest(setconfig) pair left join pg_database d on d.oid = setdatabase
        where (setdatabase = 0 or {}) and not (setrole = 0 and starts_with(pair, 'default_transaction_read_only='))",
        source.filter()
    )
}

/// Creates the empty databases, and returns the name and the options of each.
pub(crate) async fn create_databases(
    source: &Source,
    reader: &Session,
    writer: &Session,
) -> anyhow::Result<Vec<[String; 2]>> {
    let initial = writer
        .rows::<3>(&shared::databases("datname = 'postgres'"))
        .await?;
    let mut names = Vec::new();
    for database in reader.rows::<3>(&shared::databases(&source.filter())).await? {
        let [name, _, options] = &database;
        if !initial.contains(&database) {
            let quoted = escape_identifier(name);
            writer
                .execute(&format!("drop database if exists {quoted} with (force)"))
                .await?;
            let created = writer
                .execute(&format!("create database {quoted} template template0 {options}"))
                .await;
            created.with_context(|| format!("cannot create database {name} with {options}"))?;
        }
        names.push([name.clone(), options.clone()]);
    }
    Ok(names)
}

/// Returns the memberships that were omitted, each with the reason.
pub(crate) async fn create_roles(
    source: &Source,
    reader: &Session,
    writer: &Session,
    superuser: &str,
) -> anyhow::Result<Vec<[String; 2]>> {
    let mut statements = Vec::new();
    for [name, _, options] in reader.rows(shared::ROLES).await? {
        if name != superuser {
            statements.push(format!("create role {} {options}", escape_identifier(&name)));
        }
    }
    if source.reads_passwords(reader).await? {
        // An MD5 hash of the follower's own password would be enough to log in to the source.
        let passwords = "select format('alter role %I password %L', rolname, rolpassword) from pg_authid
            where rolpassword is not null and rolname <> session_user";
        statements.extend(reader.texts(passwords).await?);
    }
    writer
        .execute("set log_min_error_statement = panic; set log_statement = none")
        .await?;
    writer.execute(&statements.join(";")).await?;
    // A provider can have further predefined roles.
    let existing = array(writer.texts("select rolname from pg_roles").await?);
    let both_exist = format!(
        "pg_get_userbyid(roleid)::text = any({existing}) and pg_get_userbyid(member)::text = any({existing})"
    );
    let grants = reader
        .texts(&format!("{} and {both_exist}", shared::MEMBERSHIPS))
        .await?;
    shared::grant(&writer.client, grants).await.map_err(plain)?;
    let omitted = format!(
        "select distinct format('membership of %s in %s', member::regrole, roleid::regrole), 'stock Postgres lacks the role'
        from pg_auth_members where not ({both_exist})"
    );
    reader.rows(&omitted).await
}

/// Owners, privileges and settings. They precede the rows, whose constraints and text can depend on the settings.
pub(crate) struct Properties {
    statements: Vec<String>,
    /// The scope, name and value of each.
    settings: Vec<[String; 3]>,
}

impl Properties {
    pub(crate) async fn read(source: &Source, reader: &Session) -> anyhow::Result<Properties> {
        let mut statements = Vec::new();
        for query in shared::properties(&source.filter()) {
            statements.extend(reader.texts(&query).await?);
        }
        let settings = format!(
            "select case setrole when 0 then 'role all' else format('role %I', pg_get_userbyid(setrole)) end
                || coalesce(' in database ' || quote_ident(datname), ''), split_part(pair, '=', 1), substr(pair, strpos(pair, '=') + 1) from {}",
            settings_of(source)
        );
        Ok(Properties {
            statements,
            settings: reader.rows(&settings).await?,
        })
    }

    /// Returns the settings that were not applied, each with the reason.
    pub(crate) async fn apply(&self, writer: &Session) -> anyhow::Result<Vec<[String; 2]>> {
        writer
            .execute(&self.statements.join(";"))
            .await
            .context("cannot copy the properties of the databases")?;
        let mut omitted = Vec::new();
        for [scope, name, value] in &self.settings {
            let value = escape_literal(value);
            let applied = if name.ends_with("_preload_libraries") || name.contains("_tablespace") {
                Err(anyhow::anyhow!("it names files of the source"))
            } else if name == "search_path" {
                // A literal would be taken as one schema.
                writer.execute(&format!("select set_config('search_path', {value}, true); alter {scope} set search_path from current")).await
            } else {
                writer
                    .execute(&format!(
                        "alter {scope} set {} to {value}",
                        escape_identifier(name)
                    ))
                    .await
            };
            if let Err(error) = applied {
                omitted.push([
                    format!("{name} of {}", scope.replace("role all in ", "")),
                    error.to_string(),
                ]);
            }
        }
        Ok(omitted)
    }
}
