//! Read-only checks of a source. Each problem comes with the statement that fixes it.

use std::path::{Path, PathBuf};

use lakebed_types::PgVersion;

use crate::configuration::Configuration;
use crate::finding::Severity::{self, Error, Note, Warning};
use crate::finding::{Finding, list, statements};
use crate::scope::{
    HAS_PROVIDED_POWERS, IS_OMITTED, IS_PROVIDERS, IS_USERS, Scope, has_published_tables, is_published,
    unpublished,
};
use crate::session::{Session, array};
use crate::source::Source;
use crate::{installed, slots};

/// Each database needs a slot, a walsender and an apply worker.
pub(crate) const MAX_DATABASES: usize = 64;

/// The tables whose updates would fail once they are published, with a remedy for each.
pub(crate) fn without_identity() -> String {
    format!(
        "select c.oid::regclass, case when generated is null then format('ALTER TABLE %s REPLICA IDENTITY FULL;', c.oid::regclass)
            else format('ALTER TABLE %s REPLICA IDENTITY USING INDEX <a unique index without generated columns>;', c.oid::regclass) end
        from pg_class c left join pg_index i on indrelid = c.oid and indisvalid and indimmediate
                and (relreplident = 'd' and indisprimary or relreplident = 'i' and indisreplident),
            lateral (select array_agg(attnum) from pg_attribute where attrelid = c.oid and attgenerated <> '') g(generated)
        where {} and case relreplident when 'f' then generated is not null else indkey is null or indkey::int2[] && generated end
        order by 1",
        is_published()
    )
}

/// What is to be done with a source.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Plan {
    /// The follower's ID, which is in the names of its slots and publications.
    pub id: u64,
    /// Takes one copy, and changes nothing on the source.
    pub only_copies: bool,
    /// Accepts a source on which a slot can retain any amount of WAL.
    pub allows_unlimited_retention: bool,
}

/// The result of [`check`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// With an error among them, the source cannot be followed.
    pub findings: Vec<Finding>,
    /// The binaries of the source's major version.
    pub pg_bin: PathBuf,
    /// The size of the followed databases.
    pub bytes: u64,
    databases: usize,
    has_origin_limit: bool,
    server: Configuration,
}

impl Survey {
    /// Lines for the destination's `postgresql.conf` that give it the source's results.
    pub fn settings(&self) -> String {
        self.server.lines()
    }

    /// The destination's `pg_hba.conf`, if the source's can be read.
    pub fn rules(&self) -> Option<String> {
        self.server.rules_file()
    }

    /// Lines for the destination's `postgresql.conf`. Its branches and replicas need them to start too.
    pub fn configuration(&self) -> String {
        [
            "max_replication_slots",
            "max_wal_senders",
            "max_logical_replication_workers",
            "max_worker_processes",
        ]
        .into_iter()
        .chain(self.has_origin_limit.then_some("max_active_replication_origins"))
        .map(|name| format!("{name} = {}\n", self.databases + 10))
        .collect()
    }
}

/// A query that returns the name and the remedy of each object with a problem.
pub(crate) struct Rule {
    severity: Severity,
    check: &'static str,
    problem: &'static str,
    query: String,
}

pub(crate) fn rule(
    severity: Severity,
    check: &'static str,
    problem: &'static str,
    query: impl Into<String>,
) -> Rule {
    Rule {
        severity,
        check,
        problem,
        query: query.into(),
    }
}

pub(crate) async fn apply(
    rules: Vec<Rule>,
    session: &Session,
    database: Option<&str>,
) -> anyhow::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for Rule {
        severity,
        check,
        problem,
        query,
    } in rules
    {
        let rows = session.rows::<2>(&query).await?;
        if !rows.is_empty() {
            let place = database
                .map(|name| format!("in database {name}, "))
                .unwrap_or_default();
            let message = format!("{place}{problem}: {}", list(rows.iter().map(|[name, _]| name)));
            findings.push(severity.finding(check, message, statements(rows.into_iter().map(|[_, fix]| fix))));
        }
    }
    Ok(findings)
}

/// Checks a source. `binaries` finds this machine's Postgres of a version.
pub async fn check(
    source: &Source,
    plan: &Plan,
    binaries: impl FnOnce(PgVersion) -> Option<PathBuf>,
) -> Survey {
    let mut survey = Survey::default();
    if let Err(error) = examine(source, plan, binaries, &mut survey).await {
        let fix = "check the URL, the password, and that the source admits the agents' addresses";
        survey
            .findings
            .push(Error.finding("connection", format!("{error:#}"), fix));
    }
    survey
}

