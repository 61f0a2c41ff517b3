-- Keeps the way back's publication complete, and its tables writable. See `guard` in way_back.rs.
declare
    way_back oid[] := array(select oid from pg_publication where pubname in ('{name}', '{name}_later'));
    changed oid[] := array(
        select coalesce(relid, objid) from pg_event_trigger_ddl_commands() left join pg_partition_tree(objid) on true
        where classid = 'pg_class'::regclass and schema_name not in ('pg_temp', 'lakebed'));
    relation regclass;
begin
    if changed = '{}' then
        return;
    end if;
    -- A child branch inherits everything but the slot.
    if cardinality(way_back) < 2 or not exists (select from pg_replication_slots where slot_name = '{name}') then
        drop publication if exists {name}, {name}_later;
        drop event trigger if exists lakebed_way_back;
        drop function if exists lakebed.way_back();
        return;
    end if;
    for relation in select c.oid from pg_class c where c.oid = any(changed) and {is_published}
        and not exists (select from pg_publication_rel where prrelid = c.oid and prpubid = any(way_back))
    loop
        execute format('alter publication {name}_later add table only %s', relation);
        raise warning 'the way back to the old source now includes table %', relation
            using hint = 'Create the table there too, without rows, and run ALTER SUBSCRIPTION {name} REFRESH PUBLICATION.';
    end loop;
    -- Each ALTER TABLE fires this trigger again, which then finds nothing to do.
    for relation in select t.id from ({without_identity}) t(id) join pg_class c on c.oid = t.id
        where t.id::oid = any(changed) and relreplident <> 'f'
    loop
        -- Postgres 18 refuses updates if the identity has a generated column, so FULL would also defeat a key that is added later.
        if current_setting('server_version_num')::int >= 180000 and exists (select from pg_attribute where attrelid = relation and attgenerated <> '') then
            raise warning 'updates of table % need a primary key without generated columns, because the way back publishes it', relation;
            continue;
        end if;
        execute format('alter table only %s replica identity full', relation);
        raise warning 'table % now has REPLICA IDENTITY FULL, because the way back publishes it and it has no key', relation;
    end loop;
end
