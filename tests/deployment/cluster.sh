# shellcheck shell=bash
# A cluster on three hosts of machines.sh, deployed from the Debian package by the manual's commands.

HOSTS='db1 db2 db3'

make_packages() {
    export LAKEBED_GZIP_LEVEL=1
    "${repository:?}/deploy/package" --program "${work:?}/new/lakebed" "$work/new"
    [ ! -d "$work/released" ] || "$work/released/deploy/package" --program "$work/old/lakebed" "$work/old"
}

prepare_zones() {
    command -v jq >/dev/null || lakebed_install jq
    command -v python3 >/dev/null || lakebed_install python3
    build_delay
    make_packages >&2
}

ssh() {
    on "${1#root@}" bash -c "$2"
}

# Like a load balancer, it leaves out the hosts that are off.
gateways() {
    local running
    running=$(ip netns list | cut -d ' ' -f 1 | sort | paste -sd ,)
    echo "host=${running:-db1} port=6432"
}

give_gateways_a_certificate() {
    local host
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=gateway \
        -addext "subjectAltName=DNS:${HOSTS// /,DNS:}" -keyout postgres.key -out "$work/postgres.crt" 2>/dev/null
    for host in $HOSTS; do
        cp postgres.key "$work/postgres.crt" "cluster/hosts/$host/credentials/gateway"
        printf 'tls_%s = "/etc/lakebed/credentials/gateway/postgres.%s"\n' certificate crt key key |
            sed -i '/^\[gateway\]/r /dev/stdin' "cluster/hosts/$host/gateway.toml"
    done
}

# Usage: deploy old|new [SED_SCRIPT [BEFORE_START [TENANT_OPTIONS]]]
# The script edits the command that configures, and BEFORE_START is a function. Writes the connection string to ./tenant.
deploy() {
    page=$repository/docs/operate/deployment.md
    cd "$work/$1" || exit
    for host in $HOSTS; do create "$host"; done
    for host in $HOSTS; do boot "$host"; done
    follow "$page" 'On several hosts'
    # shellcheck disable=SC2034 # The manual's commands read it.
    STORE=$(store "$1")
    follow "$page" 'Install the package'
    PATH=$work/$1:$PATH follow "$page" Configure "${2:-}"
    give_gateways_a_certificate
    "${3:-:}"
    follow "$page" Start
    # The hosts keep these keys, but `configure` refuses a file that was edited.
    sed -i '/^tls_/d' cluster/hosts/*/gateway.toml
    PATH=$work/$1:$PATH follow "$page" 'Create a tenant' "s|tenant create acme|& ${4:-}|" >tenant
}

# Usage: deploy_in_zones BEFORE_START TENANT_OPTIONS. It needs prepare_zones.
deploy_in_zones() {
    deploy new 's/.HOSTS/db1=a db2=b db3=c/' "$@"
    pin_neighbours
    await "healthy nodes" is_healthy
}

# Otherwise a failed ARP request would tell the peers that a host is lost, which a routed network does not.
pin_neighbours() {
    local host number
    for host in $HOSTS; do
        for number in 11 12 13; do
            ip -n "$host" neighbour replace "10.77.0.$number" lladdr "02:00:00:00:00:$number" dev eth0 nud permanent
        done
    done
}

# Usage: save_journals DIRECTORY STATUS. Also prints their ends, unless the status is 0.
save_journals() {
    local host options=(-o short-iso-precise -u 'lakebed-*')
    for host in $HOSTS; do
        (on "$host" journalctl --merge "${options[@]}") >"$1/$host.log" ||
            journalctl -D "$work/$host/root/var/log/journal" "${options[@]}" >"$1/$host.log" || true
        [ "$2" = 0 ] || tail -n 40 "$1/$host.log" >&2
    done
}

# Usage: admin_get URL
admin_get() {
    curl --fail-early --fail-with-body -sS --cacert "$LAKEBED_CREDENTIALS/ca.crt" --cert "$LAKEBED_CREDENTIALS/tls.crt" \
        --key "$LAKEBED_CREDENTIALS/tls.key" "$1"
}

is_healthy() {
    admin_get 'https://db[1-3]:710{0,1,2,4,5}/healthz'
}

standby_is_warm() {
    lakebed endpoint show acme-main --output json | jq -e '.standby_status | ., .state == "warm"'
}

host_of_compute() {
    local host
    for host in $HOSTS; do
        ! on "$host" pgrep -x postgres >/dev/null || echo "$host"
    done
}