async fn examine(
    source: &Source,
    plan: &Plan,
    binaries: impl FnOnce(PgVersion) -> Option<PathBuf>,
    survey: &mut Survey,
) -> anyhow::Result<()> {
    let (server, findings) = (source.open_any().await?, &mut survey.findings);
    let release = server.number("show server_version_num").await?;
    let (major, minor) = (u32::try_from(release / 10_000)?, release % 10_000);
    let version = match PgVersion::try_from(major) {
        Ok(version) => version,
        Err(error) => {
            findings.push(Error.finding(
                "version",
                error.to_string(),
                "use a source with a supported version",
            ));
            return Ok(());
        }
    };
    let Some(bin) = binaries(version).filter(|bin| {
        ["initdb", "pg_dump", "pg_restore"]
            .iter()
            .all(|name| bin.join(name).exists())
    }) else {
        let fix = format!("install Postgres {major} with its client programs on the agents");
        findings.push(Error.finding(
            "version",
            format!("the agent lacks Postgres {major} or its pg_dump"),
            fix,
        ));
        return Ok(());
    };
    findings.extend(apply(database_choice(source), &server, None).await?);
    if !findings.is_empty() {
        return Ok(());
    }
    if let Some(own) = installed::minor_release(&bin).await.filter(|own| *own < minor) {
        findings.push(Warning.finding(
            "version",
            format!("the source has Postgres {major}.{minor} and the agent {major}.{own}, so the copy lacks the fixes of the later minor release"),
            format!("update Postgres {major} on the agents"),
        ));
    }
    let databases = source.databases(&server).await?;
    let managed =
        format!("select exists (select from pg_roles where {HAS_PROVIDED_POWERS} or rolname ~ '^supabase_')");
    let is_managed = server.is_true(&managed).await?;
    let (mut published, mut unknown) = (Vec::new(), source.scope.clone());
    for name in &databases {
        let session = source.open(name).await?;
        survey.bytes += session
            .number("select pg_database_size(current_database())")
            .await?;
        survey.server.read(source.open_plain(name).await?).await?;
        for (chosen, query) in [
            (
                &mut unknown.omitted_schemas,
                "select nspname from pg_namespace where nspname !~ '^pg_'",
            ),
            (
                &mut unknown.omitted_extensions,
                "select extname from pg_extension",
            ),
        ] {
            let found = session.texts(query).await?;
            chosen.retain(|name| !found.contains(name));
        }
        findings.extend(software(&session, name, &bin, major).await?);
        findings.extend(apply(for_copying(), &session, Some(name)).await?);
        if !plan.only_copies {
            findings.extend(apply(for_publishing(&source.scope), &session, Some(name)).await?);
            if has_published_tables(&session).await? {
                published.push(name);
            }
        }
    }
    let unknown = list([unknown.omitted_schemas, unknown.omitted_extensions].concat());
    if !unknown.is_empty() {
        let message = format!("no followed database has these schemas or extensions to omit: {unknown}");
        findings.push(Error.finding("omitted", message, "correct --omit-schema or --omit-extension"));
    }
    let role = server.text("select quote_ident(session_user)").await?;
    let grant =
        |function: &str| (!is_managed).then(|| format!("GRANT EXECUTE ON FUNCTION {function}() TO {role};"));
    findings.extend(survey.server.findings(grant).await);
    if !plan.only_copies {
        for mut finding in apply(for_streaming(plan, published.len()), &server, None).await? {
            if is_managed {
                finding.fix = finding
                    .fix
                    .replace("ALTER SYSTEM SET", "in the provider's settings:")
                    .replace(" SELECT pg_reload_conf();", "");
            }
            findings.push(finding);
        }
        if !published.is_empty() {
            findings.push(Warning.finding(
                "migrations",
                "while it is followed, a migration fails on the source if it drops a table's primary key and then updates or deletes its rows; from Postgres 18, also if it adds a generated column under REPLICA IDENTITY FULL",
                match source.scope.publication {
                    None => "run `lakebed follow pause` before such a migration, and `lakebed follow refresh` after it",
                    Some(_) => "give the table REPLICA IDENTITY FULL first",
                },
            ));
        }
    }
    // Providers grant this right in ways that the catalog does not show.
    if let Some(name) = published.first()
        && let Err(error) = source.open_replication(name).await
    {
        let fix =
            "select format(case when to_regrole('rds_replication') is null then 'ALTER ROLE %I REPLICATION;'
            else 'GRANT rds_replication TO %I;' end, session_user)";
        findings.push(Error.finding("replication", format!("{error:#}"), server.text(fix).await?));
    }
    findings.extend(crate::not_carried_over(source, plan).await?);
    (survey.pg_bin, survey.databases, survey.has_origin_limit) =
        (bin, databases.len(), version >= PgVersion::V18);
    Ok(())
}

