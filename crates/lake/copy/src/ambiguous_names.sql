-- The relations whose contents depend on a function or view in which a name could mean several objects.
-- The catalog does not record what a body uses, so each word counts, also in strings, which may be executed.
with recursive catalog (class, object, name, schema, kind, arguments, has_optional) as (
    select tableoid, oid, proname, pronamespace, 'function', proargtypes::oid[], pronargdefaults > 0 or provariadic <> 0 from pg_proc
    union all select tableoid, oid, oprname, oprnamespace, 'operator', array[oprleft, oprright], false from pg_operator
    union all select *, '{}', false from (
        select tableoid, oid, relname, relnamespace, 'type' from pg_class where relkind not in ('i', 'I', 't')
        union all select tableoid, oid, typname, typnamespace, 'type' from pg_type where typrelid = 0
        union all select tableoid, oid, collname, collnamespace, 'collation' from pg_collation
        union all select tableoid, oid, cfgname, cfgnamespace, 'configuration' from pg_ts_config
        union all select tableoid, oid, dictname, dictnamespace, 'dictionary' from pg_ts_dict) others),
objects as materialized (
    select catalog.*, nspname, nspname = 'pg_catalog' or nspname !~ '^(pg_|information_schema$|lakebed$)' as is_searchable,
        objid is not null as is_from_extension
    from catalog join pg_namespace n on n.oid = schema left join pg_depend on (classid, objid, deptype) = (class, object, 'e')),
-- Unless a setting moves it, pg_catalog comes first on every path.
path as (
    select not exists (select from pg_db_role_setting, unnest(setconfig) pair where pair ~ '^search_path=.*,\s*pg_catalog') as is_usual),
-- The schemas that every path is assumed to have, quoted: public, and those of the database's setting.
assumed as (
    select 'public' union select regexp_split_to_table((
        select substr(pair, length('search_path=') + 1) from pg_db_role_setting, unnest(setconfig) pair
        where setrole = 0 and setdatabase in (0, (select oid from pg_database where datname = current_database()))
            and pair ^@ 'search_path=' order by setdatabase desc limit 1), ',\s*')),
shared as materialized (
    select name, kind, left(string_agg(distinct quote_ident(nspname), ', '), 200) as schemas,
        bool_or(object >= 16384 and not is_from_extension) as is_users
    from objects where is_searchable group by name, kind
    having count(distinct schema) > 1 and (bool_or(nspname not in ('pg_catalog', 'public')) or not (table path))),
-- An extension's overload matters only if another accepts its arguments, as text's operators accept citext, and only where a
-- value of the extension's type occurs. One that specializes a generic one for a built-in type, as intarray's do, is trusted.
ambiguous (name, kind, schemas, is_users, needed_type) as materialized (
    select *, null::oid from shared where is_users
    union select shared.*, (select min(type) from unnest(own.arguments) type where type >= 16384)
    from shared join objects own using (name, kind) join objects other using (name, kind)
    where not is_users and own.is_from_extension and other.is_searchable and own.schema <> other.schema
        and not ((table path) and other.nspname = 'pg_catalog'
            and (quote_ident(own.nspname) in (table assumed) or own.arguments = other.arguments))
        and (cardinality(own.arguments) = cardinality(other.arguments) or own.has_optional or other.has_optional)
        and not exists (
            select from unnest(own.arguments, other.arguments) pair (given, accepted)
            where given <> accepted and (given, accepted) not in (select castsource, casttarget from pg_cast where castcontext = 'i')
                and not exists (
                    select from pg_type where oid = given and (typtype in ('d', 'p') or given >= 16384 and accepted::regtype::text ~ format(
                        '^("any"|any(compatible)?(element|nonarray)?|%s)$', case typcategory
                            when 'A' then 'any.*array' when 'C' then 'record' when 'E' then 'anyenum' when 'R' then 'any.*range' end))))),
