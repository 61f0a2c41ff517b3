# shellcheck shell=bash
# Hosts with systemd as their first process, and an S3 server, on a network without a route to the outside.

# Usage: isolate PREPARE [PROGRAM [ARGUMENT...]]
# Calls PREPARE, which may download, and then reruns the script with the arguments in namespaces of its own.
# Sets $repository, $cache, $work and $program. With $LAKEBED_TEST_PART, the earlier release is not built.
isolate() {
    if [ -n "${LAKEBED_TEST_CGROUP:-}" ]; then
        make_network
        return
    fi
    case ${2:-} in -*) sed -n '2,/^set/s/^# //p' "$0" && exit ;; esac
    umask 022
    repository=$(cd "$(dirname "$0")/../.." && pwd)
    cache=$("$repository/tests/deployment/install")
    # shellcheck source=/dev/null
    . "$repository/deploy/prepare.sh"
    lakebed_prepare
    [ -n "${2:-}" ] || (cd "$repository" && cargo build --workspace --locked --lib --bins)
    program=$(realpath -e "${2:-${CARGO_TARGET_DIR:-$repository/target}/debug/lakebed}")
    work=$(mktemp -d)
    chmod 755 "$work"
    LAKEBED_TEST_CGROUP=$(sed -n 's/^0:://p' /proc/self/cgroup)/lakebed-test-$$
    trap 'remove_cgroup "$(findmnt -nfo TARGET -t cgroup2)$LAKEBED_TEST_CGROUP"; rm -rf --one-file-system "$work"' EXIT
    install -D --strip -t "$work/new" "$program"
    [ ! -e "$program-lake" ] || install --strip -t "$work/new" "$program-lake"
    if [ -z "${LAKEBED_TEST_PART:-}" ]; then
        install -D --strip -t "$work/old" "$("$repository/tests/released-build" ee1b79c0)/lakebed"
        mkdir "$work/released"
        git -C "$repository" archive ee1b79c0 | tar -xC "$work/released"
    fi
    "$1"
    # Without the caller's environment, no program finds real credentials, a proxy or another cluster.
    env -i HOME="$work" PATH="$work/new:$PATH:$cache/tools/bin" LANG=C.UTF-8 PGHOST="$work" repository="$repository" cache="$cache" \
        work="$work" LAKEBED_TEST_CGROUP="$LAKEBED_TEST_CGROUP" AWS_ACCESS_KEY_ID=dummy AWS_SECRET_ACCESS_KEY=dummydummy \
        LAKEBED_TEST_PART="${LAKEBED_TEST_PART:-}" unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "${@:3}"
    echo "ok: $(basename "$0") passed in $SECONDS s" >&2
    exit
}

step() {
    echo "--- ${SECONDS} s: $*" >&2
}

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# Usage: await WHAT COMMAND...
await() {
    local what=$1 deadline=$((SECONDS + 300))
    until "${@:2}" >"$work/await.log" 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "timed out waiting for $what: $(tail -n 40 "$work/await.log")"
        sleep 1
    done
}