async fn software(session: &Session, database: &str, bin: &Path, major: u32) -> anyhow::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for name in session
        .texts(&format!(
            "select extname from pg_extension where not {IS_OMITTED}"
        ))
        .await?
    {
        if !installed::has_extension(bin, major, &name).await {
            let message = format!("database {database} has the extension {name}, which the agent lacks");
            let fix =
                format!("install it for Postgres {major} on the agents, or use --omit-extension {name}");
            findings.push(Error.finding("extension", message, fix));
        }
    }
    let locales = "select unnest(array[datcollate, datctype]) from pg_database where datname = current_database()
        union select collcollate from pg_collation c where collprovider = 'c'
            and (oid >= 16384 or exists (select from pg_depend where (refclassid, refobjid) = (c.tableoid, c.oid)))";
    for name in session.texts(locales).await? {
        if !installed::has_locale(&name).await {
            let message = format!("database {database} uses the locale {name}, which the agent lacks");
            findings.push(Error.finding("locale", message, installed::LOCALE_ADVICE));
        }
    }
    Ok(findings)
}

fn database_choice(source: &Source) -> Vec<Rule> {
    let (filter, chosen) = (source.filter(), array(&source.chosen));
    vec![
        rule(
            Error,
            "database",
            "these databases do not exist or cannot be followed",
            format!(
                "select name, 'correct --database' from unnest({chosen}) name where name not in (select datname from pg_database where {filter})"
            ),
        ),
        rule(
            Error,
            "database",
            "the source has too many databases",
            format!(
                "select count(*), 'choose at most {MAX_DATABASES} with --database' from pg_database where {filter} having count(*) > {MAX_DATABASES}"
            ),
        ),
        rule(
            Error,
            "connect",
            "the role cannot connect to these databases, and no --database excludes them",
            format!(
                "select datname, format('GRANT CONNECT ON DATABASE %I TO %I;', datname, current_user)
                from pg_database where {filter} and not has_database_privilege(oid, 'connect')"
            ),
        ),
    ]
}

