-- What the user runs on the old source to pass a barrier: a string for format(), with the barrier and the settings.
-- A view still stops the subscription, which locks it first. A wait for that lock proves that all earlier commits are applied.
BEGIN READ WRITE; CREATE SCHEMA IF NOT EXISTS lakebed; CREATE OR REPLACE VIEW %1$s AS SELECT; COMMIT;
BEGIN READ WRITE;
DO $$ BEGIN
    LOCK %1$s;
    FOR i IN 1..600 LOOP
        PERFORM FROM pg_locks JOIN pg_stat_subscription USING (pid) WHERE relation = '%1$s'::regclass AND subname = '{name}' AND relid IS NULL;
        -- The exception releases the lock, because the subscription may hold others that the migration needs.
        IF FOUND THEN RAISE SQLSTATE 'LB000'; END IF;
        PERFORM pg_sleep(0.1);
    END LOOP;
    RAISE 'the subscription has not reached this migration within a minute; repeat the earlier ones, see the log, and try again';
EXCEPTION WHEN SQLSTATE 'LB000' THEN END $$;
%2$s<this transaction's schema changes>;
-- A copy that has finished, but that the subscription has not reached, may have the change already.
DO $$ DECLARE t regclass; BEGIN
    FOR t IN SELECT srrelid FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid
        WHERE subname = '{name}' AND srsubstate IN ('f', 's') AND srrelid::regclass::text !~ '^lakebed[.]'
    LOOP
        RAISE 'the copy of %% overlaps this migration; omit this check, and copy its rows by hand when you return', t;
    END LOOP;
END $$;
DROP VIEW %1$s; CREATE TABLE %1$s (n int); COMMIT;
