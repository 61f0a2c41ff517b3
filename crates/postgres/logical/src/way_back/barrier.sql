-- A block of trigger.sql. A subscription matches rows by name, so around a change of names, columns or types it would apply them
-- wrongly, without an error. A row for a table that the old source lacks makes it wait before that transaction.
-- The table stays published, so that a refresh, which would copy rows from after the change, fails until then too.
declare
    earlier jsonb := '{}';
    moved oid[] := '{}';
    altered oid[] := '{}';
    widened oid[] := '{}';
    written oid[];
    barrier text := 'lakebed.migration_' || pg_current_xact_id();
    statement text := concat(current_query(), ';', substring(callers from '"(.*)"'));
    culprit text;
    subject text;
    settings text;
    otherwise text := 'Or run `lakebed follow delete --drop-way-back`, or SET lakebed.guard_way_back = off and repair the old source by hand.';
begin
    if tg_event = 'table_rewrite' then
        -- AT_REWRITE_COLUMN_REWRITE
        altered := case when pg_event_trigger_table_rewrite_reason() & 4 <> 0 then changed end;
    elsif tg_event = 'sql_drop' then
        altered := array(select objid from pg_event_trigger_dropped_objects() where object_type = 'table column');
        select array_agg(objid), min(object_identity) into moved, subject from pg_event_trigger_dropped_objects()
            where object_type = 'table' and not notes ? objid::text and address_names in (select address_names from pg_event_trigger_dropped_objects()
                where object_type = 'publication relation' and address_args[1] in ('{name}', '{name}_later'));
    elsif tg_tag in ({alterations}) then
        earlier := nullif(current_setting(before, true), '');
        select array_agg(c.oid) filter (where earlier -> c.oid::text ->> 0 <> c.oid::regclass::text),
                array_agg(c.oid) filter (where (earlier -> c.oid::text ->> 1)::int < relnatts)
            into moved, widened from pg_class c where (c.oid = any(changed) or tg_tag = 'ALTER SCHEMA') and not notes ? c.oid::text;
        altered := array(
            with recursive users(catalog, id) as (
                select 'pg_type'::regclass::oid, enumtypid from pg_enum e where tg_tag = 'ALTER TYPE' and earlier ->> ('label ' || e.oid) <> enumlabel
                union select 'pg_type'::regclass, reltype from pg_class c where c.oid = any(changed) and relkind = 'c'
                union select classid, objid from pg_depend join users on (refclassid, refobjid) = (catalog, id)
                    where classid in ('pg_type'::regclass, 'pg_class'::regclass))
            select id from users where catalog = 'pg_class'::regclass
            union select unnest(changed) from pg_event_trigger_ddl_commands() where object_type = 'table column'
            -- A higher precision rewrites nothing. Nor, in UTC, does a conversion to or from timestamptz.
            union select attrelid from pg_attribute where attrelid = any(changed) and attnum > 0
                and earlier -> attrelid::text -> 2 ->> attnum - 1 <> atttypid || ' ' || atttypmod
            union select attrelid from pg_attribute left join pg_attrdef d on (adrelid, adnum) = (attrelid, attnum)
                where attrelid = any(changed) and (notes ->> (attrelid || '.' || attnum))::oid <> coalesce(d.oid, 0));
    end if;
    altered := moved || array(select prrelid from pg_publication_rel where prrelid = any(altered) and prpubid = any(way_back) and not notes ? prrelid::text);
    if altered || widened <> '{}' then
        select format('%s.%I', attrelid::regclass, attname) into culprit
            from pg_attribute join pg_type t on t.oid = atttypid left join pg_attrdef on (adrelid, adnum) = (attrelid, attnum),
                coalesce(adbin::text, typdefaultbin::text, '') expression
            where attrelid = any(widened) and attnum > (earlier -> attrelid::text ->> 1)::int
                and (attidentity <> '' or expression ~ '\{SQLVALUEFUNCTION' or exists (
                    select from regexp_matches(expression, 'funcid ([0-9]+)', 'g') id join pg_proc p on p.oid = id[1]::oid where provolatile <> 'i'))
                and case when attrelid = any(widened) then pg_relation_size(attrelid) > 0 end;
        if found then
            raise feature_not_supported using message = format('the way back to the old source cannot reproduce the values of the new column %s', culprit),
                hint = 'Add the new columns without defaults. In later statements, set all their defaults, and then UPDATE the rows. ' || otherwise;
        end if;
        -- These expressions reach no catalog, so only the text shows them.
        select substring(statement from '(?i)\mdefault[\w\s()]+(''(?:now|today|tomorrow|yesterday)'')') into culprit
            from pg_attribute join pg_type t on t.oid = atttypid
            where attrelid = any(widened) and attnum > (earlier -> attrelid::text ->> 1)::int and typcategory = 'D';
        if tg_event = 'table_rewrite' then
            select word[1] into culprit from regexp_matches(statement, '\mtype\M[^;]*\musing\M([^;]*)', 'gi') clause, regexp_matches(clause[1], '(\w+)"?\s*(\()?', 'g') word
                where word[1] ~* '^(current_(date|time|timestamp|user)|localtime(stamp)?)$' or word[2] = '(' and exists (select from pg_proc p
                    where proname in (word[1], lower(word[1])) and provolatile <> 'i' and (p.oid >= 16384 or provolatile = 'v' or pronargs = 0));
        end if;
        if culprit is not null then
            raise feature_not_supported using message = format('the way back to the old source cannot reproduce the values of %s', culprit),
                hint = 'Fill a new column with UPDATE instead. ' || otherwise;
        end if;
        -- TRUNCATE leaves a share lock.
        written := array(select l.relation from pg_locks l where pid = pg_backend_pid() and l.relation = any(altered || widened)
            and (mode = 'RowExclusiveLock' or mode = 'ShareLock' and case when l.relation = any(moved) then coalesce(pg_relation_size(l.relation), 0) = 0 end));
        subject := tg_tag || ' of ' || coalesce(subject, (written || altered || widened)[1]::regclass::text);
        -- Without a key, the old source would compare a new column too, and find no row.
        if written && altered or exists (select from pg_class c where c.oid = any(written) and relreplident = 'f'
            and not exists (select from pg_index where indrelid = c.oid and indisprimary and indimmediate))
        then
            raise feature_not_supported using message = format('the way back to the old source cannot carry this %s after writes or index builds in the same transaction', subject),
                hint = 'Commit those first. ' || otherwise;
        end if;
        -- The old source completes the rows that were written before with the last default, which therefore must not change.
        notes := notes || (select coalesce(jsonb_object_agg(attrelid || '.' || attnum, coalesce(d.oid, 0)), '{}')
            from pg_attribute left join pg_attrdef d on (adrelid, adnum) = (attrelid, attnum)
            where attrelid = any(written) and attnum > (earlier -> attrelid::text ->> 1)::int);
        -- Conversions and constants depend on these.
        select string_agg(format('SET LOCAL %s = %L; ', name, setting), '' order by name) into settings from pg_settings
            where name in ('TimeZone', 'DateStyle', 'IntervalStyle', 'bytea_output', 'extra_float_digits', 'default_text_search_config')
                or name in ('lc_monetary', 'lc_numeric', 'lc_time', 'timezone_abbreviations', 'standard_conforming_strings', 'array_nulls') and source not in ('default', 'configuration file');
        if notes ->> 'barrier' <> settings then
            raise feature_not_supported using message = format('the way back to the old source cannot carry this %s after a change of the time zone or of formats', subject),
                hint = 'Change the setting before the transaction''s first schema change. ' || otherwise;
        elsif not notes ? 'barrier' then
            select pubname into culprit from pg_publication where puballtables;
            if found then
                raise feature_not_supported using message = format('the way back to the old source must wait for this change, which would stop publication %I too', culprit),
                    hint = 'List its tables or schemas instead of FOR ALL TABLES. ' || otherwise;
            end if;
            execute format('create table %1$s (n int); alter table %1$s replica identity full; grant select on %1$s to public', barrier);
            execute format('alter publication {name}_later add table %1$s; insert into %1$s default values', barrier);
            for relation in {barriers} order by c.oid desc offset 100 loop
                begin
                    execute format('lock table %1$s nowait; drop table %1$s', relation);
                exception when lock_not_available or undefined_table or syntax_error or dependent_objects_still_exist then null;
                end;
            end loop;
            notes := notes || jsonb_build_object('barrier', settings, 'warned', true);
            raise warning 'the way back to the old source waits before this transaction, at %', barrier
                using detail = format('The first such change is %s. Postpone constraints that need this transaction''s rows, and keep the interim names of new tables until it has passed.', subject),
                    hint = 'If it commits, run this on the old source: ' || format({repeat}, barrier, settings);
        end if;
    end if;
end;
