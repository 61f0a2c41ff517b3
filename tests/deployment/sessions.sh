# shellcheck shell=bash
# Sessions that must outlast an upgrade: pgbench with prepared statements, direct and pooled.
# pgbench never reconnects, so a session that ends makes it report an error.

# Usage: has_sessions CONDITION COUNT
has_sessions() {
    [ "$(sql -c "SELECT count(*) FROM pg_stat_activity WHERE $1")" = "$2" ]
}

# Usage: have_committed_since TIME
have_committed_since() {
    [ "$(sql -c "SELECT count(DISTINCT (run, client)) FROM beats WHERE time > '$1'")" = $((2 * ${#benches[@]})) ] || [ -s "${work:?}/sessions.log" ]
}

# Usage: open_sessions PARAMETERS... Each argument is part of a connection string, and selects a gateway. acme-main needs a pool.
open_sessions() {
    local route endpoint
    sql -c 'CREATE TABLE beats (run int, client int, time timestamptz)'
    earlier_output=$(wc -l <"${load:?}/output")
    await "the pool" psql "$(database) dbname=postgres@acme-main-pooler" -c 'SELECT 1'
    pgbench --show-script=simple-update 2>&1 | sed 's/^END;/INSERT INTO beats VALUES (:run, :client_id, clock_timestamp());\n&\n\\sleep 200 ms/' >"$work/beat"
    benches=()
    : >"$work/sessions.out"
    for route; do
        for endpoint in acme-main acme-main-pooler; do
            pgbench -n -M prepared -c 2 -T 3600 -f "$work/beat" -D "run=${#benches[@]}" >>"$work/sessions.out" 2>>"$work/sessions.log" \
                "$(database) $route dbname=postgres@$endpoint" &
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
    ! tail -n "+$((earlier_output + 1))" "$load/output" | grep error || fail "new connections have failed"
    step "$(sql -c "SELECT format('%s transactions, none failed; the longest pause of a session was %s, until %s',
            count(*), max(gap) - '200 ms', (array_agg(time::time(0) ORDER BY gap DESC NULLS LAST))[1])
        FROM (SELECT time, time - lag(time) OVER (PARTITION BY run, client ORDER BY time) AS gap FROM beats) gaps")"
    sql -c 'DROP TABLE beats'
}
