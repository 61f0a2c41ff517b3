-- What the user runs on the old source to pass a barrier: a string for format(), with the barrier and the settings.
-- A view still stops the subscription, which locks it first. A wait for that lock proves that all earlier commits are applied.
BEGIN READ WRITE; CREATE SCHEMA IF NOT EXISTS lakebed;
DO $$ BEGIN IF to_regclass('%1$s') IS NULL THEN CREATE VIEW %1$s AS SELECT; END IF; END $$; COMMIT;
-- One statement, because psql's ON_ERROR_ROLLBACK would commit the others after a refusal.
BEGIN READ WRITE; DO $repeat$ DECLARE t regclass; BEGIN
    BEGIN
        LOCK %1$s;
        IF pg_get_viewdef('%1$s') IS NULL THEN RAISE 'this migration has been repeated already'; END IF;
        FOR i IN 1..600 LOOP
            PERFORM FROM pg_locks JOIN pg_stat_subscription USING (pid) WHERE relation = '%1$s'::regclass AND subname = '{name}' AND relid IS NULL;
            -- The exception releases the lock, because the subscription may hold others that the migration needs.
            IF FOUND THEN RAISE SQLSTATE 'LB000'; END IF;
            PERFORM pg_sleep(0.1);
        END LOOP;
        RAISE 'the subscription has not reached this migration within a minute; enable it, repeat the earlier ones or see the log, and try again';
    EXCEPTION WHEN SQLSTATE 'LB000' THEN END;
    %2$sEXECUTE $changes$ <this transaction's schema changes> $changes$;
    -- A copy that has finished, but that the subscription has not reached, may have the change already.
    FOR t IN SELECT srrelid FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid
        WHERE subname = '{name}' AND srsubstate IN ('f', 's') AND srrelid::regclass::text !~ '^lakebed[.]'
    LOOP
        RAISE 'the copy of %% overlaps this migration; omit this check, and copy its rows by hand when you return', t;
    END LOOP;
    DROP VIEW %1$s; CREATE TABLE %1$s (n int);
END $repeat$; COMMIT;
