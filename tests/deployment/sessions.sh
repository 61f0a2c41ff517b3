# shellcheck shell=bash
# Sessions that must outlast an upgrade: pgbench with prepared statements over TLS, direct and pooled, at every gateway.
# pgbench never reconnects, so a session that ends makes it report an error.

# Usage: has_sessions CONDITION COUNT
has_sessions() {
    [ "$(sql -c "SELECT count(*) FROM pg_stat_activity WHERE $1")" = "$2" ]
}

# Usage: have_committed_since TIME
have_committed_since() {
    [ "$(sql -c "SELECT count(DISTINCT (run, client)) FROM beats WHERE time > '$1'")" = $((2 * ${#benches[@]})) ] || [ -s "${work:?}/sessions.log" ]
}

open_sessions() {
    local host endpoint
    lakebed endpoint update acme-main --pool-size 4 >/dev/null
    sql -c 'CREATE TABLE beats (run int, client int, time timestamptz)'
    await "the pool" psql "$(database) dbname=postgres@acme-main-pooler" -c 'SELECT 1'
    pgbench --show-script=simple-update 2>&1 | sed 's/^END;/INSERT INTO beats VALUES (:run, :client_id, clock_timestamp());\n&\n\\sleep 200 ms/' >"$work/beat"
    benches=()
    : >"$work/sessions.out"
    for host in $HOSTS; do
        for endpoint in acme-main acme-main-pooler; do
            pgbench -n -M prepared -c 2 -T 3600 -f "$work/beat" -D "run=${#benches[@]}" >>"$work/sessions.out" 2>>"$work/sessions.log" \
                "$(database) host=$host dbname=postgres@$endpoint sslmode=verify-full sslrootcert=$work/postgres.crt" &
            benches+=($!)
        done
    done
    await "all sessions" have_committed_since epoch
}

close_sessions() {
    local bench
    await "commits of all sessions" have_committed_since "$(sql -c 'SELECT now()')"
    [ ! -s "$work/sessions.log" ] || fail "sessions have ended: $(cat "$work/sessions.log")"
    # This is how the timer of -T ends a run.
    kill -ALRM "${benches[@]}"
    for bench in "${benches[@]}"; do wait "$bench" || fail "pgbench failed: $(cat "$work/sessions.log")"; done
    [ "$(grep -c 'failed transactions: 0 ' "$work/sessions.out")" = ${#benches[@]} ] || fail "$(cat "$work/sessions.out")"
    ! grep error "${load:?}/output" || fail "new connections have failed"
    step "$(sql -c "SELECT format('%s transactions, none failed; the longest pause of a session was %s, until %s',
            count(*), max(gap) - '200 ms', (array_agg(time::time(0) ORDER BY gap DESC NULLS LAST))[1])
        FROM (SELECT time, time - lag(time) OVER (PARTITION BY run, client ORDER BY time) AS gap FROM beats) gaps")"
}