fn for_copying() -> Vec<Rule> {
    let dumped = format!(
        "({IS_USERS} or c.oid in (select unnest(extconfig) from pg_extension where not {IS_OMITTED}))"
    );
    vec![
        rule(Error, "read", "the role cannot read",
            format!("select c.oid::regclass, format('GRANT pg_read_all_data TO %I;', current_user) from pg_class c
                where relkind in ('r', 'p', 'S') and {dumped}
                    and not (has_table_privilege(c.oid, 'select') and has_schema_privilege(relnamespace, 'usage'))")),
        rule(Error, "row_security", "row security hides rows of",
            format!("select c.oid::regclass, format('ALTER ROLE %I BYPASSRLS;', current_user) from pg_class c
                where relrowsecurity and {dumped} and row_security_active(c.oid)")),
        rule(Error, "read", "the role cannot read large objects of",
            "select distinct lomowner::regrole, format('GRANT %s TO %I;', lomowner::regrole, current_user) from pg_largeobject_metadata
            where not pg_has_role(lomowner, 'usage') and not exists (select from aclexplode(lomacl)
                where privilege_type = 'SELECT' and (grantee = 0 or pg_has_role(grantee, 'usage')))"),
        rule(Error, "extension", "a logical copy would miss the rows that these extensions manage",
            "select extname, 'follow this source without --logical' from pg_extension where extname in ('timescaledb', 'citus')"),
    ]
}

fn for_publishing(scope: &Scope) -> Vec<Rule> {
    let published = is_published();
    let mut rules = match &scope.publication {
        Some(name) => vec![
            rule(Warning, "replica_identity", "while the publication exists, updates and deletes fail on tables without a usable primary key or replica identity", without_identity()),
            rule(Error, "publication", "the publication is missing, has a filter, a column list or publish_via_partition_root, or lacks changes of",
                format!("select *, 'use one FOR ALL TABLES without options, or omit their schemas' from ({}) tables order by 1", unpublished(name))),
        ],
        None => vec![
            rule(Error, "replica_identity", "publishing would make updates and deletes fail on tables without a usable primary key or replica identity", without_identity()),
            rule(Error, "ownership", "only the owner can publish",
                format!("select c.oid::regclass, case when {IS_PROVIDERS} then 'name a publication of all tables with --publication, or use --omit-schema, --database or --every;'
                        else format('GRANT %s TO %I;', relowner::regrole, current_user) end from pg_class c join pg_roles r on r.oid = relowner
                    where {published} and not pg_has_role(relowner, 'usage')")),
            rule(Error, "publication", "this role cannot create a publication",
                format!("select current_user, format('GRANT CREATE ON DATABASE %I TO %I;', current_database(), current_user)
                    where not has_database_privilege(current_database(), 'create') and exists (select from pg_class c where {published})")),
        ],
    };
    rules.extend([
        rule(Error, "replica_identity", "updates cannot be applied to tables that have no key and a column without equality",
            format!("select c.oid::regclass, format('ALTER TABLE %s ADD PRIMARY KEY (<columns>);', c.oid::regclass) from pg_class c
                where {published} and relreplident = 'f' and not exists (select from pg_index where indrelid = c.oid and indisprimary)
                    and exists (select from pg_attribute join pg_type t on t.oid = atttypid where attrelid = c.oid
                        and array[t.oid, typelem, typbasetype]::regtype[] && '{{json,jsonpath,xml,point,line,lseg,box,path,polygon,circle}}')")),
        rule(Error, "trigger", "these triggers would fire on the follower and change its rows",
            format!("select format('%I on %s', tgname, c.oid::regclass), format('ALTER TABLE %s %s TRIGGER %I;', c.oid::regclass,
                    case tgenabled when 'A' then 'ENABLE' else 'DISABLE' end, tgname)
                from pg_trigger join pg_class c on c.oid = tgrelid where tgenabled in ('A', 'R') and {published}")),
        rule(Error, "settings", "a subscription would misread rows under this default",
            "select pair, 'make it a default of the application''s role instead' from pg_db_role_setting, unnest(setconfig) pair
            where pair ~* '^(array_nulls=(of|f|n|0)|xmloption=document)' and setrole in (0, to_regrole('postgres'))
                and setdatabase in (0, (select oid from pg_database where datname = current_database()))"),
        rule(Error, "large_objects", "large objects do not replicate, and their changes cannot be detected",
            "select count(*) || ' found', 'take copies on a schedule with --every, or move the objects to bytea columns'
            from pg_largeobject_metadata having count(*) > 0"),
    ]);
    rules
}

fn for_streaming(plan: &Plan, needed: usize) -> Vec<Rule> {
    let own = slots::prefix(plan.id);
    vec![
        // From version 19, the first slot on a primary turns logical decoding on.
        rule(Error, "wal_level", "logical replication needs wal_level = logical, and the source has",
            "select setting, 'ALTER SYSTEM SET wal_level = logical; -- or the provider''s setting for logical replication; then restart'
            from pg_settings where name = 'wal_level' and setting <> 'logical'
                and not (setting = 'replica' and current_setting('server_version_num')::int >= 190000 and not pg_is_in_recovery())"),
        rule(Error, "output_plugin", "subscriptions need the plugin pgoutput, which is missing from",
            "select name, format('ALTER SYSTEM SET %s = %s; SELECT pg_reload_conf();', name, concat_ws(', ', 'pgoutput', nullif(setting, '')))
            from pg_settings where name = 'output_plugin_libraries' and setting !~ '\\mpgoutput\\M'"),
        rule(if plan.allows_unlimited_retention { Warning } else { Error }, "retention",
            "a follower that stops could fill the source's disk, because this setting is unlimited",
            "select name, 'ALTER SYSTEM SET max_slot_wal_keep_size = ''50GB''; SELECT pg_reload_conf(); -- or use --allow-unlimited-retention'
            from pg_settings where name = 'max_slot_wal_keep_size' and setting = '-1'"),
        rule(Note, "retention", "the copy of a database must end before the source has written this much WAL",
            "select size, '' from current_setting('max_slot_wal_keep_size') size where size <> '-1'"),
        rule(Error, "slots", "each database needs a slot and a walsender, and these limits are too low",
            format!("select name, format('ALTER SYSTEM SET %s = %s; /* then restart */', name, used + {needed} + 2) from (values
                    ('max_replication_slots', (select count(*) from pg_replication_slots where not starts_with(slot_name, '{own}'))),
                    ('max_wal_senders', (select count(*) from pg_stat_replication where not exists
                        (select from pg_replication_slots where active_pid = pid and starts_with(slot_name, '{own}'))))) v(name, used)
                where used + {needed} > current_setting(name)::int")),
        rule(Warning, "patroni", "Patroni drops the slots that it does not know, and seems to manage this cluster",
            "select setting, 'patronictl edit-config -s ''ignore_slots=[{type: logical, plugin: pgoutput}]'''
            from pg_settings where name = 'cluster_name' and source = 'command line'"),
        rule(Error, "synchronous_standby", "the follower would count as a synchronous standby, because synchronous_standby_names is",
            "select names, 'ALTER SYSTEM SET synchronous_standby_names = ''<the names of the standbys>''; SELECT pg_reload_conf();'
            from current_setting('synchronous_standby_names') names where strpos(names, '*') > 0"),
    ]
}