-- Without what only resembles a comparison, and without the comments that cannot hide the end of a string.
bodies as materialized (
    select p.tableoid as class, p.oid as object, prorettype, proargtypes::oid[] as arguments,
        case when lanname in ('sql', 'plpgsql') then regexp_replace(prosrc, $re$:=|\mcase\s+when\M|--[^'"$*]*$$re$, ';', 'gin')
            else prosrc end as prosrc,
        not exists (select from unnest(proconfig) pair where starts_with(pair, 'search_path=')) as has_no_path
    from pg_proc p join pg_language l on l.oid = prolang where p.oid >= 16384 and (lanispl or lanname = 'sql')),
spellings (word, operator) as (
    values ('!=', '<>'), ('in', '='), ('in', '<>'), ('case', '='), ('distinct', '='), ('nullif', '='), ('using', '='), ('natural', '='),
        ('between', '<='), ('like', '~~'), ('ilike', '~~*'), ('similar', '~')),
words as materialized (
    select distinct class, object, coalesce(operator, part[2], lower(part[3]), part[4])::name as name, part[5] is not null as is_call,
        part[1] = '' and has_no_path as is_searched
    from bodies cross join regexp_matches(prosrc,
        $$((?:(?:"[^"\n]+"|\w+)\.)*)(?:"([^"\n]+)"|((?:\w|[^\x01-\x7f])+)|([-+*/<>=~!@#%^&|`?]+))(\s*\()?$$, 'g') part
        left join spellings on word = coalesce(lower(part[3]), part[4])),
-- Code that can look up a name which it does not spell out: of one kind or, if it runs a string as a statement, of any.
lookups as materialized (
    select class, object, has_no_path, kind
    from (select class, object, has_no_path, coalesce(pg_get_function_sqlbody(object), prosrc) from bodies
            union all select tableoid, oid, true, pg_get_ruledef(oid) from pg_rewrite where oid >= 16384 and ev_type = '1'
        ) code (class, object, has_no_path, text)
        join (values (null, 'execute|spi_(exec|query|prepare)\w*|plpy|plv8|query_to_xml\w*|ts_stat|ts_rewrite|crosstab\d?|connectby'),
            ('type', '(to_)?reg(class|type)|pg_get_serial_sequence'),
            ('function', '(to_)?regproc(edure)?'), ('operator', '(to_)?regoper(ator)?'), ('collation', '(to_)?regcollation'),
            ('configuration', 'regconfig'), ('dictionary', 'regdictionary')) signs (kind, pattern)
        -- Casts of constants and OIDs do not count.
        on text ~* ('(?<!''|(''|(oid|relid)\)?)::)\m(' || pattern || ')\M')),
-- A name is a node of class 0, so that a schema for each customer does not make the graph quadratic. Node 0 is any name.
named as materialized (
    select *, min(object) over (partition by name, kind) as node from objects where object >= 16384),
uses (class, object, used_class, used) as materialized (
    select words.class, words.object, 0::oid, node from words join named using (name)
        where named.object = node and (is_call or kind <> 'function')
    union select 0, node, class, object from named
    union select class, object, 0, 0 from lookups left join objects using (class, object)
        where lookups.kind is null and not has_no_path and is_from_extension is not true
    union select 0, 0, class, object from bodies join objects using (class, object)
        where is_searchable and not is_from_extension and prorettype not in ('trigger'::regtype, 'event_trigger'::regtype)
    union select 'pg_class'::regclass::oid, ev_class, tableoid, oid from pg_rewrite r
        where ev_type = '1' and exists (select from pg_class c where c.oid = ev_class and relkind = 'v')
    union select classid, objid, refclassid, refobjid from pg_depend
        where classid in ('pg_proc'::regclass, 'pg_operator'::regclass, 'pg_rewrite'::regclass) and deptype = 'n'),
-- The types, relations and functions that have a value of a needed type, and the bodies that can meet one.
carriers (needed_type, class, object) as (
    select needed_type, 'pg_type'::regclass::oid, needed_type from ambiguous where needed_type is not null
    union select needed_type, classid, objid from carriers join (
            select classid, objid, refclassid, refobjid from pg_depend
            union all select tableoid, oid, 'pg_class'::regclass, typrelid from pg_type where typrelid >= 16384
        ) dependents on (refclassid, refobjid) = (class, object)),
meets as materialized (
    table carriers
    union select needed_type, words.class, words.object from carriers join objects using (class, object) join words using (name)
        where kind = 'type' or not is_from_extension
    union select needed_type, class, object from (select distinct needed_type from carriers) types, bodies
        where arguments && array(select oid from pg_type where typtype = 'p')),
-- Indexes, partition keys, generated columns and materialized views.
evaluated (classid, objid, relation) as (
    select 'pg_class'::regclass::oid, indexrelid, indrelid from pg_index
    union all select 'pg_class'::regclass::oid, partrelid, partrelid from pg_partitioned_table
    union all select d.tableoid, d.oid, adrelid
        from pg_attrdef d join pg_attribute on (attrelid, attnum) = (adrelid, adnum) where attgenerated <> ''
    union all select r.tableoid, r.oid, ev_class from pg_rewrite r join pg_class c on c.oid = ev_class where relkind = 'm'),
roots as materialized (
    select relation, relkind = 'm' as is_view, class, object
    from (select relation, refclassid as class, refobjid as object from evaluated join pg_depend using (classid, objid)
        union select relation, classid, objid from evaluated) parts join pg_class c on c.oid = relation),
reached as (
    select is_view, class, object from roots
    union select is_view, used_class, used from reached join uses using (class, object)),
doubts (class, object, is_spelled, is_users, name, schemas) as (
    select class, object, true, is_users, name, schemas
        from words join ambiguous using (name) left join meets using (needed_type, class, object)
        where is_searched and (is_call or kind <> 'function') and meets.needed_type is not distinct from ambiguous.needed_type
    union all select class, object, false, is_users, name, schemas
        from lookups join (select distinct on (kind) * from ambiguous order by kind, is_users desc, name ^@ '_', name) example
        on has_no_path and example.kind = coalesce(lookups.kind, example.kind)),
-- One function stands for its namesakes. An extension's code is trusted with extensions' names, and with those that it builds.
affected (is_view, class, object, cause_class, cause, is_spelled, name, schemas) as (
    select is_view, class, object, class, min(object) over (partition by is_view, o.name, is_spelled, d.name), is_spelled, d.name, schemas
        from doubts d join reached using (class, object) left join objects o using (class, object)
        where is_from_extension is not true or is_spelled and is_users
    union select is_view, uses.class, uses.object, cause_class, cause, is_spelled, name, schemas
        from affected join uses on (used_class, used) = (affected.class, affected.object))
select distinct on (1) relation::regclass::text, is_view,
    case when cause_class = 'pg_proc'::regclass then cause::regprocedure::text end, is_spelled, name::text, schemas
from roots join affected using (is_view, class, object) order by 1, 4, 3, 5
