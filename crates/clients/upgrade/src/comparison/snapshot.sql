-- Writes catalogs to files, with names in place of OIDs. The setting lakebed.snapshot has the request, and then the response.
-- The catalogs, their keys and their references come from the server. A comment needs a line of its own.
do $$ declare
  request jsonb := current_setting('lakebed.snapshot');
  -- Derived from other catalogs, or linked like a table. Large objects are too many, and origins are copied by name.
  skipped name[] := '{pg_depend, pg_shdepend, pg_init_privs, pg_statistic, pg_statistic_ext_data, pg_largeobject,
    pg_largeobject_metadata, pg_replication_origin}';
  -- Storage, statistics, hints and versions, which change without a change of meaning.
  volatile name[] := '{oid, relfilenode, reltoastrelid, relpages, reltuples, relallvisible, relallfrozen, relfrozenxid, relminmxid,
    relhasindex, relhasrules, relhastriggers, relhassubclass, relnatts, attndims, typndims, typdefault, indcheckxmin, enumsortorder,
    datfrozenxid, datminmxid, dathasloginevt, datcollversion, collversion, grantor}';
  links jsonb; catalog record; keys name[]; own text; signature text; is_whole bool; has_own bool; key text; columns text;
  signatures jsonb := '{}'; written jsonb := '{}';
