#!/usr/bin/env bash
# Starts a role in its StatefulSet's pod. Usage: start.sh ROLE
set -euo pipefail
role=$1

# Node IDs follow the pod's ordinal: controllers and safekeepers count from 1, pageservers from 101.
first=1
[ "$role" != pageserver ] || first=101
node_id=$((${HOSTNAME##*-} + first))
# A safekeeper's ID belongs to its volume. The ConfigMap `safekeeper-numbers` has the ID for a replacement.
[ ! -e "/etc/lakebed-numbers/$HOSTNAME" ] || node_id=$(cat "/etc/lakebed-numbers/$HOSTNAME")

# Where Kubernetes does not copy the node's zone label to the pod, the ConfigMap `zones` can supply it.
if [ -z "${LAKEBED_ZONE:-}" ] && [ -e "/etc/lakebed-zones/$NODE_NAME" ]; then
    LAKEBED_ZONE=$(cat "/etc/lakebed-zones/$NODE_NAME")
    export LAKEBED_ZONE
fi
[ -n "${LAKEBED_ZONE:-}" ] || unset LAKEBED_ZONE

# An emptyDir has mode 0777, which would let a compute replace the agent's directory and configuration.
[ "$role" != agent ] || [ "$EUID" != 0 ] || chmod +t /var/lib/lakebed /tmp /dev/shm

sed "s/NODE_ID/$node_id/; s/POD/$HOSTNAME/; s/NAMESPACE/$NAMESPACE/" "/etc/lakebed/$role.toml" >"/tmp/$role.toml"
# Probes and Services use the pod's first address. Listening on [::] everywhere would fail on a kernel without IPv6.
[[ ${POD_IP:-} != *:* ]] || sed -Ei 's/^((admin_)?listen = ")0\.0\.0\.0:/\1[::]:/' "/tmp/$role.toml"
# Certificates for earlier releases have only a controller's short name, which other namespaces cannot resolve.
if [ "$role" = controller ] &&
    [[ $(openssl x509 -noout -in /etc/lakebed-credentials/tls.crt -checkhost "$HOSTNAME.$NAMESPACE.svc") != *"does match"* ]]; then
    echo "warning: add $HOSTNAME.$NAMESPACE.svc to the controllers' certificate, so that Prometheus can scrape them" >&2
    sed -i "/^advertise/s/$HOSTNAME\.$NAMESPACE\.svc/$HOSTNAME/" /tmp/controller.toml
fi
# The Secret `mask-wrapping-key` is optional, because earlier installations lack it.
if [ -e /etc/lakebed-mask/mask.key ]; then
    export LAKEBED_MASK_WRAPPING_KEY=${LAKEBED_MASK_WRAPPING_KEY:-file:///etc/lakebed-mask/mask.key}
fi
# Some container runtimes start with a limit of 1024 open files.
ulimit -Sn hard
[ "$role" != lake ] || exec lakebed lake serve --config /tmp/lake.toml
exec lakebed "$role" --config "/tmp/$role.toml"
