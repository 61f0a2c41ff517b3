# shellcheck shell=bash
# pgbench in the background, and a check that every commit that it saw acknowledged exists.
# The caller defines `gateways`, which prints the host and port parameters of a connection string.

database() {
    echo "$(gateways) dbname=postgres@${endpoint:-acme-main} user=postgres password=$password connect_timeout=20" \
        "tcp_user_timeout=5000 keepalives_idle=2 keepalives_interval=1"
}

sql() {
    psql -XAtq -v ON_ERROR_STOP=1 "$(database)" "$@"
}

# Usage: create_tables FILE SCALE. The file has the output of `lakebed endpoint password`.
create_tables() {
    password=$(sed -n 's,.*postgresql://postgres:\([^@]*\)@.*,\1,p' "$1" | tail -n 1)
    await "the first connection" sql -c 'SELECT 1'
    pgbench -iq -s "$2" "$(database)"
    sql -c 'CREATE TABLE commits (run int, client int, number int)'
}

# Usage: start_load FILE, as for create_tables.
start_load() {
    create_tables "$1" 1
    load=$(mktemp -d "${work:?}/load-XXXX")
    pgbench --show-script=tpcb-like 2>&1 | sed 's/^END;/\\set n :n + 1\nINSERT INTO commits VALUES (:run, :client_id, :n);\n&/' >"$load/script"
    for ((run = 1; ; run++)); do
        [ ! -e "$load/stop" ] || break
        pgbench -n -c 4 -R 20 -t 20 -f "$load/script" -D n=0 -D "run=$run" -l --log-prefix="$load/log.$run" "$(database)" || sleep 1
    done >"$load/output" 2>&1 &
    loader=$!
    check_load
}

acknowledged() {
    find "$load" -name 'log.*' -exec awk 'NF == 7 && $3 ~ /^[0-9]+$/ { n = split(FILENAME, name, "."); print name[n - 1] "," $1 "," $2 }' {} +
}

has_acknowledged_run_after() {
    tail -n 5 "$load/output"
    [ "$(acknowledged | awk -F, -v run="$1" '$1 > run' | wc -l)" -ge 20 ]
}

# Waits for commits of a new connection, then checks all.
check_load() {
    await "new commits" has_acknowledged_run_after "$(($(acknowledged | cut -d, -f1 | sort -n | tail -n 1) + 1))"
    acknowledged >"$load/expected"
    check_commits "$load/expected"
}

# Usage: check_commits FILE. The file has the acknowledged rows of `commits`, as CSV.
check_commits() {
    local result
    result=$(sql -c 'CREATE TEMP TABLE expected (LIKE commits)' -c '\copy expected FROM pstdin CSV' -c '
        SELECT count(*), (SELECT sum(abalance) FROM pgbench_accounts) - (SELECT sum(delta) FROM pgbench_history)
        FROM (TABLE expected EXCEPT TABLE commits) lost' <"$1")
    [ "$result" = '0|0' ] || fail "lost commits and the error in the balances are $result"
    step "all $(wc -l <"$1") acknowledged commits exist"
}

stop_load() {
    check_load
    touch "$load/stop"
    wait "$loader"
}
