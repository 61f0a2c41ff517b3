# shellcheck shell=bash
# A cluster on three hosts of machines.sh, deployed from the Debian package by the manual's commands.

HOSTS='db1 db2 db3'

make_packages() {
    export LAKEBED_GZIP_LEVEL=1
    "${repository:?}/deploy/package" --program "${work:?}/new/lakebed" "$work/new"
    [ ! -d "$work/released" ] || "$work/released/deploy/package" --program "$work/old/lakebed" "$work/old"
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

# Usage: deploy old|new [SED_SCRIPT]. The script edits the command that configures. Writes the connection string to ./tenant.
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
    [ "$1" = old ] || give_gateways_a_certificate
    follow "$page" Start
    # The hosts keep these keys, but `configure` refuses a file that was edited.
    sed -i '/^tls_/d' cluster/hosts/*/gateway.toml
    PATH=$work/$1:$PATH follow "$page" 'Create a tenant' >tenant
}

# Usage: admin_get URL
admin_get() {
    curl --fail-early --fail-with-body -sS --cacert "$LAKEBED_CREDENTIALS/ca.crt" --cert "$LAKEBED_CREDENTIALS/tls.crt" \
        --key "$LAKEBED_CREDENTIALS/tls.key" "$1"
}

is_healthy() {
    admin_get 'https://db[1-3]:710{0,1,2,4,5}/healthz'
}

host_of_compute() {
    local host
    for host in $HOSTS; do
        ! on "$host" pgrep -x postgres >/dev/null || echo "$host"
    done
}
