//! What a logical copy lacks by design.

use crate::check::{Plan, apply, rule};
use crate::configuration::{CHANGE_BEHAVIOUR, CHANGE_RESULTS};
use crate::finding::Finding;
use crate::finding::Severity::{Note, Warning};
use crate::scope::{HAS_PROVIDED_POWERS, IS_EXCLUDED, IS_OMITTED, IS_USERS, OMITTED_SCHEMAS};
use crate::source::Source;

/// Lists what the source has and its copy lacks.
///
/// # Errors
/// The source cannot be queried.
pub async fn not_carried_over(source: &Source, plan: &Plan) -> anyhow::Result<Vec<Finding>> {
    let (server, filter) = (source.open_any().await?, source.filter());
    let reads_passwords = source.reads_passwords(&server).await?;
    let rules = vec![
        rule(Warning, "passwords", "the passwords of these roles are not copied",
            format!("select rolname, 'set them with `lakebed endpoint password` on each branch, and after a promotion' from pg_roles
            where rolcanlogin and (rolname = session_user or not {reads_passwords}) order by 1")),
        rule(Warning, "powers", "the provider's roles have no powers in the copy, such as replication or creating extensions, so these members lose them",
            format!("select format('%s (%s)', member::regrole, rolname), case when rolname ~ 'replication' then format('ALTER ROLE %s REPLICATION;', member::regrole)
                    else 'on a branch, the superuser postgres can do or grant what they need;' end
                from pg_auth_members join pg_roles r on r.oid = roleid where {HAS_PROVIDED_POWERS} group by member, rolname order by 1")),
        rule(Warning, "superuser", "this role is a superuser in the copy, though not in the source",
            "select rolname, '' from pg_roles where rolname = 'postgres' and not rolsuper"),
        rule(Note, "databases", "these databases are not copied",
            format!("select datname, '' from pg_database where not {filter} and datname not in ('template0', 'template1') order by 1")),
        rule(Note, "configuration", "the server's settings for resources, logs and libraries are not copied",
            format!("select name, 'use ALTER SYSTEM on a branch, or after a promotion' from pg_settings where source = 'configuration file'
                and setting <> boot_val and lower(name) <> all(string_to_array('{CHANGE_RESULTS} {CHANGE_BEHAVIOUR}', ' '))
                and (name !~ '[.]' or context <> 'user') order by 1")),
        rule(Note, "slots", "these replication slots are not copied",
            "select slot_name, '' from pg_replication_slots where not starts_with(slot_name, 'lakebed_follow_') order by 1"),
    ];
    let mut findings = apply(rules, &server, None).await?;
    for name in source.databases(&server).await? {
        let mut rules = vec![
            rule(Warning, "extension", "these extensions are omitted, with their data and the objects that depend on them",
                format!("select extname, '' from pg_extension where {IS_OMITTED} order by 1")),
            rule(Warning, "omitted", "these schemas and tables are omitted",
                format!("select oid::regnamespace::text, '' from {OMITTED_SCHEMAS} s
                union select c.oid::regclass::text, '' from pg_class c where c.oid >= 16384 and relkind = 'r' and {IS_EXCLUDED}
                    and relnamespace not in {OMITTED_SCHEMAS} and c.oid not in (select objid from pg_depend where deptype = 'e') order by 1")),
            rule(Warning, "materialized_views", "the role cannot read these materialized views, so they are recomputed and can differ from the source's",
                format!("select c.oid::regclass, format('GRANT pg_read_all_data TO %I;', current_user) from pg_class c
                    where relkind = 'm' and {IS_USERS} and not has_table_privilege(c.oid, 'select')")),
            rule(Warning, "unlogged", "a standby has no rows of these unlogged tables, so they are empty in the copy",
                format!("select c.oid::regclass, '' from pg_class c where pg_is_in_recovery() and relkind = 'r' and relpersistence = 'u' and {IS_USERS}")),
            rule(Note, "omitted", "these objects are omitted",
                "select 'publication ' || pubname, '' from pg_publication where not starts_with(pubname, 'lakebed_follow_')
                union select 'subscription ' || subname, '' from pg_subscription join pg_database d on d.oid = subdbid where datname = current_database()
                union select 'security labels of ' || provider, '' from pg_seclabel
                union select 'options of user mappings for ' || srvname, '' from pg_user_mappings where umoptions is null
                union select 'tablespace ' || spcname, '' from pg_tablespace where oid >= 16384 and oid in (select reltablespace from pg_class)
                order by 1"),
        ];
        if !plan.only_copies {
            rules.extend([
                rule(Warning, "unlogged", "unlogged tables do not replicate, and are empty in the copy",
                    format!("select c.oid::regclass, format('ALTER TABLE %s SET LOGGED;', c.oid::regclass) from pg_class c
                        where relkind = 'r' and relpersistence = 'u' and {IS_USERS}")),
                rule(Note, "materialized_views", "materialized views do not replicate; the follower recomputes them after the source does",
                    format!("select c.oid::regclass, '' from pg_class c where relkind = 'm' and {IS_USERS}")),
            ]);
        }
        findings.extend(apply(rules, &source.open(&name).await?, Some(&name)).await?);
    }
    Ok(findings)
}
