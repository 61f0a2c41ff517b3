#!/usr/bin/env bash
# Installs the configuration and certificates in this directory, and starts their roles. Run it as root on their host.
# A second run replaces only the certificates, and /etc/lakebed/environment if you add a file `environment` here.
set -euo pipefail
cd "$(dirname "$0")"
command -v lakebed >/dev/null || { echo "error: install the lakebed package first" >&2 && exit 1; }
install -d -m 755 /etc/lakebed /etc/lakebed/credentials
# The files of another host or cluster would take this host's nodes off the network.
if [ -e /etc/lakebed/identity ] && ! cmp -s identity /etc/lakebed/identity; then
    echo "error: this host was installed from the files of another host; see /etc/lakebed/identity" >&2
    exit 1
elif [ ! -e /etc/lakebed/identity ] && [ -n "$(ls /etc/lakebed/credentials && compgen -G '/etc/lakebed/*.toml')" ]; then
    echo "error: this host has certificates or configuration files that were installed by hand, in /etc/lakebed" >&2
    exit 1
elif [ -e mask.key ] && [ -e /etc/lakebed/mask.key ] && ! cmp -s mask.key /etc/lakebed/mask.key; then
    echo "error: this host has another /etc/lakebed/mask.key; copy it to the --out directory, and configure again" >&2
    exit 1
fi
for bundle in credentials/*/ca.crt; do
    if [ -e "/etc/lakebed/$bundle" ] && ! cmp -s "$bundle" "/etc/lakebed/$bundle"; then
        echo "error: /etc/lakebed/$bundle differs: these files are of another cluster, or its CA has been changed" >&2
        exit 1
    fi
done
install -m 644 identity /etc/lakebed/
[ ! -e environment ] || install -m 600 environment /etc/lakebed/
if [ -e mask.key ]; then
    if [ ! -e /etc/lakebed/mask.key ]; then
        install -m 600 -o lakebed mask.key /etc/lakebed/mask.key.new
        sync /etc/lakebed/mask.key.new
        mv /etc/lakebed/mask.key.new /etc/lakebed/mask.key
        sync /etc/lakebed
        [ ! -e /etc/lakebed/controller.toml ] || echo "restart lakebed-controller, one host at a time, to wrap mask keys" >&2
    fi
    echo LAKEBED_MASK_WRAPPING_KEY=file:///etc/lakebed/mask.key >/etc/lakebed/mask-environment
fi

units=()
for file in *.toml; do
    role=${file%.toml} owner=lakebed
    [ "$role" != agent ] || owner=root
    if [ ! -e /etc/lakebed/installed ]; then
        units+=("lakebed-$role")
    elif [ ! -e "/etc/lakebed/$file" ]; then
        echo "leaving out the $role; to add it, delete /etc/lakebed/installed and run this again" >&2
        continue
    fi
    install -d -m 700 -o "$owner" "/etc/lakebed/credentials/$role"
    install -m 600 -o "$owner" "credentials/$role"/* "/etc/lakebed/credentials/$role"
    if [ ! -e "/etc/lakebed/$file" ]; then
        install -m 644 "$file" /etc/lakebed/
    elif ! cmp -s "$file" "/etc/lakebed/$file"; then
        echo "keeping /etc/lakebed/$file, which has been changed" >&2
    fi
done
[ ${#units[@]} = 0 ] || systemctl enable --now "${units[@]}"
# Written last, so that the next run completes an interrupted one.
touch /etc/lakebed/installed
sync -f /etc/lakebed
