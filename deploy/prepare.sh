# shellcheck shell=bash
# Sourced by ./run, ./test and other scripts to install what they need beside a Rust toolchain. It asks nothing. Without
# apt-get or the rights to use it, it lists the missing packages and changes nothing.

# The supported major versions, in the order of preference of crates/postgres/pghost/src/installed.rs.
lakebed_postgres_majors=(15 19 18 17 16)

# Provides what building and running the project needs.
lakebed_prepare() {
    local packages
    lakebed_need_cargo || return
    mapfile -t packages < <(lakebed_missing_build_tools)
    if [ -n "${PG_BIN:-}" ]; then
        if [[ ! -e $PG_BIN/postgres && $PG_BIN =~ ^/usr/lib/postgresql/([0-9]+)/bin/?$ ]] && lakebed_supports "${BASH_REMATCH[1]}"; then
            packages+=("postgresql-${BASH_REMATCH[1]}")
        else
            lakebed_check_postgres "$PG_BIN" || return
        fi
    elif ! lakebed_has_postgres; then
        packages+=("$(lakebed_postgres_package)") || return
    fi
    [ ${#packages[@]} -eq 0 ] || lakebed_install "${packages[@]}"
}

lakebed_need_cargo() {
    command -v cargo >/dev/null && return 0
    echo "error: cargo is not on the PATH; install a Rust toolchain (rustup.rs) first" >&2
    return 1
}

lakebed_missing_build_tools() {
    command -v cc >/dev/null || printf '%s\n' gcc libc6-dev
    command -v make >/dev/null || echo make
}

lakebed_supports() {
    [[ " ${lakebed_postgres_majors[*]} " == *" $1 "* ]]
}

# Fails with the reason unless the directory has a supported server.
lakebed_check_postgres() {
    if [ ! -x "$1/postgres" ]; then
        echo "error: there is no $1/postgres; --pg-bin (or PG_BIN) is the directory of the binaries of Postgres 15 to 19"
    elif [[ ! $("$1/postgres" --version) =~ ^postgres\ \(PostgreSQL\)\ ([0-9]+) ]]; then
        echo "error: $1/postgres --version does not print a Postgres version"
    elif ! lakebed_supports "${BASH_REMATCH[1]}"; then
        echo "error: $1/postgres: Postgres ${BASH_REMATCH[1]} is not supported, only 15 to 19"
    else
        return 0
    fi >&2
    return 1
}

# Whether a supported server is in one of the directories that lakebed searches. If not, says why others are refused.
lakebed_has_postgres() {
    local path directory refusal refusals=''
    IFS=: read -ra path <<<"$PATH"
    for directory in /usr/lib/postgresql/*/bin /usr/pgsql-*/bin "${path[@]}" /usr/local/pgsql/bin; do
        [[ $directory == /* && -x $directory/postgres ]] || continue
        refusal=$(lakebed_check_postgres "$directory" 2>&1) && return 0
        refusals+=${refusal#error: }$'\n'
    done
    printf %s "$refusals" >&2
    return 1
}

# Prints the distribution's package of a supported server. The package `postgresql` may be of any version.
lakebed_postgres_package() {
    local major
    if lakebed_can_install; then
        lakebed_apt update || return
    fi
    for major in "${lakebed_postgres_majors[@]}"; do
        lakebed_is_available "postgresql-$major" && echo "postgresql-$major" && return 0
    done
    if lakebed_can_install; then
        echo "error: this distribution has no package of Postgres 15 to 19; install one (postgresql.org/download)" >&2
        return 1
    fi
    echo "Postgres 15 to 19 is needed, with its server" >&2
    echo postgresql
}

lakebed_is_available() {
    [[ $(LC_ALL=C apt-cache policy "^$1\$" 2>/dev/null) == *'Candidate: '[0-9]* ]]
}

lakebed_can_install() {
    command -v apt-get >/dev/null && { [ "$(id -u)" -eq 0 ] || sudo -n true 2>/dev/null; }
}

lakebed_apt() {
    lakebed_as_root env DEBIAN_FRONTEND=noninteractive ${APT_CONFIG:+"APT_CONFIG=$APT_CONFIG"} \
        apt-get -q -o DPkg::Lock::Timeout=600 "$@" >&2
}

# Installs Debian packages.
lakebed_install() (
    if ! command -v apt-get >/dev/null; then
        echo "error: missing packages, by their names in Debian: $*. There is no apt-get; install them with this" \
            "system's package manager" >&2
        exit 1
    elif ! lakebed_can_install; then
        echo "error: missing packages: $*. Install them as root: apt-get install $*" >&2
        exit 1
    fi
    echo "installing $*" >&2
    if [[ " $*" == *" postgresql-"[0-9]* ]]; then
        # The package's own cluster would take a port and memory. The setting lasts only for this installation.
        setting=/etc/postgresql-common/createcluster.d/lakebed-install.conf created=()
        for directory in "${setting%/*}" "${setting%/*/*}"; do
            [ -d "$directory" ] || created+=("$directory")
        done
        trap 'lakebed_as_root rm -f "$setting"
            [ ${#created[@]} -eq 0 ] || lakebed_as_root rmdir --ignore-fail-on-non-empty "${created[@]}"' EXIT
        echo 'create_main_cluster = false' | lakebed_as_root install -D -m 644 /dev/stdin "$setting" || exit
    fi
    lakebed_apt update && lakebed_apt install -y --no-install-recommends --no-remove "$@"
)

# Says in words that a disk is too full: what fails for it later says something else, and much of it at once.
# Usage: lakebed_need_disk DIRECTORY GIB WHAT-FOR
lakebed_need_disk() {
    local free
    free=$(df --output=avail -B1M "$1" | tail -n 1)
    [ "$free" -ge $(($2 * 1024)) ] && return 0
    echo "error: $3 needs $2 GiB on the disk of $1, and $((free / 1024)) GiB are free there" >&2
    return 1
}

# Runs a command as root.
lakebed_as_root() {
    if [ "$(id -u)" -eq 0 ]; then
        "$@"
    else
        sudo -n "$@"
    fi
}