# Usage: follow PAGE HEADING [SED_SCRIPT]. Runs the commands of a section of the manual in this shell.
follow() {
    local commands
    commands=$(awk -v heading="$2" '
        /^ *```/ { fenced = !fenced; shell = /```sh$/; next }
        !fenced && sub(/^#+ /, "") { inside = $0 == heading }
        inside && shell' "$1" | sed -E "${3:-}")
    [ -n "$commands" ] || fail "$1 has no commands under $2"
    eval "$commands"
}

remove_cgroup() {
    [ ! -d "$1" ] || await "the processes of $1 to end" find "$1" -depth -type d -delete
}

make_network() {
    cd "$work" || exit
    mount -t tmpfs tmpfs /run
    # With hybrid control groups too, the hosts see only version 2.
    mount --bind "$(findmnt -nfo TARGET -t cgroup2)" /sys/fs/cgroup
    cgroup=/sys/fs/cgroup$LAKEBED_TEST_CGROUP
    printf '%s\n' '127.0.0.1 localhost' '10.77.0.11 db1' '10.77.0.12 db2' '10.77.0.13 db3' '10.77.0.20 node' >hosts
    mount --bind hosts /etc/hosts
    ip link set lo up
    ip link add br0 address 02:00:00:00:00:01 up type bridge
    ip addr add 10.77.0.1/24 dev br0

    mkdir s3
    echo '{"identities": [{"name": "test", "actions": ["Admin"], "credentials": [{"accessKey": "dummy", "secretKey": "dummydummy"}]}]}' >s3/s3.json
    # The server reaches its own parts through sockets with fixed names in /tmp, which any other server would replace.
    unshare --mount sh -c 'mount --bind s3 /tmp && cd /tmp && exec "$@"' s3 \
        weed server -dir=. -ip=10.77.0.1 -master.telemetry=false -master.volumeSizeLimitMB=256 -volume.max=40 \
        -s3 -s3.config=s3.json -s3.port.iceberg=0 >s3.log 2>&1 &
    await "the S3 server" curl -fsS -X PUT --aws-sigv4 aws:amz:eu-central-1:s3 -u dummy:dummydummy \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' http://10.77.0.1:8333/lakebed
}

store() {
    echo "s3://lakebed/$1?region=eu-central-1&endpoint=http://10.77.0.1:8333"
}

# Usage: on HOST COMMAND...
on() {
    local init
    init=$(sort -n "$cgroup/$1/payload/init.scope/cgroup.procs" | sed -n 1p)
    nsenter --all --target "${init:?$1 is not running}" env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin:/opt/tools/bin "${@:2}"
}

# Usage: create HOST. Replaces any earlier host of that name, which must be off.
create() {
    ! mountpoint -q "$work/$1/root" || umount "$work/$1/root"
    rm -rf --one-file-system "${work:?}/$1"
    mkdir -p "$work/$1"/{upper,overlay,root,disk}
    mount -t overlay overlay -o "lowerdir=$cache/base,upperdir=$work/$1/upper,workdir=$work/$1/overlay" "$work/$1/root"
    mkfs.ext4 -q "$work/$1/disk.img" 30G >/dev/null
}

build_delay() {
    cc -O2 -Wall -Wextra -o "$work/delay" "$repository/tests/deployment/delay.c"
}

# Usage: plug_in HOST MAC_ADDRESS. With $round_trip_us, which needs build_delay, the host's frames leave half of that late.
plug_in() {
    if [ "${round_trip_us:-0}" = 0 ]; then
        ip link add "v$1" up master br0 type veth peer name eth0 address "$2" netns "$1"
        return
    fi
    # A nice value counts only within this session, and each service of a host has its own.
    local priority=(chrt --fifo 1)
    "${priority[@]}" true 2>/dev/null || priority=(nice -n -20)
    "${priority[@]}" "$work/delay" "t$1" "v$1" $((round_trip_us / 2)) &
    disown
    await "the link of $1" ip link set "v$1" up master br0
    ip link set "t$1" netns "$1" name eth0 address "$2"
}

# Usage: boot HOST [OPTIONS OF systemd-nspawn]. Its disk is /var/lib/lakebed.
boot() {
    local host=$1 address
    address=$(sed -n "s/ $host\$//p" "$work/hosts")
    ip netns add "$host"
    plug_in "$host" "02:00:00:00:00:${address##*.}"
    printf '%s\n' "addr add $address/24 dev eth0" "link set eth0 up" "link set lo up" | ip -n "$host" -batch -
    mount -o loop "$work/$host/disk.img" "$work/$host/disk"
    mkdir -p "$cgroup/$host"
    (
        echo 0 >"$cgroup/$host/cgroup.procs"
        exec systemd-nspawn --quiet --boot --directory="$work/$host/root" --machine="$host" --register=no --keep-unit \
            --network-namespace-path="/run/netns/$host" --resolv-conf=off --timezone=off --link-journal=no --console=read-only \
            --bind="$work/$host/disk:/var/lib/lakebed" --bind-ro="$work/hosts:/etc/hosts" "${@:2}" >"$work/$host/console" 2>&1
    ) &
    disown
    await "$host to boot" has_booted "$host"
}

has_booted() {
    cat "$work/$1/console"
    (on "$1" systemctl is-active multi-user.target)
}

shut_down() {
    on "$1" systemctl --no-block poweroff
    await "$1 to shut down" grep 'populated 0' "$cgroup/$1/cgroup.events"
    release "$1"
}

# Usage: cut_power HOST... Their disks lose what was not flushed, and no peer is told.
cut_power() {
    local host
    for host; do ip link set "v$host" down; done
    for host; do echo 1 >"$cgroup/$host/cgroup.freeze"; done
    # The path exists only in the image, so this cannot reach another file system.
    for host; do xfs_io -rx -c shutdown "$work/$host/disk/lost+found"; done
    for host; do
        echo 1 >"$cgroup/$host/cgroup.kill"
        release "$host"
    done
}

release() {
    remove_cgroup "$cgroup/$1"
    ip link delete "v$1"
    ip netns delete "$1"
    # Other mount namespaces can keep the file system alive, so the next boot gets a copy. After a power cut, this fails.
    sync -f "$work/$1/disk" 2>/dev/null || true
    umount "$work/$1/disk"
    cp --sparse=always "$work/$1/disk.img" "$work/$1/copy.img"
    mv "$work/$1/copy.img" "$work/$1/disk.img"
}
