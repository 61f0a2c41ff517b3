-- Continues a WITH RECURSIVE clause whose table `given` describes the change. A comment needs a line of its own.
change as materialized (
  select sorting, sorting || classes as collations, unicode, signedness, stemmers,
    folding or 100 = any(sorting || classes) as folding
  from given),
parts(part, whole) as not materialized (
  select typelem, oid from pg_type union all select typbasetype, oid from pg_type
  union all select rngsubtype, rngtypid from pg_range union all select rngtypid, rngmultitypid from pg_range
  union all select atttypid, reltype from pg_attribute join pg_class c on c.oid = attrelid
  where attrelid >= 16384 and reltype <> 0),
-- Types that compare by a changed collation, whichever collation their column has.
changed_types(id) as (
  select t.oid from pg_type t, change
  where typname in ('jsonb', 'citext') and 100 = any(case typname when 'jsonb' then sorting else collations end)
  union select rngtypid from pg_range, change where rngcollation = any(sorting)
  union select reltype from change, pg_attribute join pg_class c on c.oid = attrelid
  where sorting <> '{}' and attrelid >= 16384 and attcollation = any(sorting) and reltype <> 0
  union select whole from changed_types join parts on part = id),
-- Functions in SQL or a procedural language. Only their text tells what they use.
bodies as materialized (
  select oid, proname, lower(coalesce(pg_get_function_sqlbody(oid), prosrc) collate "C") as body
  from pg_proc where oid >= 16384 and prolang not in (12, 13)),
words as materialized (
  select distinct oid, proname, word::name from bodies,
    regexp_split_to_table(body, '[[:space:]!-#%-/:-@[-^`{-~]+') word),
changed_functions(id, name) as (
  select p.oid, proname from pg_proc p, change
  where unicode and proname in ('normalize', 'is_normalized', 'unicode_assigned')
    or (folding or stemmers) and proname in ('to_tsvector', 'json_to_tsvector', 'jsonb_to_tsvector', 'to_tsquery', 'plainto_tsquery',
      'phraseto_tsquery', 'websearch_to_tsquery', 'ts_headline', 'ts_lexize', 'ts_match_tt', 'ts_match_tq')
    or folding and probin ~ '(pg_trgm|ltree)$'
    or 100 = any(collations) and probin ~ 'citext$'
    or 100 = any(sorting) and proname ~ '^jsonb_(lt|le|gt|ge|cmp|path_.*)$'
    or sorting <> '{}' and proname ~ '^record_(lt|le|gt|ge)$'
  union select b.oid, proname from bodies b, change
  where 100 = any(collations) or unicode and body ~ '[[:<:]]normalized[[:>:]]' or body ~ 'collate' and exists (
    select from pg_collation c where c.oid = any(collations) and strpos(body, lower(collname::text)) > 0)
  -- A variable has the collation of its type.
  union select oid, proname from words where (select collations <> '{}' from change) and word in (
    select lower(typname::text)::name from pg_type t, change
    where t.oid >= 16384 and (typcollation = any(collations) or t.oid in (table changed_types)))
  union select w.oid, proname from changed_functions join words w on word = lower(name::text)::name),
-- A materialized view also depends on the views that it reads.
view_rules(id, rule) as (
  select ev_class, r.oid from pg_rewrite r join pg_class c on c.oid = ev_class where relkind = 'm'
  union select id, r.oid from view_rules
  join pg_depend on (classid, objid, refclassid) = ('pg_rewrite'::regclass, rule, 'pg_class'::regclass)
  join pg_rewrite r on ev_class = refobjid),
trees(source, id, tree) as (
  select 'index', indexrelid, concat(indexprs, indpred) from pg_index where indexprs is not null or indpred is not null
  union all select 'constraint', oid, conbin::text from pg_constraint where oid >= 16384 and contype = 'c' and convalidated
  union all select 'column', d.oid, adbin::text from pg_attrdef d
  join pg_attribute on (attrelid, attnum) = (adrelid, adnum) where attgenerated <> ''
  union all select 'key', partrelid, partexprs::text from pg_partitioned_table
  union all select 'view', id, ev_action::text from view_rules join pg_rewrite r on r.oid = rule),
inexact as (
  select c.oid from pg_collation c, change where c.oid = any(sorting) and not collisdeterministic),
changed_trees as materialized (
  select distinct source, id from trees, change, string_to_table(tree collate "C", '{') node,
    lateral (select nullif(split_part(split_part(node, 'funcid ', 2), ' ', 1), '') as called) f
  where called in (select id::text from changed_functions)
      -- The configuration `simple` has no stemmer.
      and (folding or called <> 'to_tsvector(regconfig, text)'::regprocedure::oid::text
        or tree !~ ':consttype 3734 ' or tree ~ ':(var|funcresult)type 3734 |:consttype 3734 [^[]*[[] (?!(164|-92) 14 0 0 )')
    or collations <> '{}' and (
      node ~ (':(inputcollid|inputcollids [(]o[0-9 ]*' || case source when 'view' then '|varcollid' else '' end
          || ') (' || array_to_string(collations, '|') || ')[ )]')
        -- With a deterministic collation, these functions only compare or count bytes.
        and (exists (select from inexact) or coalesce(called, '') not in (
          select oid::text from pg_proc where oid < 16384 and proname in ('texteq', 'textne', 'bpchareq', 'bpcharne', 'textcat',
            'textlike', 'length', 'char_length', 'octet_length', 'md5', 'jsonb_object_field_text', 'json_object_field_text')
            or oid < 16384 and (select sorting = '{}' from change) and proname in ('text_lt', 'text_le', 'text_gt', 'text_ge', 'btrim')))
      or split_part(split_part(node, ':vartype ', 2), ' ', 1) in (select id::text from changed_types where id >= 16384))),
-- The key columns of indexes and partitioned tables.
changed_keys as materialized (
  select k.id from change, (
    select indexrelid, indrelid, u.* from pg_index,
      unnest(indclass::oid[], indcollation::oid[], indkey::int2[]) with ordinality u where indexrelid >= 16384
    union all select partrelid, partrelid, u.* from pg_partitioned_table,
      unnest(partclass::oid[], partcollation::oid[], partattrs::int2[]) with ordinality u) k(id, rel, class, coll, number, place)
  join pg_opclass o on o.oid = class join pg_am m on m.oid = opcmethod
  where (collations <> '{}' or folding or signedness) and (
    coll in (table inexact)
    or coll = any(sorting) and amname <> 'hash' and opcname !~ '^(text|varchar|bpchar)_pattern_ops$'
    or (folding or signedness) and opcname ~ '_trgm_ops$'
    or folding and opcname ~ '^gist_+ltree_ops$'
    or not (opcintype = 'jsonb'::regtype and amname in ('gin', 'hash')) and (
      opcintype in (table changed_types)
      or (select atttypid from pg_attribute where attrelid = case number when 0 then k.id else rel end
          and attnum = case number when 0 then place::int2 else number end) in (table changed_types))))
