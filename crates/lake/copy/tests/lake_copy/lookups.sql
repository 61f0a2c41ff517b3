-- A view's name says whether its contents depend on the search path.
create schema app; create schema extensions;
create extension citext schema extensions; create extension hstore schema extensions; create extension pgcrypto schema extensions;
create table people (name text, email extensions.citext); insert into people values ('Ada', 'Al@example.com');
create function public.fold(text) returns text immutable language sql as 'select lower($1)';
create function app.fold(text) returns text immutable language sql as 'select upper($1)';
create view public.ada as select 1; create view app.ada as select 2;

create function built(text) returns text immutable language plpgsql as
    $$ declare r text; begin execute 'select fo' || 'ld($1)' into r using $1; return r; end $$;
create materialized view doubtful_statement as select built(name) from people;
create function relation(text) returns oid stable return to_regclass($1);
create materialized view doubtful_lookup as select relation(name) from people;
create materialized view doubtful_cast as select name::regclass::oid from people;

create function fixed(text) returns bool stable set search_path = app return to_regclass($1) = 'app.ada'::regclass;
create materialized view clear_path as select fixed(name) from people;
create materialized view clear_constant as select to_tsvector('english', name), tableoid = 'people'::regclass from people;

create function is_ada(extensions.citext) returns bool immutable language sql as $$ select $1 = 'al@example.com' $$;
create materialized view doubtful_argument as select is_ada(email) from people;
create function adas() returns bigint stable language sql as $$ select count(*) from people where email = 'al@example.com' $$;
create materialized view doubtful_column as select adas();
create function plain(text, extensions.hstore) returns bool immutable language plpgsql as
    $$ begin return replace($1, 'A', 'I') = 'Ida' and $2 is null and gen_random_uuid() is not null; end $$;
create materialized view clear_overloads as select plain(name, null) from people;

create function listed(extensions.citext) returns bool immutable language sql as $$ select $1 in ('al@example.com', '') $$;
create materialized view doubtful_in as select listed(email) from people;
create function matches(extensions.citext) returns bool immutable language sql as $$ select $1 like 'al%' $$;
create materialized view doubtful_like as select matches(email) from people;
create function differs(extensions.citext) returns bool immutable language sql as $$ select $1 != 'al@example.com' $$;
create materialized view doubtful_unequal as select differs(email) from people;
create function assigned(extensions.citext) returns text immutable language plpgsql as $$
    declare r text := $1; -- quick to execute
    begin return case when r is null then 'execute' else r end; end $$;
create materialized view clear_words as select assigned(email), tableoid::regclass::text as spi_source from people;

create extension intarray schema extensions;
create function tagged(text[]) returns int immutable language sql as $$ select ($1 @> '{Ida}')::int + 1 $$;
create materialized view clear_arrays as select tagged(array[name]) from people;
