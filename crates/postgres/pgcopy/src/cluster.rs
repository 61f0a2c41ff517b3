//! Queries for the statements that recreate roles and databases. They need no privilege. A `filter` is a condition on `pg_database`.

use tokio_postgres::{Client, Error};

/// Each role's name, whether it is a superuser, and its options for `CREATE ROLE`.
pub const ROLES: &str = "
    select rolname::text, rolsuper, concat_ws(' ',
        case when rolsuper then 'superuser' end, case when not rolinherit then 'noinherit' end,
        case when rolcreaterole then 'createrole' end, case when rolcreatedb then 'createdb' end,
        case when rolcanlogin then 'login' end, case when rolreplication then 'replication' end,
        case when rolbypassrls then 'bypassrls' end, 'connection limit ' || rolconnlimit, 'valid until ' || quote_literal(rolvaliduntil))
    from pg_roles where not starts_with(rolname, 'pg_') order by oid";

/// The statements for [`grant`].
///
/// The options of version 16 are read through JSON, where they are null before. Only then does the grantor matter; the bootstrap
/// superuser, whose OID is 10, is the default one.
pub const MEMBERSHIPS: &str = "
    select format('grant %I to %I', pg_get_userbyid(roleid), pg_get_userbyid(member)) || case
        when j ? 'set_option' then format(' with admin %s, inherit %s, set %s', admin_option::text, j ->> 'inherit_option', j ->> 'set_option')
            || case when grantor <> 10 then format(' granted by %I', pg_get_userbyid(grantor)) else '' end
        when admin_option then ' with admin option' else '' end
    from pg_auth_members m, to_jsonb(m) j
    where not (starts_with(pg_get_userbyid(roleid), 'pg_') and starts_with(pg_get_userbyid(member), 'pg_'))";

/// Each database's name, whether its encoding is SQL_ASCII, and its options for `CREATE DATABASE`.
pub fn databases(filter: &str) -> String {
    format!(
        "select datname::text, encoding = 0, concat_ws(' ',
            format('encoding %L lc_collate %L lc_ctype %L', pg_encoding_to_char(encoding), datcollate, datctype),
            case datlocprovider when 'c' then 'locale_provider libc'
                when 'b' then format('locale_provider builtin builtin_locale %L', j ->> 'datlocale')
                else format('locale_provider icu icu_locale %L', coalesce(j ->> 'datlocale', j ->> 'daticulocale')) end,
            'icu_rules ' || quote_literal(j ->> 'daticurules'))
        from pg_database d, to_jsonb(d) j where {filter} order by datname"
    )
}

/// The statements that set owners, privileges and comments.
pub fn properties(filter: &str) -> Vec<String> {
    let grant = "case grantee when 0 then 'public' else quote_ident(pg_get_userbyid(grantee)) end
        || case when is_grantable then ' with grant option' else '' end";
    vec![
        format!(
            "select format('alter database %I owner to %I; alter database %1$I is_template %3$s connection limit %4$s; comment on database %1$I is %5$L',
                datname, pg_get_userbyid(datdba), datistemplate::text, datconnlimit, shobj_description(oid, 'pg_database'))
            from pg_database where {filter}"
        ),
        format!(
            "select format('revoke all on database %I from public, %I', datname, pg_get_userbyid(datdba))
            from pg_database where {filter} and datacl is not null"
        ),
        format!("select format('grant %s on database %I to ', privilege_type, datname) || {grant} from pg_database, aclexplode(datacl) where {filter}"),
        format!("select format('grant %s on parameter %I to ', privilege_type, parname) || {grant} from pg_parameter_acl, aclexplode(paracl)"),
        "select format('comment on role %I is %L', pg_get_userbyid(objoid), description) from pg_shdescription where classoid = 'pg_authid'::regclass".to_owned(),
    ]
}

/// Grants memberships, in an order in which each grantor has first received the role itself.
pub async fn grant(target: &Client, mut waiting: Vec<String>) -> Result<(), Error> {
    while !waiting.is_empty() {
        let (tried, mut refused, mut last) = (waiting.len(), Vec::new(), Ok(()));
        for grant in waiting {
            if let Err(error) = target.batch_execute(&grant).await {
                refused.push(grant);
                last = Err(error);
            }
        }
        if refused.len() == tried {
            return last;
        }
        waiting = refused;
    }
    Ok(())
}
