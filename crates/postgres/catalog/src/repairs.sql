-- Continues affected.sql with the objects and the statements that repair them.
domains(root, id) as (
  select contypid, contypid from pg_constraint where contypid <> 0 and ('constraint', oid) in (table changed_trees)
  union select root, t.oid from domains join pg_type t on typbasetype = id),
-- Types that contain an affected range or domain at any depth.
containers(what, id) as (
  select 'bounds', rngtypid from pg_range where rngtypid in (table changed_types)
  union select 'domains', id from domains
  union select what, whole from containers join parts on part = id),
-- Keys that were equal may now differ. Postgres derives a constraint for each referenced partition, which does not hold by itself.
foreign_keys as (
  select oid, conname, conrelid, format('%I on %s', conname, conrelid::regclass) as label from pg_constraint k
  where contype = 'f' and convalidated
    and not exists (select from pg_constraint p where p.oid = k.conparentid and p.confrelid <> k.confrelid)
    and exists (select from (select conrelid, unnest(conkey) union all select confrelid, unnest(confkey)) keys(rel, number)
      join pg_attribute on (attrelid, attnum) = (rel, number)
      where attcollation in (table inexact) or atttypid in (table changed_types))),
-- `wrong` is a condition for the rows that need `fix`. Without a fix, such a row is an error. A fix without a condition always runs.
objects(step, kind, name, rel, wrong, fix) as (
  select 1, 'index', indexrelid::regclass::text, indrelid, null::text, null::text from pg_index
  where indisready and (indexrelid in (table changed_keys) or ('index', indexrelid) in (table changed_trees))
  union all
  select 2, 'generated column', format('%s.%I', adrelid::regclass, attname), adrelid,
    format('%I::text collate "C" is distinct from (%s)::%s::text collate "C"',
      attname, pg_get_expr(adbin, adrelid), format_type(atttypid, atttypmod)),
    -- No trigger fires, so a foreign key would not be checked.
    case when not exists (select from pg_constraint where contype = 'f'
        and (conrelid = adrelid and adnum = any(conkey) or confrelid = adrelid and adnum = any(confkey)))
      -- SET DEFAULT would not compute it again.
      then (select min(format('update only %s set %2$I = %2$I', adrelid::regclass, b.attname)) from pg_attribute b
        where b.attrelid = adrelid and b.attnum > 0 and b.attidentity <> 'a' and strpos(adbin, ':varattno ' || b.attnum || ' ') > 0) end
  from pg_attrdef d join pg_attribute on (attrelid, attnum) = (adrelid, adnum)
  where attgenerated = 's' and ('column', d.oid) in (table changed_trees)
  union all
  select 3, 'constraint', format('%I on %s', conname, conrelid::regclass), conrelid,
    format('not (%s)', pg_get_expr(conbin, conrelid)), null
  from pg_constraint where contype = 'c' and convalidated and conrelid <> 0 and (('constraint', oid) in (table changed_trees)
    or exists (select from pg_attrdef d where adrelid = conrelid and adnum = any(conkey) and ('column', d.oid) in (table changed_trees)))
  union all
  select 3, 'constraint', format('%I on %s.%I', conname, attrelid::regclass, attname), attrelid,
    format('exists (select from (select %s(%I)%s) v(value) where not (%s))',
      case when atttypid <> t.oid then 'unnest' end, attname,
      -- In a domain's constraint, VALUE has the collation of the base type.
      (select ' collate ' || nullif(b.typcollation, 0)::regcollation from pg_type d join pg_type b on b.oid = d.typbasetype where d.oid = root),
      pg_get_expr(conbin, 0)), null
  from pg_constraint c join domains on root = contypid join pg_type t on t.oid = id
  join pg_attribute on atttypid in (t.oid, typarray) and not attisdropped
  where ('constraint', c.oid) in (table changed_trees)
  union all
  -- The input function checks the order of a range's bounds and a domain's constraints, and sorts a multirange.
  select 3, 'constraint', format('on the %s of %s.%I', what, attrelid::regclass, attname), attrelid,
    format('%I::text collate "C" <> %1$I::text::%s::text', attname, atttypid::regtype), null
  from containers join pg_attribute on atttypid = id
  where what = 'bounds' or id not in (select unnest(array[t.oid, typarray]) from domains d join pg_type t on t.oid = d.id)
  union all
  select 3, 'constraint', label, conrelid, null, format('alter table %s validate constraint %I', conrelid::regclass, conname)
  from foreign_keys
  union all
  select distinct 4, 'partition', relid::text, relid::oid,
    format('not (%s)', coalesce(pg_get_partition_constraintdef(relid), 'true')), null
  from pg_partitioned_table, pg_partition_tree(partrelid)
  where partrelid in (table changed_keys) or ('key', partrelid) in (table changed_trees)
  union all
  select 5, 'materialized view', id::regclass::text, id, null, null from changed_trees where source = 'view'
  union all
  select 6, 'tsvector column', format('%s.%I', attrelid::regclass, attname), attrelid, null, null from pg_attribute, change
  where (folding or stemmers) and attrelid >= 16384 and atttypid = 'tsvector'::regtype and attgenerated = '')
select kind, name, rel::regclass::text as "table", pg_table_size(rel) as table_bytes,
  -- Single-user mode would drop the line breaks of names and constants.
  case when step <= 4 then 'do E' || replace(ltrim(quote_literal(concat(
    'begin set local search_path = pg_catalog, public, pg_temp; ',
    case step when 1 then format('reindex index %s;', name) else concat(
      (select format('update pg_constraint set convalidated = false where oid = %s;', k.oid) from foreign_keys k where label = name),
      -- The expression may call any user's function. In a SECURITY DEFINER function, that cannot regain the superuser's rights.
      format('create function pg_temp.lakebed_repair() returns void language plpgsql security definer
          set row_security = off set constraint_exclusion = off as %L;',
        case when wrong is null then format('begin %s; end', fix) else format('#variable_conflict use_column
          begin if exists (select from only %s where %s) then %s; end if; set constraints all immediate; end', rel::regclass, wrong,
          coalesce(fix || ' where ' || wrong, format('raise check_violation using message = %L',
            format('%s %s has rows that are invalid under the new rules; they match: %s', kind, name, wrong)))) end),
      format('alter function pg_temp.lakebed_repair() owner to %s; set local session_replication_role = replica;', relowner::regrole),
      case when relforcerowsecurity then format('alter table %s no force row level security;', rel::regclass) end,
      'perform pg_temp.lakebed_repair(); discard temp; set local session_replication_role to default;',
      case when relforcerowsecurity then format('alter table %s force row level security;', rel::regclass) end) end,
    ' set search_path = pg_catalog; end')), 'E'), chr(10), chr(92) || 'n') end as repair
from objects join pg_class c on c.oid = rel
where rel >= 16384 and relkind in ('r', 'm') and relpersistence <> 't' and relispopulated
order by step, name collate "C"
