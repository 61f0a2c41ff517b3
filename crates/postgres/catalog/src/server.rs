//! A running server's configuration, for a copy that does not get its files. These queries need no superuser.

use serde::Deserialize;

use crate::Query;

/// Which of the server's files the role may read.
#[derive(Clone, Copy, Debug, Deserialize)]
#[non_exhaustive]
pub struct Rights {
    /// [`rules`] needs it.
    pub rules: bool,
    /// Without it, [`settings`] lacks custom settings, and those that a default of the role or database overrides.
    pub files: bool,
}

/// See [`Rights`].
pub fn rights() -> Query<Rights> {
    let object = "json_build_object('rules', has_function_privilege('pg_hba_file_rules()', 'execute'),
        'files', has_function_privilege('pg_show_all_file_settings()', 'execute'))";
    Query::value("rights", object)
}

/// The rules of `pg_hba.conf`, with its includes.
#[derive(Debug, Deserialize)]
#[non_exhaustive]
pub struct Rules {
    /// In the syntax of that file. `None` if it has an error, or a name could be taken for a keyword.
    pub text: Option<String>,
    /// The methods of the `host` rules that `text` turns into `reject`, because they need more than a password in the catalogs.
    pub rejected: Option<String>,
}

/// See [`Rules`].
pub fn rules() -> Query<Rules> {
    let [databases, roles] = ["database", "user_name"].map(|column| {
        format!(
            r#"(select string_agg(case when name ~ '^[+]?[a-zA-Z0-9_]+$' then name
                else regexp_replace(replace(name, '"', '""'), '^([+]?)(.*)', E'\\1"\\2"') end, ',') from unnest({column}) name)"#
        )
    });
    let select = format!(
        "select json_build_object('text', case when every(type is not null)
                and not exists (select from pg_roles where rolname ~ '^(all$|[+])')
                and not exists (select from pg_database where datname ~ '^(all|replication|same(user|role|group))$')
            then string_agg(concat_ws(' ', type, {databases}, {roles}, address, netmask,
                case when is_kept then auth_method else 'reject' end), chr(10) order by ordinality) end,
            'rejected', string_agg(distinct auth_method || case when options is null then '' else ' with options' end, ', ')
                filter (where type <> 'local' and not is_kept))
        from pg_hba_file_rules() with ordinality,
            lateral (select options is null and auth_method in ('trust', 'reject', 'password', 'md5', 'scram-sha-256', 'peer')) m(is_kept)"
    );
    Query::value("rules", &select)
}

/// The server's own value of a setting.
#[derive(Debug, Deserialize)]
#[non_exhaustive]
pub struct Setting {
    /// In lower case.
    pub name: String,
    /// As a configuration file would have it.
    pub value: String,
    /// Neither the default, nor known to come from a file in the data directory.
    pub is_outside: bool,
    /// A setting of an extension or application that any session may change, and that does not have its default.
    pub is_custom: bool,
}

/// For a session that has changed only `search_path`, by `SET`.
pub fn settings(rights: Rights) -> Query<Vec<Setting>> {
    let files = match rights.files {
        true => "union all (select distinct on (1) lower(name), setting, sourcefile, false from pg_show_all_file_settings()
            where setting is not null and error is null and lower(name) not in (select name from shown) order by 1, seqno desc)",
        false => "",
    };
    let select = format!(
        "with shown as (
            select lower(name) as name, case source when 'session' then reset_val else current_setting(name) end as value, sourcefile,
                source = 'default' or source = 'session' and reset_val = boot_val as is_default
            from pg_settings where setting is not null and context <> 'internal' and name <> 'max_stack_depth'
                and (source in ('default', 'environment variable', 'configuration file', 'command line')
                or name = 'search_path' and not exists (select from pg_db_role_setting, unnest(setconfig) pair
                    where starts_with(pair, 'search_path=') and setrole in (0, quote_ident(session_user)::regrole)
                        and setdatabase in (0, (select oid from pg_database where datname = current_database())))))
        select name, value,
            not is_default and starts_with(sourcefile, (select setting || '/' from pg_settings where name = 'data_directory')) is not true as is_outside,
            not is_default and name ~ '[.]' and name not in (select lower(name) from pg_settings where context <> 'user') as is_custom
        from (table shown {files}) known where not starts_with(name, 'lakebed.')"
    );
    Query::rows("settings", &select)
}