begin
  for catalog in
    select c.oid, relname, relisshared, indkey from pg_class c join pg_index on indrelid = c.oid and indisprimary
    where c.oid < 16384 and indexrelid < 16384 and relnamespace = 11 and relname <> all(skipped)
  loop
    is_whole := request->'catalogs'->>catalog.relname;
    continue when case when request ? 'catalogs' then is_whole is null else catalog.relisshared and request ? 'signatures' end;
    select array_agg(attname order by attnum), string_agg(attname || ' >= 16384', ' or ') filter (where atttypid in (24, 26))
    into keys, own from pg_attribute where attrelid = catalog.oid and attnum = any(catalog.indkey);
    own := replace(own, 'aggfnoid', 'aggfnoid::oid');
    if catalog.relisshared then
      is_whole := true;
    elsif is_whole is null then
      -- A row from initdb keeps its xmin until it is changed, also when it is frozen.
      execute format('select concat(count(*) filter (where not (%s)), ''/'', sum(xmin::text::int8) filter (where not (%1$s))),
        count(*) filter (where %1$s) > 0 from %I', own, catalog.relname) into signature, has_own;
      signatures := signatures || jsonb_build_object(catalog.relname, signature);
      is_whole := signature <> request->'signatures'->>catalog.relname;
      continue when is_whole is null or not (is_whole or has_own);
    end if;

    links := coalesce(links, (select jsonb_object_agg(concat(fktable::oid, fkcols[1]), pktable)
      from pg_get_catalog_foreign_keys() where pkcols = '{oid}'));
    keys := case catalog.relname when 'pg_attribute' then '{attrelid, attname}' when 'pg_enum' then '{enumtypid, enumlabel}'
      when 'pg_auth_members' then '{roleid, member}' when 'pg_inherits' then '{inhrelid, inhparent}' else keys end;
    select string_agg(value, ', ' order by attnum) filter (where attname = any(keys) and attname not in ('classoid', 'objsubid')),
      string_agg(format(', %s as %I', value, case when atttypid = 'pg_node_tree'::regtype then '~' || attname else attname end), '')
        filter (where attname <> all(volatile || '{objoid}'))
    into key, columns
    from pg_attribute, lateral (select links->>concat(attrelid, attname) as target) t,
      lateral (select case target when 'pg_class' then 'regclass' when 'pg_type' then 'regtype' when 'pg_proc' then 'regprocedure'
        when 'pg_authid' then 'regrole' when 'pg_namespace' then 'regnamespace' when 'pg_collation' then 'regcollation'
        when 'pg_operator' then 'regoperator' end as alias) a,
      lateral (select case
        when attname = 'oid' then format('(select type || '' '' || identity from pg_identify_object(%s, oid, 0))', attrelid)
        when attname = 'objoid' then format('case classoid when ''pg_largeobject''::regclass then ''large object '' || objoid
          else (select type || '' '' || identity from pg_identify_object(classoid, objoid, %s)) end',
          case when catalog.relisshared then '0' else 'objsubid' end)
        when alias is not null then format(case attlen when 4 then '%I::oid::%s' else '%I::oid[]::%s[]' end, attname, alias)
        when target is not null then format(case attlen
          when 4 then '(pg_identify_object(%2$L::regclass, nullif(%1$I, 0), 0)).identity'
          else 'array(select (pg_identify_object(%2$L::regclass, nullif(id, 0), 0)).identity from unnest(%1$I) id)' end, attname, target)
        -- The form of a parse tree differs between versions, so its hash is only compared with that in template0.
        when atttypid = 'pg_node_tree'::regtype then format('hashtext(%I)', attname)
        -- The grants and revocations that lead from the default to these privileges. Version 17 added MAINTAIN to ALL.
        when atttypid = 'aclitem[]'::regtype then format('case when %I is not null then (
            select jsonb_agg(distinct jsonb_build_array(a.grantor is not null, privilege_type, grantee::regrole, is_grantable))
            from aclexplode(nullif(%1$I, ''{}'')) a full join aclexplode(%s) d using (grantee, privilege_type, is_grantable)
            where (a.grantor is null or d.grantor is null) and privilege_type <> ''MAINTAIN'') end', attname,
          coalesce('acldefault(' || case attname when 'relacl' then 'case relkind when ''S'' then ''s'' else ''r'' end::"char"'
            else quote_literal('{"proacl": "f", "nspacl": "n", "typacl": "T", "lanacl": "l", "datacl": "d", "spcacl": "t",
              "fdwacl": "F", "srvacl": "S"}'::jsonb->>attname) end
              || ', ' || replace(left(attname, 3) || 'owner)', 'datowner', 'datdba'), 'null'))
        -- A dump sorts options and quotes lists.
        when attname ~ '(options|config)$' and atttypid = 'text[]'::regtype
          then format('case when %I <> ''{}'' then nullif(array(select translate(item, '' "'', '''')
            from unnest(%1$I) item where item not like ''pg_attver=%%'' order by 1), ''{}'') end', attname)
        when attname = 'connoinherit' then 'connoinherit and contype = ''c'''
        -- Version 19 takes the default away from these classes of btree_gist.
        when attname = 'opcdefault' then 'opcdefault and opcname not in (''gist_inet_ops'', ''gist_cidr_ops'')'
        when attname in ('attstattarget', 'stxstattarget') then format('nullif(%I, -1)', attname)
        else quote_ident(attname) end as value) v
    where attrelid = catalog.oid and attnum > 0;

    execute format('copy (select concat_ws('' '', %s) as key %s from %I where (%s) and %s) to %L (header, encoding %L)',
      key, columns, catalog.relname, case when is_whole then 'true' else own end,
      case catalog.relname
        when 'pg_attribute' then 'attnum > 0 and not attisdropped
          and not exists (select from pg_class c where c.oid = attrelid and relkind in (''i'', ''I'', ''t'', ''S''))'
        when 'pg_type' then 'not (typlen = -1 and typelem <> 0)'
        when 'pg_constraint' then 'conparentid = 0'
        when 'pg_trigger' then 'not tgisinternal'
        else 'true' end,
      concat(request->>'directory', '/', catalog.relname),
      case when catalog.relisshared or getdatabaseencoding() = 'SQL_ASCII' then getdatabaseencoding() else 'UTF8' end);
    written := written || jsonb_build_object(catalog.relname, is_whole);
  end loop;
  perform set_config('lakebed.snapshot', jsonb_build_object('signatures', signatures, 'catalogs', written,
    'keywords', array(select word from pg_get_keywords() where catcode <> 'U'))::text, false);
end $$
