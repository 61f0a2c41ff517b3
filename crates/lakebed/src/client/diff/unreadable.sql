set search_path = pg_catalog;
select t.oid::regclass, format(E'UNREADABLE TABLE %s (\n%s\n);', t.oid::regclass, (
    select string_agg('    ' || line, E'\n' order by part, place, line) from (
        select 1, attnum, concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
            'DEFAULT ' || pg_get_expr(adbin, adrelid), case when attnotnull then 'NOT NULL' end, 'GRANT ' || attacl::text)
        from pg_attribute left join pg_attrdef on (adrelid, adnum) = (attrelid, attnum)
        where attrelid = t.oid and attnum > 0 and not attisdropped
        union all select 2, 0, format('CONSTRAINT %I %s', conname, pg_get_constraintdef(oid)) from pg_constraint where conrelid = t.oid
        union all select 3, 0, pg_get_indexdef(indexrelid) from pg_index where indrelid = t.oid
        union all select 4, 0, pg_get_triggerdef(oid) from pg_trigger where tgrelid = t.oid and not tgisinternal
        union all select 5, 0, format('POLICY %I %s FOR %s TO %s USING (%s) WITH CHECK (%s)', policyname, permissive, cmd, roles, qual, with_check)
        from pg_policies where (schemaname, tablename) = (nspname, relname)
        union all select 6, 0, concat_ws(' ', 'OWNER', relowner::regrole, 'GRANT ' || relacl::text, case when relrowsecurity then 'ROW SECURITY' end)
    ) lines (part, place, line)))
from pg_class t join pg_namespace n on n.oid = relnamespace
where relkind in ('r', 'p') and nspname !~ '^(pg_|information_schema$)'
    and not (has_schema_privilege(n.oid, 'usage') and has_table_privilege(t.oid, 'select'))
order by nspname, relname
